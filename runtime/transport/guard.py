"""Closes connections of a listening ZeroMQ socket.

This keeps its peers from using up the memory or the file descriptors of the process.

Each `Router` (sockets.py) has a `ConnectionGuard`. The router records the bytes that it reads and
sends for each peer in a `PeerAccount`. Its watcher thread calls `check`, which compares them with
the kernel's byte counts for the connection (tcp.py; only Linux has them). The differences estimate
the memory that a connection holds in libzmq, in messages of three kinds:

    unfinished   still arriving. libzmq delivers only complete messages, and does not limit the
                 number of their frames
    unread       complete, and not yet read by the router
    unsent       sent by the router, and not yet passed to the kernel

A connection is trusted once it has delivered a message with a trusted key, which is one that may do
more than ask to join the site. Until then it is a stranger, because libzmq does not reveal its key
earlier. On a socket without keys, any message makes it trusted.

The guard closes connections in these cases:

1. An unfinished message exceeds the largest valid size.
2. The trusted connections together exceed their budget of memory. Or the strangers exceed theirs,
   which counts all their traffic.
3. A socket without keys has unfinished messages, and the process grows by more than twice the
   largest message. The byte counts miss this: without encryption, a frame may take 2 bytes on the
   wire and 64 bytes of memory.
4. File descriptors run short. Strangers go first, and among them the one that has been silent for
   longest.
5. A key is revoked, or is not admitted in time. libzmq would leave a refused connection open until
   its long handshake timeout. Closing it lets the peer try again, so it gets in soon after its key
   is allowed.
"""

from __future__ import annotations

import logging
import math
import mmap
import os
import sys
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from drlctl.runtime.keys.keyring import Keyring
from drlctl.runtime.transport.codecs.payload import MAX_TENSOR_BYTES
from drlctl.runtime.transport.tcp import Traffic, abort, find_peer, traffic

log = logging.getLogger(__name__)

MAX_UNFINISHED_BYTES = MAX_TENSOR_BYTES + 2 * 1024 * 1024
"""Largest message: its tensors, its header and the overhead of its parts."""
BUDGET_BYTES = 4 * MAX_UNFINISHED_BYTES
"""Most bytes that all trusted connections hold together, plus KEY_BYTES for each key among them."""
KEY_BYTES = 2 << 20
"""Additional budget for each trusted key.

A training job sends this much to all its clients at once (runtime/training/common/parts.py).
"""
MAX_STRANGERS = 2048
"""Most connections of strangers.

Each takes some tens of kB. Honest peers beyond this number connect again.
"""
HANDSHAKE_BYTES = 4096
"""Most bytes that a peer sends before its key is admitted. An honest one sends about 600."""
CHECK_S, HURRIED_CHECK_S = 0.05, 0.01
"""Interval between checks: normally, and while more than LARGE_BYTES are unfinished.

On loopback, a message grows by up to 2 MB per ms.
"""
TRUSTED_CHECK_S = 0.2
"""Interval between checks while all peers have trusted keys.

Twenty checks a second took 0.7 % of a core.
"""
LARGE_BYTES = 1024 * 1024
CONNECTION_S = 0.001
"""With many connections, the check interval is this time per connection, unless the process grows.

Checking one takes about 10 us.
"""
HANDSHAKE_S = 2.0
"""Time for a handshake with keys, beside its round trips."""
WELCOME_BYTES = 64 + 170
"""Bytes that a server has sent before it admits a key: its greeting and WELCOME.

Source: RFC 23 and RFC 26 of ZeroMQ.
"""
RESERVED_FRACTION = 0.25
"""The share of the descriptors that stays free for the process's own files and sockets.

Those include the sockets to controllers.
"""


@dataclass(slots=True)
class PeerAccount:
    """What a router knows of a peer that has delivered a message.

    Only the router's thread changes it.
    """

    fd: int
    key: bytes
    """The peer's X25519 key; empty without keys."""
    read_bytes: int = 0
    """Bytes of the peer's messages that the router has read, including their overhead on the wire.
    """
    sent_bytes: int = 0
    """Bytes of the messages to the peer that the router has handed to libzmq."""


@dataclass(slots=True)
class _Connection:
    host: str
    port: int
    heard_at_s: float
    """Time of the connection's last complete message.

    Before the first one, the time at which the connection was accepted.
    """
    num_bytes: int = 0
    """Bytes that the connection had received at `heard_at_s`."""
    read_bytes: int = 0
    """The `read_bytes` of the peer's account at `heard_at_s`."""
    is_trusted: bool = False


class ConnectionGuard:
    """The connections of one listening socket by file descriptor.

    Another thread may use `accounts` and `cut_off`.
    """

    def __init__(self, port: int, keyring: Keyring | None, stranger_bytes: int) -> None:
        """`port`: 0 without TCP.

        `keyring`: None without keys. `stranger_bytes`: the budget of all strangers together.
        """
        self._port = port
        self._keyring = keyring
        self._stranger_bytes = stranger_bytes
        self._memory_bytes: int | None = None
        """Resident memory of the process when the unfinished bytes first exceeded LARGE_BYTES.

        It is None while they do not.
        """
        self._max_connections = _free_files()
        self._connections: dict[int, _Connection] = {}
        self.accounts: dict[bytes, PeerAccount] = {}
        """Peer id -> the peer's account."""
        self._trusts_all = False
        """Whether the socket has keys, the last check found no stranger, and nobody came since."""
        self._checked_at_s = 0.0
        self._checked_memory_bytes = 0
        self.displaced_at_s = -math.inf
        """When a connection was last closed because there were too many (`time.monotonic`)."""

    @property
    def num_connections(self) -> int:
        """Number of open connections."""
        return len(self._connections)

    def add_connection(self, fd: int) -> None:
        """Record an accepted connection.

        If there are too many, close the one that has been silent for longest.
        """
        self._connections[fd] = _Connection(*find_peer(fd, self._port), time.monotonic())
        self._trusts_all = False
        if len(self._connections) > self._max_connections:
            self.check()
            known = self._connections.copy()  # the router's thread may close one meanwhile
            # Strangers go first.
            silent = min(known, key=lambda each: (known[each].is_trusted, known[each].heard_at_s))
            log.warning(
                "closed a silent connection, because more than %d are open", self._max_connections
            )
            self._close(silent)
            self.displaced_at_s = time.monotonic()

    def drop_connection(self, fd: int) -> None:
        """Forget a connection that has ended, and its account."""
        self._connections.pop(fd, None)
        for peer, account in self.accounts.copy().items():
            if account.fd == fd:
                self.accounts.pop(peer, None)

    def cut_off(self, peer: bytes) -> None:
        """Close the connection of a peer, which may connect again."""
        if account := self.accounts.get(peer):
            self._close(account.fd)

    def check(self) -> None:
        """Close the connections that exceed a limit or have lost their key.

        It does nothing if the last check was just before.
        """
        now_s = time.monotonic()
        if now_s - self._checked_at_s < self.pause_s or self._may_wait(now_s):
            return

        self._checked_at_s = now_s
        accounts = {account.fd: account for account in self.accounts.copy().values()}
        # Bytes by descriptor: of a message that is not complete yet; that a trusted connection
        # holds; that a stranger has exchanged.
        unfinished = {}
        held = {}
        of_strangers = {}
        trusted_keys = set()
        for fd, connection in list(self._connections.items()):
            counts = traffic(fd)
            account = accounts.get(fd) or PeerAccount(fd, b"")
            if not self._review(connection, account, counts):
                self._close(fd)
                continue

            unfinished[fd] = counts.received_bytes - connection.num_bytes
            if not connection.is_trusted:  # all its traffic counts, also what has left the memory
                of_strangers[fd] = counts.received_bytes + account.sent_bytes
            elif counts.received_bytes:  # else the system counts nothing
                # libzmq holds what the router has sent, less what the kernel has delivered or still
                # queues.
                unsent_bytes = account.sent_bytes - counts.acknowledged_bytes - counts.unsent_bytes
                held[fd] = max(unfinished[fd], counts.received_bytes - account.read_bytes) + max(
                    0, unsent_bytes
                )
                trusted_keys.add(account.key)

        self._trusts_all = bool(self._keyring) and not of_strangers
        self._enforce(of_strangers, self._stranger_bytes, "bytes of strangers")
        self._enforce(dict.fromkeys(of_strangers, 1), MAX_STRANGERS, "connections of strangers")
        self._enforce(
            held,
            BUDGET_BYTES + KEY_BYTES * len(trusted_keys),
            "bytes in unfinished, unread and unsent messages",
        )

        # Case 3 of the module's list. The growth counts from the first check that finds many
        # unfinished bytes.
        if sum(unfinished.values()) <= LARGE_BYTES:
            self._memory_bytes = None
        elif self._memory_bytes is None:
            self._memory_bytes = memory_bytes()
        elif (
            self._keyring is None and memory_bytes() - self._memory_bytes > 2 * MAX_UNFINISHED_BYTES
        ):
            self._enforce(unfinished, LARGE_BYTES, "unfinished bytes while the process grows")
        self._checked_at_s = time.monotonic()  # so that a long check leaves time for the events

    def _review(self, connection: _Connection, account: PeerAccount, counts: Traffic) -> bool:
        """Bring a connection up to date, and tell whether it may stay."""
        # The router has read a whole message since the last check.
        if account.read_bytes != connection.read_bytes:
            connection.read_bytes = account.read_bytes
            connection.heard_at_s = self._checked_at_s
            connection.num_bytes = counts.received_bytes
        if counts.received_bytes - connection.num_bytes > MAX_UNFINISHED_BYTES:
            log.warning(
                "closed a connection from %s, because its message has no end", connection.host
            )
            return False
        if self._keyring is None:
            connection.is_trusted = account.read_bytes > 0
            return True
        if _is_stuck(counts, self._checked_at_s - connection.heard_at_s):
            return False

        holder = self._keyring.find_holder(account.key)
        connection.is_trusted = holder is not None and holder.is_trusted
        # The key is empty until the first message; one without a holder is revoked.
        return holder is not None or not account.key

    def _enforce(self, amounts: dict[int, int], limit: int, what: str) -> None:
        """Close connections until their amounts sum to at most `limit`.

        The host with the largest total goes first. Of its connections, the largest goes first, and
        the oldest in a tie.
        """
        if sum(amounts.values()) <= limit:
            return
        connections = self._connections.copy()
        by_host = Counter[str]()
        ranks = {}

        # Of equal ones, the newest comes first.
        for fd in sorted(reversed(amounts), key=amounts.__getitem__):  # noqa: C414
            if fd in connections:
                host = connections[fd].host
                by_host[host] += amounts[fd]
                # What its host still has when it is this connection's turn.
                ranks[fd] = by_host[host]

        # The connections with the lowest ranks use up the limit, and all after them are closed.
        for fd in sorted(ranks, key=ranks.__getitem__):
            limit -= amounts[fd]
            if limit < 0:
                log.warning(
                    "closed a connection from %s, because there are too many %s",
                    connections[fd].host,
                    what,
                )
                self._close(fd)

    def _may_wait(self, now_s: float) -> bool:
        """Whether a check of many connections can wait.

        It can for a while if the process has hardly grown since the last one.
        """
        pause_s = len(self._connections) * CONNECTION_S
        if pause_s <= CHECK_S:
            return False

        now_bytes = memory_bytes()
        has_grown = now_bytes - self._checked_memory_bytes >= 8 * LARGE_BYTES
        if now_s - self._checked_at_s < pause_s and not has_grown:
            return True
        self._checked_memory_bytes = now_bytes
        return False

    @property
    def pause_s(self) -> float:
        """Time until the next check."""
        if self._memory_bytes is not None:
            return HURRIED_CHECK_S
        if self._trusts_all:
            return TRUSTED_CHECK_S
        return CHECK_S

    def _close(self, fd: int) -> None:
        """Close a connection.

        libzmq's events arrive late, so the descriptor may already belong to another connection or
        listener.
        """
        connection = self._connections.get(fd)
        self.drop_connection(fd)
        if connection is None:
            return
        if not self._port or (
            connection.port and find_peer(fd, self._port) == (connection.host, connection.port)
        ):
            abort(fd)


def _is_stuck(counts: Traffic, age_s: float) -> bool:
    """Whether a connection with keys is not admitted in time, or sends too much before.

    False if the system does not count its bytes.
    """
    is_late = age_s > HANDSHAKE_S + 2 * counts.allowance_s
    # A server that has sent no more than its WELCOME has not admitted the peer's key yet.
    return 0 < counts.acknowledged_bytes <= WELCOME_BYTES and (
        is_late or counts.received_bytes > HANDSHAKE_BYTES
    )


def memory_bytes() -> int:
    """The resident memory of this process; 0 if the system does not say."""
    try:
        return int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1]) * mmap.PAGESIZE
    except OSError:
        return 0


def _free_files() -> int:
    """The number of connections that the limit of open files allows, beside those already open."""
    if sys.platform == "win32":
        return sys.maxsize  # sockets are no files there
    import resource

    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return max(1, int((1 - RESERVED_FRACTION) * limit) - len(os.listdir("/dev/fd")))
