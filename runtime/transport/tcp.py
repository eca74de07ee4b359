"""The kernel's statistics of TCP connections, and time limits that depend on them.

They tell a slow transfer from a silent peer. Only Linux has them, so other systems wait as long as
a slow transfer could take.

`traffic` reads the counters of one connection. `Dealer.look` (sockets.py) passes them to
`ConnectionProgress.look`, and each such call is a "look". A "question" is a sent message that
expects a reply, and after which no message has arrived yet.
"""

from __future__ import annotations

import contextlib
import math
import socket
import struct
import sys
import time
from collections.abc import Iterator
from typing import NamedTuple

HEARTBEAT_BYTES = 128
"""The most bytes of libzmq's heartbeats between two looks at a connection.

libzmq sends them even if the process hangs.
"""
PACKET_HEADER_BYTES = 72
"""Header size of IPv6 and TCP with timestamps. Ethernet, IPv4 and TCP together have 66 bytes."""
UNACKNOWLEDGED_S = 1.4
"""The time after which a watched connection ends if the other host acknowledges nothing.

It is the host's system that acknowledges. ROUND_TRIPS round trips are added to the time.

After an outage, a new connection is faster than TCP's exponential backoff. It also works if this
host has a new address.
"""
RADIO_START_S = 3.0
"""Further time for the first reply after a pause, because a radio must start.

That takes 0.3 s with LTE, and longer with 3G.

Source: Huang et al., MobiSys 2012.
"""
PAUSE_S = 4.0
"""Time without a message after which a radio may be asleep."""
ROUND_TRIPS = 4
"""The round trips that are added to time limits.

They let TCP notice a lost packet and repeat it, twice.
"""
SLOWEST_BYTES_PER_S, LONGEST_TRANSFER_S = 16_000, 30.0
"""The rate that is assumed for a message without the counters, and the longest time for it."""
_TCP_INFO, _TCP_INFO_FORMAT = 11, struct.Struct("=28xI36xI48xQQIII52xQQ8xI")
"""Option and format of Linux's `struct tcp_info`: the fields of `Traffic`.

Older systems have a shorter one.
"""
_UNSENT_FORMAT = struct.Struct("=24xI116xI")
"""The same for `tcpi_unacked`, in packets, and `tcpi_notsent_bytes`."""
DELAYED_PACKETS = 2
"""The most packets whose acknowledgement a receiver may delay. Source: RFC 1122."""
_LAST_DATA_FORMAT = struct.Struct("=52xI")
"""The same for `tcpi_last_data_recv`, in milliseconds."""
_SO_TIMESTAMPNS, _TIMESTAMP_FORMAT = 35, struct.Struct("ll")
"""Linux's option for the wall-clock time of a packet's arrival, and its `struct timespec`."""
_PEEK_NOW = 0x02 | 0x40
"""Linux's flags MSG_PEEK and MSG_DONTWAIT. Windows lacks the second."""
MAX_SPREAD_S = 0.5
"""The longest time between the first and the last unread packet that is believed."""


class Traffic(NamedTuple):
    """The kernel's counters for a connection.

    They are zero if it is not TCP, or if the system lacks a counter.
    """

    after_gap_sent: int = 0
    """Sent packets that the peer has received out of order, after a missing one."""
    round_trip_us: int = 0
    """Smoothed round-trip time, including the time in buffers."""
    acknowledged_bytes: int = 0
    received_bytes: int = 0
    sent: int = 0
    received: int = 0
    """Packets sent and received, acknowledgements included."""
    unsent_bytes: int = 0
    sent_bytes: int = 0
    """Bytes sent, including retransmissions."""
    repeated_bytes: int = 0
    after_gap_received: int = 0
    """Packets received after one that is missing."""

    @property
    def written_bytes(self) -> int:
        """All bytes that the kernel has accepted for sending."""
        return self.sent_bytes - self.repeated_bytes + self.unsent_bytes

    @property
    def total_bytes(self) -> int:
        """All bytes of both directions, with the headers of their packets."""
        return (
            self.sent_bytes
            + self.received_bytes
            + PACKET_HEADER_BYTES * (self.sent + self.received)
        )

    @property
    def allowance_s(self) -> float:
        """The time by which limits are longer on this connection."""
        return ROUND_TRIPS * self.round_trip_us / 1e6


class ConnectionProgress:
    """Tells a slow connection from a silent peer by polling its traffic counters."""

    def __init__(self) -> None:
        self._traffic = Traffic()
        self._has_message = False
        """Whether a message has arrived since the last look."""
        self._has_question = False
        """Whether a message that expects a reply was sent since the last one arrived."""
        self._new_bytes = 0
        """Bytes sent since the last call of `look`. The kernel may not have them yet."""
        self._question_end = 0
        """The count of acknowledged bytes at which the first unanswered messages have arrived.

        It is 0 if there are none.
        """
        self._waiting_since_s = math.inf
        """Time since which a question has had neither a reply nor progress.

        It is infinite without a question.
        """
        self._heard_at_s = -math.inf
        self._largest_bytes = 0
        """The largest message so far, in either direction.

        A heartbeat may have to wait behind such a one.
        """

    def record_sent(self, num_bytes: int, *, expects_reply: bool = True) -> None:
        """A message was given to libzmq."""
        self._has_question |= expects_reply
        self._new_bytes += num_bytes
        self._largest_bytes = max(self._largest_bytes, num_bytes)

    def record_received(self, num_bytes: int) -> None:
        """A whole message has arrived."""
        self._largest_bytes = max(self._largest_bytes, num_bytes)
        self._has_message = True
        self._has_question = False
        self._question_end = 0
        self._waiting_since_s = math.inf

    def look(self, now: Traffic, at_s: float) -> bool:
        """Whether data have moved since the last call, which would explain a missing reply.

        Three things count: the oldest unanswered message is still being sent, a reply arrives in
        parts, or TCP recovers a lost packet. Later messages do not count, because the kernel
        acknowledges them even if the peer's process hangs.
        """
        before = self._traffic
        reply_is_arriving = (
            not self._has_message and now.received_bytes - before.received_bytes > HEARTBEAT_BYTES
        )
        question_is_leaving = before.acknowledged_bytes < now.acknowledged_bytes and (
            now.unsent_bytes > 0 or before.acknowledged_bytes < self._question_end
        )
        is_recovering = now.after_gap_received > before.after_gap_received or (
            now.after_gap_sent > 0 and now.received > before.received
        )

        # Note where a new question ends in the stream. While the kernel has unsent bytes, libzmq
        # may hold more, so the end moves on.
        if self._has_question and (not self._question_end or now.unsent_bytes):
            self._question_end = max(now.written_bytes, before.written_bytes + self._new_bytes)

        self._traffic = now
        self._new_bytes = 0
        self._heard_at_s = at_s if self._has_message else self._heard_at_s
        self._has_message = False
        is_moving = reply_is_arriving or question_is_leaving or is_recovering
        if self._has_question:
            self._waiting_since_s = at_s if is_moving else min(self._waiting_since_s, at_s)
        return is_moving or 0 <= at_s - self._waiting_since_s < self._unseen_transfer_s

    @property
    def _unseen_transfer_s(self) -> float:
        """How long a message may be under way without a sign of it."""
        return (
            0.0
            if sys.platform == "linux"
            else min(self._largest_bytes / SLOWEST_BYTES_PER_S, LONGEST_TRANSFER_S)
        )

    def find_unacknowledged_s(self, at_s: float) -> float:
        """How long the other host's system may now take to acknowledge data."""
        return (
            UNACKNOWLEDGED_S
            + self._traffic.allowance_s
            + (RADIO_START_S if at_s - self._heard_at_s > PAUSE_S else 0.0)
        )

    def is_silent(self, limit_s: float, at_s: float) -> bool:
        """Whether a question has had no reply or progress for `limit_s` and a few round trips."""
        return (
            at_s - self._waiting_since_s
            > limit_s + self._traffic.allowance_s + self._unseen_transfer_s
        )


def traffic(fd: int) -> Traffic:
    """The present counts of a connection. `fd`: -1 if there is none."""
    return Traffic(*_read_info(fd, _TCP_INFO_FORMAT))


def stamp_arrivals(listener: socket.socket) -> None:
    """Let the kernel date the packets of a listener's connections, for `measure_unread_s`."""
    if sys.platform == "linux":
        listener.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)


def measure_unread_s(fd: int) -> float:
    """The time since a connection's oldest unread data have arrived; 0 if it is unknown.

    Their timestamp is precise, but wrong if the wall clock has been set since. The age of the
    newest data is only as precise as the kernel's tick, but safe, so it limits the error.
    """
    oldest_s = _peek_age_s(fd)
    if oldest_s is not None and 0 <= oldest_s <= MAX_SPREAD_S:
        return oldest_s

    (newest_ms,) = _read_info(fd, _LAST_DATA_FORMAT)
    if oldest_s is not None and 0 <= oldest_s <= newest_ms / 1000 + MAX_SPREAD_S:
        return oldest_s
    return newest_ms / 1000


def _peek_age_s(fd: int) -> float | None:
    if fd < 0 or sys.platform != "linux":
        return None

    connection = socket.SocketType(socket.AF_INET, socket.SOCK_STREAM, 0, fd)
    try:
        _, stamps, _, _ = connection.recvmsg(1, 64, _PEEK_NOW)
    except OSError:  # there are no data
        return None
    finally:
        connection.detach()

    if not stamps:
        return None
    seconds, nanoseconds = _TIMESTAMP_FORMAT.unpack(stamps[0][2])
    return float(time.time() - seconds - nanoseconds / 1e9)


def is_sending(fd: int) -> bool:
    """Whether data that the kernel has accepted are known to be still on their way."""
    num_unacknowledged, unsent_bytes = _read_info(fd, _UNSENT_FORMAT)
    return unsent_bytes > 0 or num_unacknowledged > DELAYED_PACKETS


def _read_info(fd: int, layout: struct.Struct) -> tuple[int, ...]:
    """Fields of `struct tcp_info`. They are zero where the system has none."""
    if fd < 0 or sys.platform != "linux":
        return layout.unpack(bytes(layout.size))
    try:
        # `_borrow` would cost more than the system call.
        connection = socket.SocketType(socket.AF_INET, socket.SOCK_STREAM, 0, fd)
        try:
            info = connection.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, layout.size)
        finally:
            connection.detach()
    except OSError:
        info = b""  # not TCP, or closed since
    return layout.unpack(info.ljust(layout.size, b"\0"))


def find_peer(fd: int, port: int) -> tuple[str, int]:
    """The host and port at the other end of a TCP connection to this local port.

    It is ("", 0) if the descriptor is anything else.
    """
    with contextlib.suppress(OSError), _borrow(fd) as connection:
        if connection.getsockname()[1:2] == (port,):
            return tuple(connection.getpeername()[:2])
    return "", 0


def limit_unacknowledged(fd: int, limit_s: float) -> None:
    """Let the kernel end a connection whose data are not acknowledged for this long.

    Source: RFC 5482, user timeout.
    """
    if sys.platform == "linux":
        with contextlib.suppress(OSError), _borrow(fd) as connection:  # not TCP, or closed since
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(limit_s * 1000))


def abort(fd: int) -> None:
    """Shut a connection down. libzmq then closes its descriptor, which resets the connection."""
    with contextlib.suppress(OSError), _borrow(fd) as connection:  # it has ended already
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def _borrow(fd: int) -> Iterator[socket.socket]:
    """Wrap libzmq's file descriptor in a Python socket, without closing it afterwards."""
    connection = socket.socket(socket.AF_INET, socket.SOCK_STREAM, fileno=fd)
    try:
        yield connection
    finally:
        connection.detach()
