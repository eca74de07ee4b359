"""ZeroMQ sockets. Only this module and authentication.py import zmq.

    Context   opens the sockets of a process
    Router    listens, and serves many peers. A thread of its own limits what they make the process
              hold (guard.py)
    Dealer    connects to one router. A watched dealer has a Monitor, which reports when its
              connection opens and closes
    Poller    waits until sockets, monitors, a Waker or a Descriptor are readable, or lets an event
              loop wait for them

A message is a list of frames (frames.py). On the wire, a large frame is divided into parts of
PART_BYTES.

The sockets have safe options instead of libzmq's defaults: messages without a route are refused
instead of dropped, queues and frames are bounded, handshakes and lingering have time limits,
nothing is queued for a peer that is not connected, and connections that a router or firewall has
dropped are replaced.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import ipaddress
import itertools
import logging
import math
import secrets
import socket
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Protocol

import zmq
from zmq.utils.monitor import recv_monitor_message

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.keys.identity import OwnKey, derive_curve_key, insert_key, split_address
from drlctl.runtime.keys.keyring import Holder, Keyring, get_keys_dir
from drlctl.runtime.storage.files import hold_lock
from drlctl.runtime.transport.addresses import (
    check_listen,
    check_port,
    is_local,
    parse_host,
    parse_port,
)
from drlctl.runtime.transport.authentication import Gatekeeper, read_key, use_keys
from drlctl.runtime.transport.codecs.payload import MAX_TENSOR_BYTES
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.frames import MAX_FRAMES
from drlctl.runtime.transport.guard import MAX_UNFINISHED_BYTES, ConnectionGuard, PeerAccount
from drlctl.runtime.transport.ip_version import has_only_ipv6, needs_ipv6
from drlctl.runtime.transport.tcp import (
    PACKET_HEADER_BYTES,
    ConnectionProgress,
    abort,
    limit_unacknowledged,
    traffic,
)
from drlctl.runtime.transport.tcp_model import estimate_traffic

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

log = logging.getLogger(__name__)
traffic_bytes = defaultdict[str, float](float)
"""Address -> bytes that all dealers of this process have exchanged with it.

An estimate until `Dealer.look` reads the kernel's count.
"""

HIGH_WATER_MESSAGES = 1000
"""Messages queued per peer and direction before a send is refused."""
BACKLOG = 4096
"""Connections that wait to be accepted.

After a restart, all peers connect at once. The system may allow fewer.
"""
HANDSHAKE_MS = 20_000
"""A handshake with keys takes three round trips.

One takes 0.6 s by satellite, and 4 s behind the full buffer of a modem.
"""
LINGER_MS = 200
RECONNECT_MS = 20
RECONNECT_MAX_MS = 250
CONNECT_TIMEOUT_MS = 5000
"""Time after which another attempt to connect starts.

The system repeats the first packet after 1 s, and then ever more rarely.
"""
NETWORK_CHECK_S = 2.0
"""Interval between checks of this host's routes, while a watched socket has no connection."""
UNACKNOWLEDGED_MS = 30_000
"""Time after which a connection ends if the other host's system acknowledges nothing.

A watched one gets a shorter time (tcp.py).
"""
HEARTBEAT_MS, HEARTBEAT_TIMEOUT_MS = 60_000, 120_000
"""The time between libzmq's heartbeats, and how long a reply may take.

Without a reply the connection is closed, and a dealer reconnects.

Only a dealer that sends almost nothing may have heartbeats. libzmq 4.3.5 aborts if it sends or
answers one on a broken connection whose queue is full (its issue 4364). Other dealers notice
silence with `Dealer.look`.
"""
KEEPALIVE_S = 75
"""Silence after which the system probes a connection, and closes it if the other host is gone.

An idle device reports more often.
"""
PART_BYTES = 1024 * 1024
"""Frames of this size or more are sent in parts of this size.

A shorter part, possibly empty, ends the frame.
"""
CURVE_BYTES = 33
"""Bytes that encryption adds to each part. libzmq's limit for the size of a part includes them.

Source: RFC 26 of ZeroMQ, MESSAGE.
"""
OVERHEAD_BYTES = CURVE_BYTES + 9
"""Most bytes that a part adds on the wire, with its flags and its length.

Source: RFC 23 of ZeroMQ.
"""
MAX_PARTS = 2 * MAX_FRAMES + MAX_TENSOR_BYTES // PART_BYTES
"""Limit on the parts of a message, above what the largest valid one has.

Further parts are discarded, at a microsecond each.
"""
COPY_BELOW_BYTES = 65536
"""Smaller frames are copied, which is faster.

Larger ones are sent without a copy, and their buffers must not change.
"""
ZERO_COPY_RECV = 10
"""libzmq's option ZMQ_ZERO_COPY_RECV, which pyzmq does not name.

If it is on, a part of a few bytes can hold a buffer of 8 kB.

Larger parts than that buffer are received in the same way without it.
"""

Change = Literal["opened", "closed", "stopped", "other"]

_NOW, _NOW_AND_MORE = int(zmq.NOBLOCK), int(zmq.NOBLOCK | zmq.SNDMORE)
"""The flags for sending, as integers.

pyzmq's multipart functions combine enumeration members for every frame, which takes longer than
sending it.
"""
_send_part: Callable[..., object] = zmq.backend.Socket.send
"""The compiled method, without the Python wrapper that only draft socket types need."""


_numbers = itertools.count()
"""Numbers for the names of monitors.

pyzmq's default names come from the sockets, and libzmq frees a name only some time after a close.
"""


class Endpoint(Protocol):
    """An object that a Poller can wait for."""

    @property
    def handle(self) -> object:
        """A zmq socket or a file descriptor."""


class Context:
    """The ZeroMQ context of a process, with one I/O thread for all sockets.

    `keys`: folder of a keyring. If given, a router accepts only connections with keys that are
    allowed there.
    """

    def __init__(self, keys: str = "") -> None:
        self._context = zmq.Context()
        self._context.set(ZERO_COPY_RECV, 0)
        self.keyring = Keyring(Path(keys)) if keys else None

    def open_router(
        self,
        address: str = "tcp://127.0.0.1:*",
        max_part_bytes: int = PART_BYTES,
        max_unread: int = HIGH_WATER_MESSAGES,
        stranger_bytes: int = MAX_UNFINISHED_BYTES,
    ) -> Router:
        """A bound socket that serves many peers.

        `max_part_bytes`: more for other programs, which do not send frames in parts. `max_unread`:
        messages of a peer that it holds.
        `stranger_bytes`: the budget of all peers that are not yet trusted (guard.py). The first
        message of a peer must fit into it.
        """
        if self.keyring is None:
            check_listen(address)
        return Router(
            self._context,
            address,
            self.keyring,
            max_part_bytes=max_part_bytes,
            max_unread=max_unread,
            stranger_bytes=stranger_bytes,
        )

    def open_dealer(
        self,
        address: str,
        *,
        is_watched: bool = False,
        own: OwnKey | None = None,
        has_heartbeats: bool = False,
        counts_attempts: bool = False,
    ) -> Dealer:
        """A socket connected to one router. `is_watched`: with a monitor of its connection.

        For `tcp://KEY@HOST:PORT`, the router must hold that key. This process then uses its own
        key, by default from `get_keys_dir()`. `own` replaces that key, and then no keyring is
        needed. `has_heartbeats`: see HEARTBEAT_MS.
        `counts_attempts`: failed connections count as traffic. Read the monitor all the time then,
        because a full one blocks libzmq.
        Raises InvalidConfig for an invalid address, if there is no key, and for another host
        without a key.
        """
        key = split_address(address)[1]
        if not (key or is_local(address)):
            raise InvalidConfig(
                f"{address} is on another host, so its key is needed: give tcp://KEY@HOST:PORT, as"
                " the node there prints it when it starts"
            )
        if key and own is None:
            own = (self.keyring or Keyring(get_keys_dir())).own
        return Dealer(
            self._context,
            address,
            is_watched=is_watched,
            own=own,
            has_heartbeats=has_heartbeats,
            counts_attempts=counts_attempts,
        )

    def close(self) -> None:
        """Stop the I/O thread after all sockets are closed. Safe to call twice."""
        self._context.term()

    def __enter__(self) -> Context:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


class Router:
    """A socket that serves peers, identified by opaque ids.

    Raises InvalidConfig for an invalid address, or one in use.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        address: str,
        keyring: Keyring | None,
        *,
        max_part_bytes: int,
        max_unread: int,
        stranger_bytes: int,
    ) -> None:
        address = split_address(address)[0]
        self._keyring = keyring
        self.gatekeeper = None
        self.sender: Holder | None = None
        """The sender of the last message that `recv` returned; None without keys."""
        self._last_part: zmq.Frame | None = None
        if keyring is not None:
            # libzmq counts the ids of peers from rand(). A peer may choose its id, and must not
            # guess one to which replies still go.
            ctypes.CDLL(None).srand(secrets.randbits(31))

        with _reserve(address), contextlib.ExitStack() as undo:
            self.handle = self._socket = _open_socket(context, zmq.ROUTER)
            undo.callback(self._socket.close, linger=0)
            self._socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
            self._socket.setsockopt(zmq.RCVHWM, max_unread)
            self._socket.setsockopt(zmq.BACKLOG, BACKLOG)
            self._socket.setsockopt(zmq.MAXMSGSIZE, max_part_bytes + CURVE_BYTES)
            self._socket.setsockopt(zmq.IPV6, ":" in parse_host(address))
            if keyring is not None:
                self.gatekeeper = undo.enter_context(
                    contextlib.closing(Gatekeeper(context, self._socket, keyring))
                )

            monitor = undo.enter_context(
                contextlib.closing(Monitor(self._socket, zmq.EVENT_ACCEPTED))
            )
            _attach(self._socket, "bind", address)
            undo.pop_all()

        bound = self._socket.getsockopt_string(zmq.LAST_ENDPOINT).rstrip("\0")
        self.guard = ConnectionGuard(parse_port(bound), keyring, stranger_bytes)
        self._watcher = threading.Thread(
            target=_watch, args=(monitor, self.guard), name="connections", daemon=True
        )
        self._watcher.start()
        self.address = insert_key(bound, keyring.own.public) if keyring is not None else bound
        """The address to which clients connect, including the router's key if it has one."""

    def recv(self) -> tuple[bytes, list[Frame]] | None:
        """The next (peer, frames); None if no message waits.

        Messages with a revoked key are dropped.
        """
        while True:
            try:
                sender = self._socket.recv(_NOW, copy=False)
            except zmq.Again:
                return None

            peer = sender.bytes
            frames = _recv(self._socket) or []
            key = read_key(sender) if self._keyring else b""
            self._record_read(peer, sender, key, frames)
            if not frames:
                log.warning(
                    "closed a connection that sent a message of more than %d parts", MAX_PARTS
                )
                self.guard.cut_off(peer)
                continue
            if self._keyring is None:
                return peer, frames

            self.sender = self._keyring.find_holder(key)
            self._last_part = sender
            if self.sender is not None:
                return peer, frames

    def _record_read(self, peer: bytes, sender: zmq.Frame, key: bytes, frames: list[Frame]) -> None:
        """Add a message's bytes to the guard's account of its peer, opening one if necessary."""
        if peer not in self.guard.accounts:
            with contextlib.suppress(zmq.ZMQError):  # inproc:// has no descriptors
                self.guard.accounts[peer] = PeerAccount(int(sender.get(zmq.SRCFD)), key)
        if account := self.guard.accounts.get(peer):
            size = sum(map(len, frames))
            account.read_bytes += size + OVERHEAD_BYTES * (len(frames) + size // PART_BYTES)

    def send(self, peer: bytes, frames: Sequence[Frame]) -> bool:
        """Queue a message for a peer; False if it is disconnected or its queue is full."""
        is_sent = _send(self._socket, [peer, *frames])
        if is_sent and (account := self.guard.accounts.get(peer)):
            account.sent_bytes += sum(map(len, frames))
        return is_sent

    @property
    def sender_host(self) -> str:
        """The IP address from which the last message with a key came.

        The result is empty for the loopback interface, and if it is unknown.
        """
        try:
            address = ipaddress.ip_address(
                str(self._last_part.get("Peer-Address")) if self._last_part is not None else ""
            )
        except zmq.ZMQError, ValueError:
            return ""
        address = getattr(address, "ipv4_mapped", None) or address
        if address.is_loopback or address.is_link_local:
            return ""
        return str(address)

    def close(self) -> None:
        """Close the socket. Safe to call twice."""
        if not self._socket.closed:
            self._socket.disable_monitor()
            self._watcher.join()
            self._socket.close(linger=LINGER_MS)
        if self.gatekeeper is not None:
            self.gatekeeper.close()


class Dealer:
    """A socket that is connected to one peer."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        address: str,
        *,
        is_watched: bool = False,
        own: OwnKey | None = None,
        has_heartbeats: bool = False,
        counts_attempts: bool = False,
    ) -> None:
        place, key = split_address(address)
        server_key = derive_curve_key(key) if own is not None else b""
        self.handle = self._socket = _open_socket(context, zmq.DEALER)
        self._socket.setsockopt(zmq.IMMEDIATE, 1)
        if has_heartbeats:
            self._socket.setsockopt(zmq.HEARTBEAT_IVL, HEARTBEAT_MS)
            self._socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, HEARTBEAT_TIMEOUT_MS)
        is_ipv6 = place.startswith("tcp://") and needs_ipv6(parse_host(place))
        self._socket.setsockopt(zmq.IPV6, is_ipv6)
        self._check_at_s = (
            0.0 if place.startswith("tcp://") and not is_ipv6 and not is_local(place) else math.inf
        )
        """When to check next whether this host has only IPv6.

        It is infinite if the address needs no such check.
        """
        if own is not None:
            use_keys(self._socket, own, server_key)
        self.monitor = (
            Monitor(self._socket, zmq.EVENT_HANDSHAKE_SUCCEEDED, with_attempts=counts_attempts)
            if is_watched
            else None
        )
        """The monitor of a watched socket's connection, or None. It is closed with the socket."""
        try:
            _attach(self._socket, "connect", place)
        except InvalidConfig:
            self.close()
            raise
        self.address = address
        self._progress = ConnectionProgress()
        self._unacknowledged_s = 0.0
        """Time limit for unacknowledged data that is set on the current connection."""
        self.is_open = False
        self._counted_bytes = 0.0
        """Bytes of the current connection that have been added to `traffic_bytes`."""
        self.num_refusals = 0
        """Number of consecutive connections of a watched socket that ended during their handshake.
        """

    @property
    def endpoints(self) -> list[Endpoint]:
        """The socket, and its monitor if it has one."""
        if self.monitor is None:
            return [self]
        return [self, self.monitor]

    @property
    def can_send(self) -> bool:
        """Whether a handshake has succeeded, and the queue has room."""
        return bool(self._socket.poll(0, zmq.POLLOUT))

    def recv(self) -> list[Frame] | None:
        """The frames of the next message.

        The result is None if no message waits, or if the socket was closed while a Poller waited
        for it.
        """
        frames = None if self._socket.closed else _recv(self._socket)
        if frames is not None:
            size = sum(map(len, frames))
            self._progress.record_received(size)
            wire_bytes = estimate_traffic(size)
            self._counted_bytes += wire_bytes
            traffic_bytes[self.address] += wire_bytes
        return frames

    def send(self, frames: Sequence[Frame], *, expects_reply: bool = True) -> bool:
        """Queue a message; False if the peer is not connected, or its queue is full.

        `expects_reply`: whether `look` should take silence after it for a dead connection.
        """
        is_sent = _send(self._socket, frames)
        if is_sent:
            size = sum(map(len, frames))
            self._progress.record_sent(size, expects_reply=expects_reply)
            wire_bytes = estimate_traffic(size)
            self._counted_bytes += wire_bytes
            traffic_bytes[self.address] += wire_bytes
        return is_sent

    def _count(self, num_bytes: float) -> None:
        self._counted_bytes += num_bytes
        traffic_bytes[self.address] += num_bytes

    def read_change(self) -> Change:
        """Read the monitor's next event. An event must be waiting."""
        assert self.monitor is not None, "only a watched socket has changes"
        change = self.monitor.next()[0]
        if self.monitor.fd < 0:  # a connection has ended, or an attempt has begun
            self._count(2 * PACKET_HEADER_BYTES)
            self._counted_bytes = 0.0
        if change in ("opened", "closed"):
            self._progress = ConnectionProgress()
            self._unacknowledged_s = 0.0
            is_refusal = change == "closed" and not self.is_open
            self.num_refusals = self.num_refusals + 1 if is_refusal else 0
            self.is_open = change == "opened"
        return change

    def look(self, silence_s: float, at_s: float) -> bool:
        """Whether the watched connection has moved since the last call.

        Call it often. It decides as `ConnectionProgress.look` does, and fits the connection's time
        limits to its round trips. If an expected reply is missing for `silence_s`, a new connection
        replaces this one, because a proxy or tunnel may acknowledge data and not deliver them.
        """
        if self.monitor is None:
            return False
        if self.monitor.fd < 0:
            self._check_ip_version(at_s)
            return False

        now = traffic(self.monitor.fd)
        if now.sent_bytes and not now.unsent_bytes:  # else libzmq may hold more
            # The kernel's count replaces the estimates.
            self._count(now.total_bytes - self._counted_bytes)

        is_moving = self._progress.look(now, at_s)
        limit_s = self._progress.find_unacknowledged_s(at_s)
        if not math.isclose(limit_s, self._unacknowledged_s, rel_tol=0.1):
            limit_unacknowledged(self.monitor.fd, limit_s)
            self._unacknowledged_s = limit_s

        # Else the descriptor may be another's by now.
        if self._progress.is_silent(silence_s, at_s) and not self.monitor.wait(0.0):
            abort(self.monitor.fd)
        return is_moving

    def _check_ip_version(self, at_s: float) -> None:
        """Change to IPv6 if the network has come up with nothing else.

        That also reaches a host that has only an IPv4 address.
        """
        if at_s >= self._check_at_s:
            self._check_at_s = at_s + NETWORK_CHECK_S
            if has_only_ipv6():
                self._check_at_s = math.inf
                place = split_address(self.address)[0]
                self._socket.disconnect(place)
                self._socket.setsockopt(zmq.IPV6, 1)
                self._socket.connect(place)

    def close(self) -> None:
        """Close the socket. Safe to call twice."""
        if self.monitor is not None and not self._socket.closed:
            self._socket.disable_monitor()  # or else libzmq's thread would block at the next event
            self.monitor.close()
        self._socket.close(linger=LINGER_MS)


class Monitor:
    """The connections that a socket opens and closes."""

    def __init__(
        self, watched: zmq.Socket[bytes], opened: int, *, with_attempts: bool = False
    ) -> None:
        """`opened`: libzmq's event that counts as the beginning of a connection."""
        events = (
            opened
            | (zmq.EVENT_CONNECT_DELAYED if with_attempts else 0)
            | zmq.EVENT_CONNECTED
            | zmq.EVENT_DISCONNECTED
            | zmq.EVENT_MONITOR_STOPPED
        )
        self.handle = self._socket = watched.get_monitor_socket(
            events, f"inproc://monitor-{next(_numbers)}"
        )
        self._opened = opened
        self.fd = -1
        """File descriptor of a dealer's connection; -1 for none."""

    def wait(self, timeout_s: float | None) -> bool:
        """Whether there is an event within `timeout_s`. None waits without a limit."""
        return bool(self._socket.poll(None if timeout_s is None else int(timeout_s * 1000)))

    def next(self) -> tuple[Change, int]:
        """The next event and the connection's file descriptor."""
        event = recv_monitor_message(self._socket)
        kind = event["event"]
        value = int(event["value"])
        if kind in {zmq.EVENT_CONNECTED, zmq.EVENT_DISCONNECTED}:
            self.fd = value if kind == zmq.EVENT_CONNECTED else -1

        names: dict[int, Change] = {
            self._opened: "opened",
            zmq.EVENT_DISCONNECTED: "closed",
            zmq.EVENT_MONITOR_STOPPED: "stopped",
        }
        return names.get(kind, "other"), value

    def close(self) -> None:
        """Close the monitor's own socket."""
        self._socket.close(linger=0)


def _watch(monitor: Monitor, guard: ConnectionGuard) -> None:
    """Tell the guard about connections until the monitor is stopped."""
    with contextlib.closing(monitor):
        while True:
            if monitor.wait(guard.pause_s if guard.num_connections else None):
                what, fd = monitor.next()
                if what == "stopped":
                    return
                # A listening socket has no other events.
                (guard.add_connection if what == "opened" else guard.drop_connection)(fd)
            guard.check()


class Waker:
    """Wakes a poll loop from other threads."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.settimeout(0)  # non-blocking
        self._writer.settimeout(0)
        self.handle = self._reader.fileno()

    def wake(self) -> None:
        """Make the loop's poll return. Any thread may call it, also after `close`."""
        # The buffer is full of earlier wake-ups, or the socket is closed.
        with contextlib.suppress(OSError):
            self._writer.send(b"\0")

    def clear(self) -> None:
        """Read all pending wake-ups."""
        try:
            while len(self._reader.recv(4096)) == 4096:
                continue
        except BlockingIOError:
            return

    def close(self) -> None:
        """Close both sockets. Safe to call twice."""
        self._reader.close()
        self._writer.close()


class Descriptor:
    """A file descriptor, such as a pipe from the parent process."""

    def __init__(self, fileno: int) -> None:
        self.handle: object = fileno


class Poller:
    """Waits until at least one of its endpoints is readable."""

    def __init__(self, endpoints: Sequence[Endpoint]) -> None:
        self._items: list[tuple[Any, int]] = []
        """The handles, in the form that `zmq_poll` takes."""
        self._by_handle: dict[object, Endpoint] = {}
        self._used: dict[Any, int] = {}
        """The handles that may be readable although the event loop will not tell, as `_items`."""
        self._loop: AbstractEventLoop | None = None
        for endpoint in endpoints:
            self.add(endpoint)

    @contextlib.contextmanager
    def watch(self, loop: AbstractEventLoop, on_ready: Callable[[], None]) -> Iterator[None]:
        """During the block, let an event loop call `on_ready` when an endpoint may be readable.

        ZeroMQ's descriptors are edge-triggered, and any use of a socket can consume the edge. So
        after using one, call `note_use`, and `check_used` until it returns nothing, before the loop
        sleeps.
        """
        self._loop = loop
        self._on_ready = on_ready
        for handle in self._by_handle:
            loop.add_reader(_get_descriptor(handle), self._on_edge, handle)
        try:
            yield
        finally:
            self._loop = None
            for handle in self._by_handle:
                loop.remove_reader(_get_descriptor(handle))

    def _on_edge(self, handle: object) -> None:
        self._used[handle] = zmq.POLLIN
        self._on_ready()

    def note_use(self, endpoint: Endpoint) -> None:
        """Let the next `check_used` look at this endpoint."""
        self._used[endpoint.handle] = zmq.POLLIN

    def check_used(self) -> list[Endpoint]:
        """The readable ones of the endpoints that were used, or that the event loop has reported.

        They are checked again until they are not readable. Each check takes system calls, and a
        request needs only one of a node's sockets.
        """
        if not self._used:
            return []
        self._used = dict(zmq.zmq_poll(list(self._used.items()), 0))
        return list(map(self._by_handle.__getitem__, self._used))

    def add(self, endpoint: Endpoint) -> None:
        """Start waiting for this endpoint."""
        self.note_use(endpoint)
        self._items.append((endpoint.handle, zmq.POLLIN))
        self._by_handle[endpoint.handle] = endpoint
        if self._loop is not None:
            self._loop.add_reader(_get_descriptor(endpoint.handle), self._on_edge, endpoint.handle)

    def remove(self, endpoint: Endpoint) -> None:
        """Stop waiting for this endpoint."""
        self._items.remove((endpoint.handle, zmq.POLLIN))
        del self._by_handle[endpoint.handle]
        self._used.pop(endpoint.handle, None)
        if self._loop is not None:
            self._loop.remove_reader(_get_descriptor(endpoint.handle))

    def wait(self, timeout_s: float | None) -> list[Endpoint]:
        """Readable endpoints; empty after `timeout_s`, rounded up to a millisecond.

        None waits without a limit.
        """
        timeout_ms = -1 if timeout_s is None else max(0, math.ceil(timeout_s * 1000))
        flags_by_handle = dict(zmq.zmq_poll(self._items, timeout_ms))
        return list(map(self._by_handle.__getitem__, flags_by_handle))


def _get_descriptor(handle: Any) -> int:
    return handle if isinstance(handle, int) else int(handle.fileno())


def _open_socket(context: zmq.Context[zmq.Socket[bytes]], kind: int) -> zmq.Socket[bytes]:
    try:
        sock = context.socket(kind)
    except zmq.ZMQError as exc:
        raise InvalidConfig(
            f"cannot open another socket: {exc}; allow more open files with `ulimit -n`"
        ) from exc

    sock.setsockopt(zmq.SNDHWM, HIGH_WATER_MESSAGES)
    sock.setsockopt(zmq.RCVHWM, HIGH_WATER_MESSAGES)
    sock.setsockopt(zmq.MAXMSGSIZE, PART_BYTES + CURVE_BYTES)
    sock.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_MS)
    sock.setsockopt(zmq.LINGER, LINGER_MS)
    sock.setsockopt(zmq.RECONNECT_IVL, RECONNECT_MS)
    sock.setsockopt(zmq.RECONNECT_IVL_MAX, RECONNECT_MAX_MS)
    sock.setsockopt(zmq.CONNECT_TIMEOUT, CONNECT_TIMEOUT_MS)
    sock.setsockopt(zmq.TCP_MAXRT, UNACKNOWLEDGED_MS)
    sock.setsockopt(zmq.TCP_KEEPALIVE, 1)
    sock.setsockopt(zmq.TCP_KEEPALIVE_IDLE, KEEPALIVE_S)
    sock.copy_threshold = COPY_BELOW_BYTES
    return sock


@contextlib.contextmanager
def _reserve(address: str) -> Iterator[None]:
    """Lock an ipc:// address while the block binds it.

    libzmq would remove any file with that name.

    A socket file without a listening process is replaced. Raises InvalidConfig if another process
    listens there, or for another file.
    """
    path = Path(address.removeprefix("ipc://"))
    # Addresses with * or @ have no file of that name.
    if not address.startswith("ipc://") or address[6:7] in {"", "*", "@"}:
        yield
        return
    if not path.parent.is_dir():
        raise InvalidConfig(f"cannot listen on {address}: the folder {path.parent} does not exist")

    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(hold_lock(path.with_name(f".{path.name}.lock")))
            if path.exists() and not path.is_socket():
                raise InvalidConfig(
                    f"cannot listen on {address}: the file exists and is no socket; give another"
                    " path"
                )
            if path.exists() and _has_listener(path):
                raise InvalidConfig(
                    f"cannot listen on {address}: another process listens there; stop it, or give"
                    " another address"
                )
        except OSError as exc:
            raise InvalidConfig(f"cannot listen on {address}: {exc.strerror}") from exc
        yield


def _has_listener(path: Path) -> bool:
    """Whether a process listens on this Unix socket."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(0)  # non-blocking
        return probe.connect_ex(str(path)) != errno.ECONNREFUSED


def _attach(sock: zmq.Socket[bytes], verb: str, address: str) -> None:
    try:
        check_port(address)
        getattr(sock, verb)(address)
    except (zmq.ZMQError, InvalidConfig) as exc:
        if isinstance(exc, zmq.ZMQError) and exc.errno == errno.EADDRINUSE:
            hint = (
                "choose another port with --listen (`listen` in a configuration file); port * is a"
                " free one"
            )
        else:
            hint = "expected an address like tcp://127.0.0.1:5555"
        raise InvalidConfig(f"cannot {verb} {address!r}: {exc}; {hint}") from exc


def _recv(sock: zmq.Socket[bytes]) -> list[Frame] | None:
    """Receive the frames of the next message.

    Returns an empty list if it has too many parts, and None if no message waits.
    """
    frames: list[Frame] = []
    divided: list[Frame] = []  # the parts so far of a large frame
    try:
        while True:
            part = sock.recv(_NOW, copy=False)
            if len(frames) + len(divided) == MAX_PARTS:
                _discard_rest(sock, part)
                return []

            frame: Frame = part.buffer
            if divided or len(frame) == PART_BYTES:
                divided.append(frame)
                if len(frame) == PART_BYTES and part.more:
                    continue
                frame = b"".join(divided)
                divided = []
            frames.append(frame)
            if not part.more:
                return frames
    except zmq.Again:  # only before the first part, because all parts of a message arrive together
        return None


def _discard_rest(sock: zmq.Socket[bytes], part: zmq.Frame) -> None:
    """Read and drop the parts of a message that follow `part`."""
    while part.more:
        part = sock.recv(_NOW, copy=False)


def _send(sock: zmq.Socket[bytes], frames: Sequence[Frame]) -> bool:
    """Queue a message; False if the peer is not connected or its queue is full."""
    if max(map(len, frames)) >= PART_BYTES:
        frames = [part for frame in frames for part in _divide(frame)]
    try:
        for frame in frames[:-1]:
            _send_part(sock, frame, _NOW_AND_MORE, copy=len(frame) < COPY_BELOW_BYTES)
        _send_part(sock, frames[-1], _NOW, copy=len(frames[-1]) < COPY_BELOW_BYTES)
    except zmq.Again:
        return False
    except zmq.ZMQError as exc:
        if exc.errno == zmq.EHOSTUNREACH:
            return False
        raise
    return True


def _divide(frame: Frame) -> list[Frame]:
    """Parts of PART_BYTES and a shorter last one.

    A frame shorter than that is its own single part.
    """
    view = memoryview(frame)
    return [view[start : start + PART_BYTES] for start in range(0, len(view) + 1, PART_BYTES)]
