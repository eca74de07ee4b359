"""The table of peers: the nodes to which this one may send work.

A device's peers are its edges. One of them is its home edge, the upstream node. It keeps the others
ready (edge_choice.py), or uses them as further routes (runtime/core/routes.py). An edge's only peer
is the cloud. The cloud has none.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import msgspec

from drlctl.runtime.core.events import Send
from drlctl.runtime.core.node_spec import CLOUD, EDGE
from drlctl.runtime.core.peers import congestion, contention, heartbeat, link_estimate
from drlctl.runtime.core.peers.breaker import Breakers
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.request import Attempt, Request
from drlctl.runtime.messages import (
    Cancel,
    Failure,
    Offer,
    Pong,
    Receipt,
    Result,
    Work,
    extract_client,
    extract_request_id,
    make_local_id,
)
from drlctl.runtime.messages.common import LARGEST
from drlctl.runtime.transport.codecs.payload import Payload

# This value is a judgement, and does not come from a measurement.
MAX_ABANDONED = 4096
"""The most abandoned request ids that are remembered: four times the largest `max_in_flight`.

With far fewer, an id could be forgotten while its late reply is still on the way, and that reply
could be taken for the response to a new request with the same id.
"""


class RouteLoad(msgspec.Struct):
    """The expected backlogs of a route's servers, and this node's own unfinished work on them."""

    edge_s: float = 0.0
    cloud_s: float = 0.0
    own_edge_s: float = 0.0
    own_cloud_s: float = 0.0
    num_on_edge: int = 0
    num_in_cloud: int = 0
    wan_bytes: int = 0
    downlink_s: float = 0.0
    """The time until their responses have crossed the downlink."""


@dataclass(slots=True, eq=False)
class Peer:
    """What a node knows about one peer."""

    connection: Connection
    """Whether it is reachable, the speed of its link, and its latest reports.

    The reports have its backlog, its measured slowdown and its versions of models.
    """
    attempts: dict[int, Attempt] = field(default_factory=dict)
    """The unfinished attempts that it has, or will get after this node's own stages, by local id.

    Each holds a share of its credits.
    """
    abandoned: dict[int, int] = field(default_factory=dict)
    """Local id -> how often this node has stopped waiting for a request with it.

    Clients may use an id again. So a request carries this count as its `attempt`, and a late reply
    with an older count is ignored.
    """
    breakers: Breakers = field(default_factory=Breakers)
    """The circuit breakers, with which a device avoids a failing tier on this route for a while."""
    num_losses: int = 0
    """Rises whenever it is found unreachable. It may have lost messages or its state then."""

    is_trusted: bool = True
    """Whether a device may connect to this edge.

    The following fields are also those of a device's edges.
    """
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
    num_sent: int = 0
    """Number of requests sent to this peer."""
    name: bytes = field(init=False)
    """Its address, which identifies it in `Peers.by_name` and `Attempt.route`."""
    label: str = field(init=False)
    """The name of the peer's route.

    It is the name in its offer, or its address if that name is unknown or ambiguous.
    """

    def __post_init__(self) -> None:
        self.name = self.connection.name
        self.label = self.name.decode()

    @property
    def successor(self) -> bytes:
        """Address of the edge to which its service has moved; empty for none."""
        if self.offer is None:
            return b""
        return (self.offer.moved_to or "").encode()

    def expect_load(self, request: Request, at_s: float) -> RouteLoad:
        """The load that a request would find on this route.

        A server's backlog is its last report, plus the attempts that the report cannot contain,
        minus the work done since. Late work and the attempts that the request overtakes do not
        count.
        """
        up = self.connection
        load = RouteLoad()
        edge_at_s = up.reported_at_s
        edge_free_at_s = 0.0
        edge = up.servers.get("edge")
        if edge is not None:
            edge_free_at_s = contention.expect_free_at_s(
                edge.backlog_s, edge_at_s, up.others_load, at_s
            )

        cloud_at_s = 0.0
        cloud_free_at_s = 0.0
        cloud = up.servers.get("cloud")
        if cloud is not None:
            cloud_at_s = up.date_report(cloud)
            # Only the peer itself reports the load of its other users.
            others_load = up.others_load if up.leads_to_cloud else 0.0
            cloud_free_at_s = contention.expect_free_at_s(
                cloud.backlog_s, cloud_at_s, others_load, at_s
            )

        patient_edge_s = 0.0
        patient_cloud_s = 0.0
        downlink_free_at_s = up.estimate.answered_at_s
        for attempt in self.attempts.values():
            if attempt.request.is_late:
                continue
            estimate = attempt.estimate
            if request.overtakes(attempt.request):
                patient_edge_s = max(patient_edge_s, estimate.edge_load_s)
                patient_cloud_s = max(patient_cloud_s, estimate.cloud_load_s)
                edge_free_at_s -= _get_reported_s(attempt, estimate.edge_load_s, edge_at_s)
                cloud_free_at_s -= _get_reported_s(attempt, estimate.cloud_load_s, cloud_at_s)
                continue

            downlink_free_at_s = (
                max(downlink_free_at_s, estimate.arrives_at_s) + estimate.response_s
            )
            if attempt.plan.has_stages[EDGE]:
                load.num_on_edge += 1
                load.own_edge_s += estimate.edge_load_s
                edge_free_at_s = _add_unreported(
                    edge_free_at_s, attempt, estimate.edge_load_s, edge_at_s, at_s
                )
            if attempt.plan.has_stages[CLOUD]:
                load.num_in_cloud += 1
                load.own_cloud_s += estimate.cloud_load_s
                load.wan_bytes += estimate.wan_bytes
                cloud_free_at_s = _add_unreported(
                    cloud_free_at_s, attempt, estimate.cloud_load_s, cloud_at_s, at_s
                )

        # A patient job may be running. The request waits for it for at most half of its time, so on
        # average for a quarter.
        load.edge_s = max(min(patient_edge_s, request.deadline_s / 4), edge_free_at_s - at_s)
        load.cloud_s = max(min(patient_cloud_s, request.deadline_s / 4), cloud_free_at_s - at_s)
        load.downlink_s = max(0.0, downlink_free_at_s - at_s)
        return load

    def send(
        self, attempt: Attempt, stage: int, payload: Payload, round_trip_s: float, at_s: float
    ) -> Send:
        """Send the peer the rest of an attempt, from `stage` on.

        `round_trip_s` is its least time on the link, there and back.
        """
        request = attempt.request
        left_s = request.due_at_s - at_s - round_trip_s
        estimate = attempt.estimate
        slack_s = left_s - estimate.upstream_s
        # The deadline on the peer's clock, which is infinite until a receipt has shown that clock.
        due_at_s = link_estimate.convert_deadline_s(
            self.connection.estimate, request.due_at_s, estimate.response_s, slack_s
        )
        work = Work(
            request_id=extract_request_id(request.request_id),
            client=extract_client(request.request_id),
            decision=attempt.plan.decision,
            stage=stage,
            budget_s=max(0.0, left_s),
            due_at_s=due_at_s if abs(due_at_s) < LARGEST else None,
            grace_s=request.expires_at_s - request.due_at_s,
            deadline_s=request.deadline_s,
            is_late=request.is_late,
            keeps_place=request.keeps_place,
            member=request.member,
            tenant=request.tenant,
            fresh=request.fresh,
            wants_objects=request.wants_objects,
            wants_map=request.wants_map,
            omitted=request.omitted,
            version=request.hosted.version,
            attempt=self.abandoned.get(request.request_id, 0),
        )

        reply_at_s = math.inf if request.is_late else estimate.expected_at_s
        send = self.connection.send_payload(request.request_id, work, payload, at_s, reply_at_s)
        self.attempts[request.request_id] = attempt
        if not request.is_late:
            budget_s = request.deadline_s - estimate.local_s - estimate.upstream_s
            self.connection.watch_congestion(request.request_id, budget_s, len(self.attempts))

        self.num_sent += 1
        attempt.state = "upstream"
        attempt.sent_at_s = at_s
        attempt.sent_to = self.label
        attempt.is_on_neighbour = self.connection.leads_to_neighbour
        attempt.sent_bytes += send.num_bytes
        return send

    def match_reply(self, reply: Result | Failure, num_bytes: int, at_s: float) -> Attempt | None:
        """Take in a reply's receipt, and return its attempt's credit.

        Returns the attempt; None if that has ended.
        """
        if reply.receipt is not None:
            empty_at_s = self._on_receipt(reply.receipt, num_bytes, at_s)
            link_estimate.on_response(self.connection.estimate, num_bytes, empty_at_s, at_s)
            self.connection.plan_recheck(at_s)

        request_id = make_local_id(reply.client, reply.request_id)
        attempt = self.attempts.get(request_id)
        if attempt is None or attempt.state != "upstream":
            return None
        if reply.attempt != self.abandoned.get(request_id, 0):  # it answers an abandoned attempt
            return None

        # A server that has had no ping yet sends no receipts.
        if attempt.acknowledged_at_s == math.inf:
            self.connection.forget(request_id)

        attempt.answered_at_s = at_s
        self._note_end(attempt, at_s, has_response=isinstance(reply, Result))
        return self.attempts.pop(request_id)

    def _note_end(self, attempt: Attempt, at_s: float, *, has_response: bool) -> None:
        """Measure the error of an attempt's estimate.

        Without a response, that is only a lower bound. An outage does not count, or the requests
        that have waited through it would seem too risky.
        """
        if attempt.request.is_late or not self.connection.is_reachable:
            return
        late_s = at_s - attempt.estimate.expected_at_s
        state = self.connection.estimate.congestion
        if has_response or late_s > max(0.0, state.error_s):
            congestion.add_error(state, min(late_s, attempt.request.deadline_s))

    def abandon(self, attempt: Attempt, at_s: float) -> Send:
        """Stop waiting for a reply that may still come, and tell the peer."""
        request_id = attempt.request.request_id
        self._note_end(attempt, at_s, has_response=False)
        link_estimate.on_abandon(self.connection.estimate, attempt.estimate.response_s, at_s)

        self.abandoned[request_id] = self.abandoned.pop(request_id, 0) + 1  # moves it to the end
        if len(self.abandoned) > MAX_ABANDONED:
            oldest_id = next(iter(self.abandoned))
            del self.abandoned[oldest_id]

        # Only a Pong will now acknowledge the Work, and correct the backlog.
        heartbeat.hurry(self.connection.heartbeat, at_s)
        return self.connection.send_control(
            Cancel(request_id=extract_request_id(request_id), client=extract_client(request_id))
        )

    def on_pong(self, pong: Pong, at_s: float, echo_bytes: int = 0) -> bool:
        """Take in the peer's report. Returns whether the Pong answers a probe.

        `echo_bytes` is the size of a Pong that has brought the probe back.
        """
        self.breakers.note_reports(pong.nodes, at_s)
        pong_at_s = at_s
        if pong.receipt is not None:
            empty_at_s = self._on_receipt(pong.receipt, echo_bytes, at_s)
            if echo_bytes:
                link_estimate.on_echo(self.connection.estimate, echo_bytes, empty_at_s, at_s)
                pong_at_s = empty_at_s

        answers_probe = self.connection.on_pong(pong, pong_at_s)
        self.connection.plan_recheck(at_s)
        return answers_probe

    def _on_receipt(self, receipt: Receipt, num_bytes: int, at_s: float) -> float:
        """Mark the attempts that a receipt acknowledges.

        Returns when its message of `num_bytes` would have arrived if it were empty.
        """
        empty_at_s = self.connection.on_receipt(receipt, num_bytes, at_s)
        for request_id, age_s in receipt.arrivals:
            if request_id in self.attempts:
                self.attempts[request_id].acknowledged_at_s = empty_at_s - age_s
        return empty_at_s


def _get_reported_s(attempt: Attempt, load_s: float, reported_at_s: float) -> float:
    """An attempt's load if a server's report from this time includes it; otherwise 0."""
    return load_s if attempt.acknowledged_at_s <= reported_at_s else 0.0


def _add_unreported(
    free_at_s: float, attempt: Attempt, load_s: float, reported_at_s: float, at_s: float
) -> float:
    """When a server will be free, after adding an attempt's load if its report lacks that."""
    if attempt.acknowledged_at_s <= reported_at_s:
        return free_at_s
    there_at_s = min(attempt.estimate.arrives_at_s, at_s)
    return max(free_at_s, there_at_s) + load_s


class Peers:
    """The peers of one node."""

    def __init__(self, up: Connection | None = None) -> None:
        self.reset(up)

    def reset(self, up: Connection | None) -> None:
        """Forget all peers, and have only this one. None of them may still have sent attempts."""
        self.upstream = Peer(up) if up is not None else None
        """The peer that gets the stages of the next tier; None on the topmost node."""
        self.up = up
        """The connection to `upstream`."""
        self.further: list[Peer] = []
        """The other edges to which a device sends requests."""
        self.routes = [self.upstream] if self.upstream is not None else []
        """The peers that may get the stages of the next tier: `upstream`, then `further`."""
        self.active = self.routes.copy()
        """The peers that get heartbeats: all routes, and former edges that still have requests."""
        self.by_name = {peer.name: peer for peer in self.active}
        """Address -> peer, for all known peers.

        On a device, edge_choice.py adds the edges that are not in use.
        """
        self.neighbours: dict[bytes, Peer] = {}
        """Address -> neighbour of a device. They are also in `active`, but in no other table."""

    def get_known(self, address: bytes) -> Peer | None:
        """The server or the neighbour at an address; None if there is none."""
        return self.by_name.get(address) or self.neighbours.get(address)

    def find(self, route: bytes | None) -> Peer | None:
        """The first server of a route, or its neighbour.

        That is `upstream` for None, and for a route that was given up.
        """
        for peer in self.further:
            if peer.connection.name == route:
                return peer
        if self.neighbours and route in self.neighbours:
            return self.neighbours[route]
        return self.upstream

    def use(self, peer: Peer) -> None:
        """Make this peer the upstream node."""
        if peer in self.further:
            self.further.remove(peer)
        else:
            self._activate(peer)
        self.upstream = peer
        self.up = peer.connection
        self.routes = [peer, *self.further]

    def add_route(self, peer: Peer) -> None:
        """Use this edge beside the upstream node."""
        self._activate(peer)
        self.further.append(peer)
        self.routes.append(peer)

    def remove_route(self, peer: Peer) -> None:
        """Send no more requests to one of the further edges."""
        self.further.remove(peer)
        self.routes.remove(peer)

    def _activate(self, peer: Peer) -> None:
        """Make a peer active, and discard the link estimates and failures from any earlier use."""
        rest_s = self.up.heartbeat.rest_s if self.up is not None else 0.0
        peer.connection = peer.connection.clone_for(peer.name)
        peer.connection.heartbeat.rest_s = rest_s
        peer.breakers = Breakers()
        if peer not in self.active:
            self.active.append(peer)
