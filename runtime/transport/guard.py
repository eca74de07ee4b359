"""Limits on what the peers of a listening socket can make its process hold: unfinished messages and idle connections.

libzmq limits the size of a frame, but not the number of frames in a message, and it delivers a message only when it is complete. A peer
that never ends its message would therefore fill the memory. The kernel counts the bytes that each TCP connection has received, so a
connection that received more than the largest message since its last complete one is closed. Other systems than Linux have no such count.

Each frame takes at least 64 bytes of memory, but without encryption only 2 bytes on the way. Sockets without keys therefore also close a
connection if the process grows by more than two messages while it receives one.

Each connection needs a file descriptor. Before they run out, the connection that has been silent for longest is closed.

libzmq leaves a connection with a refused key open until its handshake times out, which must take long for the sake of slow links.
The guard closes it after a time that fits its round trip. The peer then tries again, and gets in soon after its key is allowed.
"""

from __future__ import annotations

import logging
import math
import mmap
import os
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from drlctl.runtime.transport.codecs.payload import MAX_TENSOR_BYTES
from drlctl.runtime.transport.tcp import Traffic, abort, traffic

log = logging.getLogger(__name__)

MAX_UNFINISHED_BYTES = MAX_TENSOR_BYTES + 2 * 1024 * 1024
"""Largest message: its tensors, its header and the overhead of its parts."""
WARN_S = 60.0
"""Shortest time between two warnings about too many connections."""
CHECK_S, HURRIED_CHECK_S = 0.05, 0.01
"""Time between two checks, and while more than LARGE_BYTES are unfinished. On loopback, a message grows by up to 2 MB per millisecond."""
LARGE_BYTES = 1024 * 1024
CONNECTION_S = 0.001
"""With many connections, the time between two checks for each of them, unless the process grows. A look at one takes about 10 us."""
HANDSHAKE_S = 2.0
"""Time for a handshake with keys, beside its round trips."""
WELCOME_BYTES = 64 + 170
"""Bytes that a server has sent before it admits a key: its greeting and WELCOME. Source: RFC 23 and RFC 26 of ZeroMQ."""
RESERVED_FRACTION = 0.25
"""Share of the descriptors that stays free for the process's own files and sockets, such as those to controllers."""


@dataclass(slots=True)
class _Connection:
    heard_at_s: float
    """When it delivered its last complete message; before the first one, when it was accepted."""
    num_bytes: int = 0
    """Bytes that the connection had received then."""
    is_used: bool = False
    """Whether it has delivered a message."""


class ConnectionGuard:
    """The connections of one listening socket by file descriptor. `knows` and `is_from` may run in another thread than the rest."""

    def __init__(self, max_connections: int | None = None, *, is_encrypted: bool = False) -> None:
        """`max_connections`: by default, as many as the process may have files, without those that it needs itself."""
        self._is_encrypted = is_encrypted
        self._memory_bytes: int | None = None
        """Of the process, when more than LARGE_BYTES became unfinished; None if there are fewer."""
        self._max_connections = _free_files() if max_connections is None else max_connections
        self._connections: dict[int, _Connection] = {}
        self._fds: dict[bytes, int] = {}
        self._heard: set[bytes] = set()
        self._checked_at_s = 0.0
        self._checked_memory_bytes = 0
        self._warned_at_s = -math.inf
        self.num_displaced = 0
        """Connections that were closed because there were too many."""

    @property
    def num_connections(self) -> int:
        """Number of open connections."""
        return len(self._connections)

    def knows(self, peer: bytes) -> bool:
        """Whether `is_from` was called for this peer. Cheap, because it is asked for every message."""
        self._heard.add(peer)
        return peer in self._fds

    def is_from(self, peer: bytes, fd: int) -> None:
        """The peer's messages come from this connection."""
        self._fds[peer] = fd

    def opened(self, fd: int) -> None:
        """A connection was accepted. If there are too many, close the one that has been silent for longest."""
        now_s = time.monotonic()
        self._connections[fd] = _Connection(now_s)
        if len(self._connections) > self._max_connections:
            self.check()
            silent = min(self._connections, key=self._silence)
            if now_s - self._warned_at_s > WARN_S:
                log.warning("close silent connections, because more than %d are open", self._max_connections)
                self._warned_at_s = now_s
            self._close(silent)
            self.num_displaced += 1

    def closed(self, fd: int) -> None:
        """A connection has ended."""
        self._connections.pop(fd, None)
        for peer in [peer for peer, its_fd in list(self._fds.items()) if its_fd == fd]:
            del self._fds[peer]

    def cut_off(self, peer: bytes) -> None:
        """Close the connection of a peer, which may connect again."""
        fd = self._fds.get(peer)
        if fd in self._connections:
            self._close(fd)

    def check(self) -> None:
        """Close the connections whose unfinished message exceeds the largest allowed one, unless the last check was just before."""
        now_s = time.monotonic()
        if now_s - self._checked_at_s < self.pause_s or self._may_wait(now_s):
            return
        self._checked_at_s = now_s
        heard = self._heard
        self._heard = set()
        heard_fds = {self._fds.get(peer) for peer in heard}
        unfinished = {-1: 0}
        for fd, connection in list(self._connections.items()):
            counts = traffic(fd)
            num_bytes = counts.received_bytes
            if fd in heard_fds:
                connection.heard_at_s = now_s
                connection.num_bytes = num_bytes
                connection.is_used = True
            elif num_bytes - connection.num_bytes > MAX_UNFINISHED_BYTES:
                log.warning("closed a connection after %d bytes without the end of a message", num_bytes - connection.num_bytes)
                self._close(fd)
            elif self._is_encrypted and _is_stuck(counts, now_s - connection.heard_at_s):
                self._close(fd)
            else:
                unfinished[fd] = num_bytes - connection.num_bytes
        if sum(unfinished.values()) <= LARGE_BYTES:
            self._memory_bytes = None
        elif self._memory_bytes is None:
            self._memory_bytes = memory_bytes()
        elif not self._is_encrypted and memory_bytes() - self._memory_bytes > 2 * MAX_UNFINISHED_BYTES:
            log.warning("closed a connection, because the process has grown by too much during its unfinished message")
            self._close(max(unfinished, key=unfinished.__getitem__))
            self._memory_bytes = None

    def _may_wait(self, now_s: float) -> bool:
        """Whether a check of many connections can wait, because the process has hardly grown since the last one."""
        if len(self._connections) * CONNECTION_S <= CHECK_S:
            return False
        now_bytes = memory_bytes()
        if now_s - self._checked_at_s < len(self._connections) * CONNECTION_S and now_bytes - self._checked_memory_bytes < 8 * LARGE_BYTES:
            return True
        self._checked_memory_bytes = now_bytes
        return False

    @property
    def pause_s(self) -> float:
        """Time until the next check."""
        return CHECK_S if self._memory_bytes is None else HURRIED_CHECK_S

    def _silence(self, fd: int) -> tuple[bool, float]:
        """Sorts connections: first those without any message, then by their last one."""
        return self._connections[fd].is_used, self._connections[fd].heard_at_s

    def _close(self, fd: int) -> None:
        self.closed(fd)
        abort(fd)


def _is_stuck(counts: Traffic, age_s: float) -> bool:
    """Whether a connection with keys has not been admitted in time. False if the system does not count its bytes."""
    return 0 < counts.acknowledged_bytes <= WELCOME_BYTES and age_s > HANDSHAKE_S + 2 * counts.allowance_s


def memory_bytes() -> int:
    """The resident memory of this process; 0 if the system does not say."""
    try:
        return int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1]) * mmap.PAGESIZE
    except OSError:
        return 0


def _free_files() -> int:
    """Number of connections that the limit of open files allows beside the files that are open now."""
    if sys.platform == "win32":
        return sys.maxsize  # sockets are no files there
    import resource

    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return max(1, int((1 - RESERVED_FRACTION) * limit) - len(os.listdir("/dev/fd")))
