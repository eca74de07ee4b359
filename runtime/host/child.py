"""Child processes that report when they are ready, and that end with their parent.

This module is the parent's side. The child's program must do two things itself. It prints a line of
JSON with `"ready": true`, and it ends when its standard input closes. That input is a pipe from the
parent, which the system closes even if the parent is killed.
"""

from __future__ import annotations

import contextlib
import json
import os
import selectors
import signal
import subprocess
import tempfile
import threading
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.host.launcher import ForkedProgram, Launcher, make_child_environment
from drlctl.runtime.host.platforms import require_posix

START_S = 60.0
"""Time limit for a child to become ready.

A node starts within 2 s on an idle core. On busy cores, at the lowest priority, it took more
than 30 s. A process that ends while it starts is detected at once.
"""
STOP_S = 5.0
MAX_LOG_BYTES = 10_000_000
NO_OUTPUT = "no error output"

_PIPES: weakref.WeakSet[IO[bytes]] = weakref.WeakSet()
"""The standard inputs of the child processes. A child ends when no process has its pipe open."""


def _close_pipes() -> None:
    """Close the inherited pipes in a fork of this process, such as a data loader.

    They would otherwise keep the children running.
    """
    for pipe in _PIPES:
        pipe.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_pipes)


@contextlib.contextmanager
def _defer_interrupt() -> Iterator[None]:
    """Handle a SIGINT that arrives in the block only at its end.

    Python handles signals only in the main thread.
    """
    handler = signal.getsignal(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread() or not callable(handler):
        yield
        return

    arrived: list[int] = []
    signal.signal(signal.SIGINT, lambda number, _: arrived.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, handler)
        if arrived:
            signal.raise_signal(signal.SIGINT)


class Process:
    """A child process that reports its readiness on standard output, and ends with its parent."""

    def __init__(
        self,
        argv: list[str],
        name: str,
        timeout_s: float = START_S,
        log: Path | None = None,
        *,
        shows_log: bool = False,
        waits: bool = True,
        launcher: Launcher | None = None,
    ) -> None:
        """`log`: file for its standard error output; None: a temporary file.

        With `shows_log`, that output goes to this process's.

        Unless it `waits`, the caller must call `wait_until_ready`.
        `launcher`: forks it for its first start, which saves the imports.
        """
        require_posix()
        self.name = name
        self._argv = argv
        self._timeout_s = timeout_s
        self._log = Path(os.devnull) if shows_log else log
        self._shows_log = shows_log
        self._start(launcher, waits=waits)

    def _start(self, launcher: Launcher | None = None, *, waits: bool = True) -> None:
        # stop() closes it.
        self._errors = _open_log(self._log) if self._log is not None else tempfile.TemporaryFile()  # noqa: SIM115
        self._errors_from = self._errors.seek(0, os.SEEK_END)
        with contextlib.ExitStack() as undo:
            # Or else nobody would stop a child that Ctrl-C meets half-started.
            with _defer_interrupt():
                self._popen = self._spawn(launcher)
                undo.callback(self.stop)

            assert self._popen.stdin is not None
            _PIPES.add(self._popen.stdin)
            if waits:
                self.wait_until_ready()
            undo.pop_all()

    def _spawn(self, launcher: Launcher | None) -> subprocess.Popen[bytes] | ForkedProgram:
        errors = 2 if self._shows_log else self._errors.fileno()
        if launcher is not None:
            # If an import has failed, the program reports that when it is started by itself.
            with contextlib.suppress(OSError):
                return launcher.fork(self._argv, self.name, errors)
        return subprocess.Popen(
            self._argv,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=None if self._shows_log else errors,
            env=make_child_environment(),
            process_group=0,
        )

    def restart(self) -> None:
        """Start the program again. Raises SystemFailure."""
        self.stop()
        self._start()

    @property
    def pid(self) -> int:
        """Process id."""
        return self._popen.pid

    @property
    def alive(self) -> bool:
        """Whether the process runs."""
        return self._popen.poll() is None

    @property
    def exit_reason(self) -> str:
        """Exit code or signal of the ended process."""
        return describe_exit(self._popen.wait())

    def check(self) -> None:
        """Raise SystemFailure if the process has ended, with its error output.

        A killed process cannot explain its end there.
        """
        if not self.alive:
            if self._popen.returncode == -signal.SIGKILL:
                errors = ""
            else:
                errors = f": {self.errors() or NO_OUTPUT}"
            raise SystemFailure(f"{self.name} ended {self.exit_reason}{errors}")

    def errors(self) -> str:
        """The end of its standard error output."""
        if self._shows_log:
            return "its log is above"
        if self._errors.closed:
            return ""
        size = self._errors.seek(0, os.SEEK_END)
        self._errors.seek(max(self._errors_from, size - 4000))
        return self._errors.read().decode(errors="replace").strip()

    def signal(self, number: int) -> None:
        """Send a signal, if the process runs."""
        if self.alive:
            self._popen.send_signal(number)

    def stop(self, grace_s: float = STOP_S) -> int:
        """Send SIGTERM, after `grace_s` SIGKILL, and return the exit code. Safe to call twice."""
        self.signal(signal.SIGTERM)
        self.signal(signal.SIGCONT)  # a suspended process handles SIGTERM only when it runs again
        try:
            self._popen.wait(grace_s)
        except subprocess.TimeoutExpired:
            self._popen.send_signal(signal.SIGKILL)
            self._popen.wait()

        for stream in (self._popen.stdin, self._popen.stdout):
            if stream is not None:
                stream.close()

        self._errors.close()
        return self._popen.wait()

    def wait_for_output(self, timeout_s: float) -> bool:
        """Wait for the child's first output or its end.

        Returns whether either came within `timeout_s`.
        """
        assert self._popen.stdout is not None
        with selectors.DefaultSelector() as selector:
            selector.register(self._popen.stdout, selectors.EVENT_READ)
            return bool(selector.select(timeout_s))

    def wait_until_ready(self) -> None:
        """Read its first line into `ready`. Raises SystemFailure."""
        assert self._popen.stdout is not None
        if not self.wait_for_output(self._timeout_s):
            raise SystemFailure(
                f"{self.name} was not ready within {self._timeout_s:g} s:"
                f" {self.errors() or NO_OUTPUT} (this host's load is {os.getloadavg()[0]:.1f} on"
                f" {os.cpu_count()} cores)"
            )

        line = self._popen.stdout.readline()
        if not line:
            self._popen.wait()
            ended = f"{self.name} ended {self.exit_reason} before it was ready"
            raise SystemFailure(f"{ended}: {self.errors() or NO_OUTPUT}")

        ready = json.loads(line)
        if not (isinstance(ready, dict) and ready.get("ready")):
            raise SystemFailure(
                f"expected a JSON object with ready=true from {self.name}, got {line!r}"
            )
        self.ready: dict[str, object] = ready


def _open_log(path: Path) -> IO[bytes]:
    """Open a log to append to it.

    A log longer than `MAX_LOG_BYTES` is first renamed to `.old.log`, which replaces the older one.
    """
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    if path.exists() and path.stat().st_size > MAX_LOG_BYTES:
        path.replace(path.with_suffix(".old.log"))
    return path.open("a+b")


def describe_exit(returncode: int) -> str:
    """Exit code or signal of a process. Signals have negative return codes."""
    if returncode >= 0:
        return f"with exit code {returncode}"
    return f"by signal {-returncode} ({signal.strsignal(-returncode)})"
