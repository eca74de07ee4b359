"""The fork server, which forks a worker process within milliseconds.

It is an idle process with all imports done.

A process with threads cannot fork safely, so a node forks this server first. `multiprocessing`
would import everything again. When its socket closes, as it does even if the node is killed, the
server kills its process group. So no hung worker is left behind.
"""

from __future__ import annotations

import atexit
import faulthandler
import gc
import os
import signal
import socket
import sys
import threading
from contextlib import suppress

import psutil

from drlctl.runtime.host.logs import configure
from drlctl.runtime.host.signals import STOP_SIGNALS
from drlctl.runtime.node.workers.channel import Channel
from drlctl.runtime.node.workers.worker_process import receive_socket, run_and_exit, serve_node

EXIT_S = 0.2
"""Longest wait for a killed worker. One that is stuck in a driver may never end."""


class ForkServer:
    """The node's side. Any thread may start and end workers."""

    def __init__(self) -> None:
        self._pid = 0
        self._lock = threading.Lock()

    def start(self) -> None:
        """Start the server unless it runs. That is cheap only while this process has one thread."""
        if self._pid and not os.waitpid(self._pid, os.WNOHANG)[0]:
            return
        ours, theirs = socket.socketpair()
        self._channel = Channel(ours, int | None)
        with theirs:
            if psutil.Process().num_threads() > 1:
                command = [sys.executable, "-P", "-m", __name__]
                self._pid = os.posix_spawn(
                    sys.executable,
                    command,
                    os.environ,
                    file_actions=[(os.POSIX_SPAWN_DUP2, theirs.fileno(), 0)],
                )
                return

            gc.freeze()  # collections would copy the shared pages
            self._pid = os.fork()
            if not self._pid:
                os.dup2(theirs.fileno(), 0)
                run_and_exit(_serve)

    def close(self) -> None:
        """End the server, after its workers."""
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
            self._pid = 0

    def fork(self, connection: socket.socket) -> int:
        """Start a worker on this socket, and return its process id. Raises OSError."""
        with self._lock:
            try:
                return self._ask_for_fork(connection)
            except ConnectionError:  # a killed server closes its socket before it counts as ended
                self.close()
                return self._ask_for_fork(connection)

    def _ask_for_fork(self, connection: socket.socket) -> int:
        self.start()
        self._channel.send(None)
        socket.send_fds(self._channel.socket, [b"+"], [connection.fileno()])
        return int(self._channel.receive())

    def end(self, pid: int) -> int:
        """Kill a worker if it still runs, and return its exit code (negative for a signal)."""
        with self._lock, suppress(OSError):
            # Whatever has suspended the worker must not stall the caller.
            os.kill(self._pid, signal.SIGCONT)
            self._channel.send(pid)
            return int(self._channel.receive())
        return -signal.SIGKILL


FORK_SERVER = ForkServer()
atexit.register(FORK_SERVER.close)


def _serve() -> None:
    """Answer the node on standard input."""
    os.setpgid(0, 0)
    # Systemd signals all processes, but the node still finishes its requests.
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)

    os.dup2(2, 1)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    faulthandler.enable(2, all_threads=False)
    channel = Channel(socket.socket(fileno=0), int | None)
    try:
        while True:
            pid = channel.receive()
            channel.send(_end(pid) if pid else _fork(channel.socket))
    finally:
        os.killpg(0, signal.SIGKILL)


def _fork(node: socket.socket) -> int:
    connection = receive_socket(node)
    assert connection is not None, "the node has ended"
    with connection:
        if not (pid := os.fork()):
            node.close()
            run_and_exit(serve_node, connection)
    return pid


def _end(pid: int) -> int:
    with suppress(psutil.Error):
        worker = psutil.Process(pid)
        worker.kill()
        return int(worker.wait(EXIT_S) or -signal.SIGKILL)
    return -signal.SIGKILL


if __name__ == "__main__":
    configure()
    _serve()
