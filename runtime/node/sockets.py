"""The sockets of a node's process.

They turn arriving messages into events, and perform Send and Connect.

Clients and downstream nodes connect to one listening ZeroMQ socket, the router. Their messages have
the source "down". The node has a dealer socket for each upstream peer ("up") and each controller. A
dealer's monitor tells when its connection opens or closes. A device that shares has a second
router for its neighbours (lending_port.py), and a dealer for each of them.
"""

from __future__ import annotations

import logging
import time
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.runtime.core.events import (
    Connect,
    ConnectionChanged,
    Event,
    NotUnderstood,
    Received,
    Rejected,
    Send,
    Source,
)
from drlctl.runtime.core.permissions import Permissions
from drlctl.runtime.errors import InvalidConfig, MalformedMessage, OtherVersion
from drlctl.runtime.host.clock import UNKNOWN_CLOCK, identify_clock
from drlctl.runtime.keys.keyring import Holder
from drlctl.runtime.messages import (
    DeviceReport,
    NodeReport,
    OfferQuery,
    Ping,
    Refused,
    Submit,
    Work,
)
from drlctl.runtime.node.lending_port import LendingPort, Sharing
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.compatibility import NOTICE
from drlctl.runtime.transport.frames import seal, to_frames, unseal
from drlctl.runtime.transport.sockets import Context, Dealer, Endpoint, Poller, traffic_bytes

log = logging.getLogger(__name__)

DRAIN_MESSAGES = 64
"""Most messages that are read from a closed connection before its end is reported."""
REPLACE_AFTER_S = 10.0
"""A connection is replaced when its peer has been lost for this long."""
CONTROLLER_LOOK_S = 1.5
"""Shortest time between two checks of the connection to the controller, for which no request waits.
"""
ANSWERED_AT_ONCE = frozenset((Ping, OfferQuery, DeviceReport, NodeReport))
"""The messages whose missing reply shows that a connection is dead.

Others may get none, like a training job's heartbeats and cancelled Work, or get it much later.
"""


class _Outgoing(NamedTuple):
    source: Source
    address: bytes
    dealer: Dealer


class NodeSockets:
    """The socket on which a node listens, and one for each peer and controller.

    Call `close` at the end.
    """

    def __init__(
        self, context: Context, listen: str, permissions: Permissions, silence_s: float
    ) -> None:
        """`silence_s`: the silence after which a peer counts as lost."""
        self.silence_s = silence_s
        self.router = context.open_router(listen)
        self.poller = Poller([self.router])
        self._context = context
        self._permissions = permissions
        self._dealers: dict[tuple[Source, bytes], Dealer] = {}
        self._by_endpoint: dict[Endpoint, _Outgoing] = {}
        """The outgoing connections by their endpoints: each dealer socket, and its monitor."""
        self._addresses: set[str] = set()
        self._controller_look_at_s = 0.0
        self._neighbours: frozenset[bytes] = frozenset()
        self.lending: LendingPort | None = None
        """The socket for a device's neighbours; None unless the device shares."""
        self._formerly_lent_bytes = 0.0

    def count_traffic(self, exempt: str) -> int:
        """The bytes exchanged so far with neighbours, and with all addresses except `exempt`."""
        lent_bytes = self._formerly_lent_bytes + (self.lending.num_bytes if self.lending else 0.0)
        return round(lent_bytes + sum(map(traffic_bytes.__getitem__, self._addresses - {exempt})))

    def share(self, sharing: Sharing | None) -> LendingPort | None:
        """Admit these neighbours from now on, or with None stop listening for any.

        Returns the port that has thereby been given up, for the caller to close. Raises
        InvalidConfig.
        """
        port = self.lending
        if sharing is None and port is not None:
            self.poller.remove(port.router)
            self._formerly_lent_bytes += port.num_bytes
            self.lending = None
            return port

        if sharing is not None and port is None:
            self.lending = LendingPort(sharing)
            self.poller.add(self.lending.router)
        elif sharing is not None and port is not None:
            port.admit(sharing.neighbours)
        return None

    def add(self, source: Source, address: bytes, instead: str = "") -> None:
        """Connect to a peer or a controller.

        Events have its `address`, even if another is used `instead`. Raises InvalidConfig.
        """
        dealer = self._dealers[source, address] = self._context.open_dealer(
            instead or address.decode(), is_watched=True, counts_attempts=True
        )
        self._addresses.add(dealer.address)
        for endpoint in dealer.endpoints:
            self._by_endpoint[endpoint] = _Outgoing(source, address, dealer)
            self.poller.add(endpoint)

    def redirect(self, source: Source, address: bytes, instead: str) -> list[ConnectionChanged]:
        """Move a connection to the address `instead`, or close it if that is "".

        Returns the event that the old connection has closed.
        """
        dealer = self._dealers.get((source, address))
        if instead == (dealer.address if dealer is not None else ""):
            return []
        if dealer is not None:
            self._remove(source, address)

        try:
            if instead:
                self.add(source, address, instead)
        except InvalidConfig as exc:
            log.warning("cannot connect to another address: %s", exc)

        return [
            ConnectionChanged(
                source=source, peer=address, change="closed", at_s=time.perf_counter()
            )
        ]

    def _remove(self, source: Source, address: bytes) -> None:
        dealer = self._dealers.pop((source, address))
        for endpoint in dealer.endpoints:
            del self._by_endpoint[endpoint]
            self.poller.remove(endpoint)
        dealer.close()

    def connect(self, connect: Connect) -> None:
        """Connect to exactly these edges or neighbours, and close the connections to others.

        One without a valid address never answers.
        """
        known = {address for source, address in self._dealers if source == "up"}
        if connect.are_neighbours:
            known &= self._neighbours
            self._neighbours = connect.addresses
        else:
            known -= self._neighbours
        for address in known - connect.addresses:
            self._remove("up", address)
        for address in connect.addresses - known:
            try:
                self.add("up", address)
            except InvalidConfig as exc:
                log.warning("cannot connect to an edge or a neighbour: %s", exc)

    def close(self) -> None:
        """Close all sockets."""
        for source, address in list(self._dealers):
            self._remove(source, address)
        self.router.close()
        if self.lending is not None:
            self.lending.close()

    def send(self, send: Send) -> bool:
        """Send a message. Returns whether a socket has accepted it."""
        try:
            frames = seal(send.message, send.payload)
        # A programming error must not end the node.
        except (OverflowError, TypeError, ValueError) as exc:
            log.error("cannot encode %s: %s", type(send.message).__name__, exc)
            return False
        if send.target == "down":
            if self.lending is not None and self.lending.has_peer(send.peer):
                self.poller.note_use(self.lending.router)
                return self.lending.send(send.peer, frames)
            self.poller.note_use(self.router)
            return self.router.send(send.peer, frames)

        dealer = self._dealers.get((send.target, send.peer))
        if dealer is None:
            return False
        self.poller.note_use(dealer)
        return dealer.send(frames, expects_reply=type(send.message) in ANSWERED_AT_ONCE)

    def read(self, endpoint: Endpoint) -> list[Event]:
        """Turn an endpoint's next message or connection change into events.

        The endpoint is one that the poller has returned.
        """
        if endpoint is self.router:
            received = self.router.recv()
            return [] if received is None else [self._make_event("down", *received)]
        if self.lending is not None and endpoint is self.lending.router:
            event = self.lending.read()
            return [] if event is None else [event]
        if endpoint not in self._by_endpoint:  # an earlier event has closed it
            return []

        source, address, dealer = self._by_endpoint[endpoint]
        if endpoint is dealer:
            frames = dealer.recv()
            return [] if frames is None else [self._make_event(source, address, frames)]

        change = dealer.read_change()
        self.poller.note_use(dealer)
        found: list[Event] = []
        if change == "closed":  # responses may have arrived before the end
            found += [
                self._make_event(source, address, frames)
                for frames in islice(iter(dealer.recv, None), DRAIN_MESSAGES)
            ]
        if change in ("opened", "closed"):
            found.append(
                ConnectionChanged(
                    source=source, peer=address, change=change, at_s=time.perf_counter()
                )
            )
        return found

    def report_moving(self, at_s: float) -> list[ConnectionChanged]:
        """An event for each connection on which an incomplete message makes progress.

        It also replaces connections that stay silent.
        """
        with_controller = at_s >= self._controller_look_at_s
        if with_controller:
            self._controller_look_at_s = at_s + CONTROLLER_LOOK_S
        return [
            ConnectionChanged(source=source, peer=address, change="moving", at_s=at_s)
            for (source, address), dealer in self._dealers.items()
            if (source == "up" or with_controller) and self._look(dealer, at_s)
        ]

    def _look(self, dealer: Dealer, at_s: float) -> bool:
        for endpoint in dealer.endpoints:
            self.poller.note_use(endpoint)
        return dealer.look(self.silence_s + REPLACE_AFTER_S, at_s)

    def _make_event(
        self, source: Source, peer: bytes, frames: list[Frame]
    ) -> Received | Rejected | NotUnderstood:
        at_s = time.perf_counter()
        try:
            message, payload = unseal(frames)
        except OtherVersion as exc:
            if source != "down":
                return NotUnderstood(source=source, sender=peer.decode(), error=exc, at_s=at_s)
            # Tell the sender that this node has another version of the protocol.
            self.router.send(peer, [NOTICE])
            return NotUnderstood(
                source=source,
                sender=self.router.sender.name if self.router.sender else "",
                error=exc,
                at_s=at_s,
            )
        except MalformedMessage as exc:
            log.debug("malformed message from %s: %s", source, exc)
            return Rejected(at_s=at_s)

        sender = self.router.sender if source == "down" else None
        refusal = self._permissions.find_refusal(source, message, sender)
        if not refusal:
            lag_s = None
            if isinstance(message, Work):
                message = _drop_false_member(message, sender)
            elif isinstance(message, Submit):
                message, lag_s = _add_socket_time(message, at_s)
            return Received(
                source=source,
                message=message,
                payload=payload,
                num_bytes=sum(map(len, frames)),
                at_s=at_s,
                peer=peer,
                member=sender.name if sender else "",
                lag_s=lag_s,
                may_wait=isinstance(message, Submit | Work),
            )

        request_id = getattr(message, "request_id", None)
        if source == "down" and request_id is not None:
            self.router.send(peer, to_frames(Refused(request_id=request_id, message=refusal)))
        return Rejected(at_s=at_s)


def _drop_false_member(work: Work, sender: Holder | None) -> Work:
    """Only an edge may name a member. A device must not claim the shares of many."""
    if work.member and sender and "edge" not in sender.roles:
        return replace(work, member="")
    return work


def _add_socket_time(submit: Submit, at_s: float) -> tuple[Submit, float | None]:
    """The request with its wait until now, and the part of that wait since its client sent it.

    That part is None unless the client has this process's clock.
    """
    if submit.clock == UNKNOWN_CLOCK or submit.clock != identify_clock():
        return submit, None
    lag_s = max(0.0, at_s - submit.sent_at_s)
    return replace(submit, waited_s=submit.waited_s + lag_s), lag_s
