"""Stops a command that runs a site or a node in the foreground, from another terminal.

Such a command writes its process id into a file in its folder, and keeps that file open. A process
with that id which does not have the file open is another program, and is left alone.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

from drlctl.runtime.errors import SystemFailure

PID_NAME = "pid"
STOP_S = 60.0
"""Longest wait for a command to end. Its nodes first finish their requests."""
LOOK_S = 0.1


@contextlib.contextmanager
def mark_running(folder: Path) -> Iterator[None]:
    """Let `stop_command` find this process during the block. The caller must own the folder.

    On a full or read-only disk, the process runs without the mark.
    """
    path = folder / PID_NAME
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            file = stack.enter_context(path.open("wb", buffering=0))
            stack.callback(_remove, path)
            file.write(b"%d\n" % os.getpid())
        yield


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):  # the disk may have become read-only
        path.unlink()


def stop_command(folder: Path) -> bool:
    """Stop the command that has marked a folder, and wait for it. Returns whether there was one.

    Raises SystemFailure if it does not end.
    """
    import psutil

    path = (folder / PID_NAME).resolve()
    try:
        process = psutil.Process(int(path.read_text(encoding="ascii")))
        if not any(file.path == str(path) for file in process.open_files()):
            return False
        process.terminate()
    except OSError, ValueError, psutil.Error:
        return False

    def has_ended() -> bool:
        try:
            return bool(process.status() == psutil.STATUS_ZOMBIE)
        except psutil.NoSuchProcess:
            return True

    until_s = time.monotonic() + STOP_S
    while not has_ended():
        if time.monotonic() > until_s:
            raise SystemFailure(f"process {process.pid} has not stopped within {STOP_S:g} s")
        time.sleep(LOOK_S)
    return True
