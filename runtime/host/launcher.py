"""A process that imports modules once, and then forks several Python programs that need them.

    python -m drlctl.runtime.host.launcher MODULE...

Imports take most of the time in which a node starts, and forks also share their memory. Each
program begins as if it had been started by itself. But it is the launcher's child, and `ps` shows
the launcher's command line for it.

The launcher's standard input is a socket, and it ends when that closes. Each call brings a socket
of its own, so an interrupted call cannot disturb the next.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil

from drlctl.runtime.host.signals import STOP_SIGNALS

THREAD_VARIABLES = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")
PYTHON_MODULE = (sys.executable, "-P", "-m")
"""The start of a command that can be forked. With -P, the current folder replaces no module."""
CALL_S = 60.0
"""Longest wait for a reply. The first one waits for the imports, maybe on busy cores."""
LOOK_S = 0.005


def make_child_environment() -> dict[str, str]:
    """The environment of a child process, whose numerical libraries get one thread."""
    return {**os.environ, **dict.fromkeys(THREAD_VARIABLES, "1")}


class Launcher:
    """The parent's side. It returns at once, and the launcher imports `modules` meanwhile."""

    def __init__(self, modules: Sequence[str]) -> None:
        self._socket, theirs = socket.socketpair()
        with theirs:
            self._popen = subprocess.Popen(
                [*PYTHON_MODULE, __name__, *modules],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=make_child_environment(),
                process_group=0,
            )

    def close(self) -> None:
        """End the launcher, after its programs. Safe to call twice."""
        self._socket.close()
        self._popen.kill()
        self._popen.wait()

    def fork(self, argv: Sequence[str], name: str, errors: int) -> ForkedProgram:
        """Run a command that begins with PYTHON_MODULE, in a process group of its own.

        `name` is for tools like `top`. `errors` is the descriptor for its standard error output.
        Raises OSError if the launcher has failed.
        """
        call = {"argv": argv, "name": name, "cwd": os.getcwd(), "env": make_child_environment()}
        with ExitStack() as theirs, ExitStack() as undo:
            their_input, our_input = os.pipe()
            our_output, their_output = os.pipe()
            for descriptor in (their_input, their_output):
                theirs.callback(os.close, descriptor)
            for descriptor in (our_input, our_output):
                undo.callback(os.close, descriptor)

            pid = self._call(call, their_input, their_output, errors)
            undo.pop_all()
        return ForkedProgram(self, pid, our_input, our_output)

    def reap(self, pid: int) -> int:
        """The exit code of a program that has ended, like `Popen.returncode`.

        If the launcher has failed, nobody knows it, and the program counts as killed.
        """
        try:
            return self._call({"pid": pid})
        except OSError:
            return -signal.SIGKILL

    def _call(self, call: Mapping[str, object], *descriptors: int) -> int:
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:
                socket.send_fds(self._socket, [b"+"], [theirs.fileno(), *descriptors])
            ours.settimeout(CALL_S)
            ours.sendall(json.dumps(call).encode() + b"\n")
            if not (reply := _read_line(ours)):
                raise ConnectionError("the launcher has ended")
        return int(reply)


class ForkedProgram:
    """A program of a launcher, with the part of `subprocess.Popen` that child.py needs."""

    def __init__(self, launcher: Launcher, pid: int, stdin: int, stdout: int) -> None:
        self._launcher = launcher
        self.pid = pid
        self.stdin = os.fdopen(stdin, "wb")
        self.stdout = os.fdopen(stdout, "rb")
        self.returncode: int | None = None
        self._process: psutil.Process | None = None
        """It tells this process from a later one with the same id."""
        with suppress(psutil.NoSuchProcess):
            self._process = psutil.Process(pid)

    def poll(self) -> int | None:
        """The exit code; None while it runs."""
        if self.returncode is None and not self._is_running():
            self.returncode = self._launcher.reap(self.pid)
        return self.returncode

    def _is_running(self) -> bool:
        with suppress(psutil.NoSuchProcess):
            if self._process is not None and self._process.is_running():
                return bool(self._process.status() != psutil.STATUS_ZOMBIE)
        return False

    def wait(self, timeout: float = float("inf")) -> int:
        """Wait for the exit code. Raises subprocess.TimeoutExpired."""
        until_s = time.monotonic() + timeout
        while (code := self.poll()) is None:
            if time.monotonic() > until_s:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            time.sleep(LOOK_S)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal, if it runs."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


def _read_line(connection: socket.socket) -> bytes:
    """A whole line; empty if the connection closes before its end."""
    with connection.makefile("rb") as file:
        line = file.readline()
    return line if line.endswith(b"\n") else b""


# ----------------------------------------------------------------
# The launcher's process


def _serve() -> dict[str, Any] | None:
    """Answer calls. It returns a call in the fork that must run it, and None at the end."""
    codes: dict[int, int] = {}  # a call is repeated if it was interrupted
    with socket.socket(fileno=os.dup(0)) as parent:
        while descriptors := socket.recv_fds(parent, 1, 4)[1]:
            first, *streams = descriptors
            with socket.socket(fileno=first) as connection, suppress(ConnectionError):
                call: dict[str, Any] = json.loads(_read_line(connection) or b"{}")
                if "pid" in call:
                    connection.sendall(b"%d\n" % _reap(call["pid"], codes))
                elif call and (pid := os.fork()):
                    codes.pop(pid, None)
                    connection.sendall(b"%d\n" % pid)
                elif call:
                    _take_streams(streams)
                    return call
            for descriptor in streams:
                os.close(descriptor)
    return None


def _reap(pid: int, codes: dict[int, int]) -> int:
    if pid not in codes:
        codes[pid] = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return codes[pid]


def _take_streams(streams: Sequence[int]) -> None:
    for standard, descriptor in enumerate(streams):
        os.dup2(descriptor, standard)
        os.close(descriptor)


def _run_program(argv: list[str], name: str, cwd: str, env: dict[str, str]) -> None:
    os.setpgid(0, 0)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    with suppress(OSError):  # only Linux has it
        Path("/proc/self/comm").write_text(name, encoding="utf-8")

    sys.orig_argv = argv
    sys.argv = argv[len(PYTHON_MODULE) :]
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


def main() -> None:
    """Import the modules of the command line, and fork programs."""
    # Systemd signals all processes, but the launcher must stay while its programs finish.
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    gc.disable()
    for module in sys.argv[1:]:
        importlib.import_module(module)
    gc.freeze()  # collections would copy the shared pages
    gc.enable()

    if (call := _serve()) is not None:
        _run_program(**call)


if __name__ == "__main__":
    main()
