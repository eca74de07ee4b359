"""The table of peers: the nodes to which this one may send work.

A device's peers are its edges. One of them is its home edge, the node above. It keeps the others ready (edge_choice.py), or uses them as
further routes (runtime/routes.py).
An edge's only peer is the cloud. The cloud has none.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from drlctl.runtime.messages import Ack, Decision, Failure, Offer, Pong, Result, Work, extract_client, extract_request_id, make_local_id
from drlctl.runtime.protocol.events import Send
from drlctl.runtime.protocol.peers.breaker import Breakers
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.task import Task
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload

MAX_ABANDONED = 4096
"""Most abandoned request ids that are remembered: four times the largest `max_in_flight`."""


@dataclass(slots=True, eq=False)
class Peer:
    """What a node knows about one peer."""

    connection: Connection
    """Whether it is reachable, the speed of its link, and its latest reports: backlog, pace and versions of models."""
    held: dict[int, Task] = field(default_factory=dict)
    """The requests that it has now, by local id. A message about another id belongs to a request that has ended."""
    abandoned: dict[int, int] = field(default_factory=dict)
    """Local id -> how often this node has stopped waiting for a request with it.

    Clients may use an id again. So a request carries this count as its `attempt`, and a late answer with an older count is ignored.
    """
    breakers: Breakers = field(default_factory=Breakers)
    """The circuit breakers, with which a device avoids a failing tier on this route for a while."""

    is_trusted: bool = True
    """Whether a device may connect to this edge. The following fields are also those of a device's edges."""
    is_open: bool = False
    """Whether there is a connection. With keys, both sides have then proved theirs."""
    offer: Offer | None = None
    """The edge's latest offer."""
    offered_at_s: float = 0.0
    answers: bool = False
    """Whether the edge answers the queries for its offer."""
    is_leaving: bool = False
    """Whether the edge has said that it is stopping."""
    num_unanswered: int = 0
    """Number of periodic queries for its offer since the last sign of the edge."""
    round_trip_s: float = 0.0
    """Round trip of the last answered query."""
    has_namesake: bool = False
    """Whether the edge of another route has reported the same name."""
    num_sent: int = 0
    """Number of requests sent to this peer."""

    @property
    def name(self) -> bytes:
        """Its address, which identifies it in `Peers.by_name` and `Task.route`. The name for people is `label`."""
        return self.connection.name

    @property
    def label(self) -> str:
        """The name of the peer's route: the name in its offer, or its address if that name is unknown or ambiguous."""
        if self.offer is not None and not self.has_namesake:
            return self.offer.name
        return self.name.decode()

    @property
    def successor(self) -> bytes:
        """Address of the edge to which its service has moved; empty for none."""
        if self.offer is None:
            return b""
        return (self.offer.moved_to or "").encode()

    def send(self, task: Task, decision: Decision, stage: int, payload: Payload, at_s: float) -> Send:
        """Send the peer the rest of a request, from `stage` on."""
        work = Work(
            request_id=extract_request_id(task.request_id),
            client=extract_client(task.request_id),
            decision=decision,
            stage=stage,
            budget_s=self.connection.compute_budget_s(payload, task.expires_at_s, at_s),
            tenant=task.tenant,
            fresh=task.fresh,
            wants_objects=task.wants_objects,
            version=task.hosted.version,
            attempt=self.abandoned.get(task.request_id, 0),
        )
        send = self.connection.send_payload(task.request_id, work, payload, at_s)
        self.held[task.request_id] = task
        self.num_sent += 1
        task.state = "above"
        task.handed_at_s = at_s
        task.sent_bytes = send.num_bytes
        task.payload = NO_PAYLOAD
        return send

    def match_answer(self, answer: Result | Failure) -> Task | None:
        """The request to which an answer belongs; None if that has ended."""
        request_id = make_local_id(answer.client, answer.request_id)
        if answer.attempt == self.abandoned.get(request_id, 0):
            return self.release(request_id)
        return None

    def abandon(self, request_id: int) -> None:
        """Stop waiting for an answer that may still come."""
        if self.release(request_id) is not None:
            self.abandoned[request_id] = self.abandoned.pop(request_id, 0) + 1
            if len(self.abandoned) > MAX_ABANDONED:
                del self.abandoned[next(iter(self.abandoned))]

    def release(self, request_id: int) -> Task | None:
        """Stop waiting for a request's answer. Returns the request; None if the peer does not have it."""
        return self.held.pop(request_id, None)

    def on_ack(self, ack: Ack, at_s: float) -> None:
        """The peer has acknowledged a payload."""
        self.connection.on_ack(make_local_id(ack.client, ack.request_id), at_s, ack.queue)

    def on_pong(self, pong: Pong, at_s: float) -> bool:
        """A report arrived. True if it answers a probe."""
        self.breakers.note_reports(pong.nodes, at_s)
        return self.connection.on_pong(pong, at_s)


class Peers:
    """The peers of one node."""

    def __init__(self, up: Connection | None = None) -> None:
        self.above = Peer(up) if up is not None else None
        """The peer that gets the stages of the next tier; None on the topmost node."""
        self.up = up
        """The connection to `above`."""
        self.further: list[Peer] = []
        """The other edges to which a device sends requests."""
        self.active = self.routes
        """The peers that get heartbeats: all routes, and former edges that still have requests."""
        self.by_name = {peer.name: peer for peer in self.active}
        """Address -> peer, for all known peers. On a device, edge_choice.py adds the edges that are not in use."""

    @property
    def routes(self) -> list[Peer]:
        """The peers that may get the stages of the next tier, the node above first."""
        if self.above is None:
            return []
        return [self.above, *self.further]

    def find_peer(self, task: Task) -> Peer | None:
        """The peer that gets a task's stages of the next tier; None if there is none. If its route is given up, it is the node above."""
        for peer in self.further:
            if peer.name == task.route:
                return peer
        return self.above

    def find_connection(self, task: Task) -> Connection | None:
        """The connection to the peer that gets a task's stages of the next tier; None if there is no such peer."""
        peer = self.find_peer(task)
        if peer is None:
            return None
        return peer.connection

    def use(self, peer: Peer) -> None:
        """Make this peer the node above."""
        if peer in self.further:
            self.further.remove(peer)
        else:
            self._activate(peer)
        self.above = peer
        self.up = peer.connection

    def add_route(self, peer: Peer) -> None:
        """Use this edge beside the node above."""
        self._activate(peer)
        self.further.append(peer)

    def _activate(self, peer: Peer) -> None:
        """Make a peer active, and discard the link estimates and failures from any earlier use."""
        rest_s = self.up.heartbeat.rest_s if self.up is not None else 0.0
        peer.connection = peer.connection.clone_for(peer.name)
        peer.connection.heartbeat.rest_s = rest_s
        peer.breakers = Breakers()
        if peer not in self.active:
            self.active.append(peer)
