"""The connection to a node that takes work: its reachability, telemetry and link estimates.

    this node sends    the peer answers    this node learns
    Ping               Pong                the round-trip time, and the telemetry of the peer and of
                                           the upstream nodes
    Ping with PROBE    Pong                the rate up, while no other payload measures it, and the
                                           rate down if it asks for an echo
    Work               Result or Failure   the peer's backlog and measured slowdown, and the rate
                                           down if the response is large

Each of these replies has a Receipt, which tells when earlier Work has arrived. That gives the rate
up without a message of its own.

The methods call the peer "the node". A transfer is a payload whose acknowledgement has not come
yet. Each Peer (table.py) has one Connection. The arithmetic is in heartbeat.py and
link_estimate.py.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import Literal

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.core.events import ConnectionChanged, Note, Send
from drlctl.runtime.core.node_spec import CLOUD, EDGE
from drlctl.runtime.core.peers import contention, heartbeat, link_estimate
from drlctl.runtime.core.peers.heartbeat import Heartbeat
from drlctl.runtime.core.peers.link_estimate import PROBE_BYTES, LinkEstimate, Transfer
from drlctl.runtime.messages import (
    Leaving,
    LinkView,
    Message,
    NodeTelemetry,
    Ping,
    Pong,
    Receipt,
    Tier,
    extract_client,
)
from drlctl.runtime.transport.codecs.payload import Payload, pack
from drlctl.runtime.transport.frames import BytesOf, count_sealed_bytes

PROBE = pack([np.zeros(PROBE_BYTES, dtype=np.uint8)])
PROBE_WIRE_BYTES = count_sealed_bytes(Ping(sequence=0), PROBE)
LARGE_PROBE = pack([np.zeros(32 * PROBE_BYTES, dtype=np.uint8)])
"""A probe that takes long enough to measure a fast link. See RESOLVED_BYTES_PER_S."""

# The tuning constants are judgements, and do not come from measurements.
LARGE_PROBE_EVERY_S = 60.0
"""The shortest time between two large probes.

Each costs 128 KiB of traffic, and delays the request that waits for it. Once a minute, that is
about 2 kB/s on a link that carries large tensors anyway.
"""
RESOLVED_BYTES_PER_S = 3e5
"""Above this rate, a usual probe takes no longer than a busy device's scheduling delays.

A LAN then looks like 1 MB/s, so the value must be below that. A link that measures slower still
really is slow, and a large probe would block it for over 0.4 s.
"""
QUEUED_S = 0.02
"""A ping has met a queue if it takes this much longer than twice the shortest round trip.

Jitter and a busy host seldom add so much.
"""
MAX_TRANSFERS = 1024
"""The most payloads whose acknowledgements are awaited, because a broken peer may send none.

It equals the largest `max_in_flight`. With far fewer, payloads that are still on the link would be
missing from the estimate of its queue.
"""
LONGEST_ROUND_TRIP_S = 30.0
"""A ping without a reply after this time is lost.

It must exceed 20 s, because a link may be configured with a delay of up to 10 s each way.
"""


class Connection:
    """The connection to a peer. Its methods return Send instructions.

    The peer is lost when its connection closes, or when it is silent for too long (heartbeat.py).

    Args:
        period_s: The time between two heartbeats.
        timeout_s: The silence after which the peer counts as lost.
        name: The address of the peer.
        bytes_of: Counts the bytes of a message on the wire.
        sender: This node's name in pings, by which the peer chooses the link to emulate.
    """

    def __init__(
        self,
        period_s: float,
        timeout_s: float,
        name: bytes = b"",
        bytes_of: BytesOf = count_sealed_bytes,
        sender: str | None = None,
    ) -> None:
        self._sender = sender
        self.name = name
        self.estimate = LinkEstimate()
        self.heartbeat = Heartbeat(period_s, timeout_s)
        self.takes_work = False
        """Whether the node is reachable and will not stop."""
        self.others_load = 0.0
        """Seconds of work per second that other senders offer to the node, from its last Pong."""
        self.others_shares: tuple[float, ...] = ()
        """For the node and each one upstream, the share of its recent requests that others sent.

        It comes from the last Pong.
        """
        self.num_others = 0
        """How many other nodes have recently sent the node a heartbeat, from the last Pong."""
        self.contended_at_s = -math.inf
        """When a ping last waited behind other senders, while the node served others on time.

        Their requests then probably share the link.
        """
        self._jobs = contention.RecentJobs(contention.MEMORY_PERIODS * period_s)
        """The recent requests on a shared link, for its contention."""
        self._bytes_of = bytes_of
        self._notes: list[Note] = []
        self._sequence = 0
        self._was_lost = False
        self._large_probe_at_s = -math.inf
        self.servers: dict[Tier, NodeTelemetry] = {}
        """The latest telemetry: that of the node first, then that of its cloud.

        Receipts update the first.
        """
        self.last_telemetry: tuple[NodeTelemetry, ...] = ()
        """The same, unchanged from the last Pong."""
        self.links: tuple[LinkView, ...] = ()
        """The link from the node to its cloud, from the last Pong."""
        self.leads_to_cloud = False
        """Whether the node has reported that it is the cloud."""
        self.leads_to_neighbour = False
        """Whether the node is another device, which reports itself as an edge (neighbours.py)."""
        self.pong_at_s = 0.0
        """When the last Pong arrived."""
        self.reported_at_s = 0.0
        """When the last Pong or receipt arrived."""
        self._leaving: Literal["no", "yes", "released"] = "no"
        """Whether the node will stop.

        It is "released" once the node has been told that it has no more work from this one.
        """
        self._pinged: dict[int, tuple[float, bool]] = {}
        """Sequence number -> when the ping was sent, and whether no payload was on the way then."""
        self._on_the_way: dict[int, Transfer] = {}
        """The payloads without an acknowledgement, by transfer id. A probe has a negative id."""
        self.on_same_link: Sequence[Connection] = ()
        """A device's connections to other edges over the same uplink.

        They have its queue and its rate in common.
        """

    def configure(self, period_s: float, timeout_s: float, sender: str | None) -> None:
        """Use these settings from now on. They are those of the constructor."""
        beat = self.heartbeat
        if period_s < beat.period_s or timeout_s < beat.timeout_s:
            # The peer would otherwise count as lost before the next ping.
            beat.next_ping_at_s = min(beat.next_ping_at_s, 0.0)
        beat.period_s = period_s
        beat.timeout_s = timeout_s
        self._jobs.memory_s = contention.MEMORY_PERIODS * period_s
        self._sender = sender

    def list_transfers(self) -> Collection[Transfer]:
        """The payloads on the link, the oldest first."""
        if not self.on_same_link:
            return self._on_the_way.values()
        return sorted(
            (each for one in (self, *self.on_same_link) for each in one._on_the_way.values()),
            key=lambda each: each.sent_at_s,
        )

    def clone_for(self, name: bytes) -> Connection:
        """A new connection to `name` over the same link.

        It continues the ping numbers, so that a late Pong matches none of its pings.
        """
        connection = Connection(
            self.heartbeat.period_s, self.heartbeat.timeout_s, name, self._bytes_of, self._sender
        )
        connection._sequence = self._sequence
        return connection

    def resume(self, pong: Pong, round_trip_s: float, at_s: float) -> None:
        """Make the node usable before the first heartbeat.

        The Pong has arrived inside another message, such as an Offer.
        """
        self._store(pong, at_s)
        link_estimate.on_pong(self.estimate, round_trip_s, was_alone=True)
        heartbeat.on_progress(self.heartbeat, self.estimate, at_s)
        self.heartbeat.lost_at_s = at_s + self.heartbeat.timeout_s + round_trip_s
        self.takes_work = self._leaving == "no"

    def restart(self, client: int, *, is_guest: bool) -> None:
        """Measure the rate again for a client's new episode.

        Earlier measurements are discarded, unless the client is a guest. A guest's episode runs
        beside other clients, and must not reset what they share.
        """
        self.estimate.is_current = False
        self.forget_transfers(client)
        if not is_guest:
            link_estimate.forget_rate(self.estimate)
            self._jobs = contention.RecentJobs(self._jobs.memory_s)
            self._pinged.clear()
            # Forget the probes, which have negative ids.
            self._on_the_way = {
                transfer_id: each
                for transfer_id, each in self._on_the_way.items()
                if transfer_id >= 0
            }

    # ------------------------------------------------------------ sending

    def send_payload(
        self,
        request_id: int,
        message: Message,
        payload: Payload,
        at_s: float,
        reply_at_s: float = 0.0,
    ) -> Send:
        """Send a payload, and expect its acknowledgement. See `expect_ack` for `reply_at_s`."""
        size = self._bytes_of(message, payload)
        self.expect_ack(request_id, size, at_s, reply_at_s)
        return Send(
            target="up",
            peer=self.name,
            message=message,
            payload=payload,
            request_id=request_id,
            num_bytes=size,
            sending_s=size / self.estimate.rate_bytes_per_s,
        )

    def send_control(self, message: Message) -> Send:
        """Send a message without a payload."""
        return Send(target="up", peer=self.name, message=message)

    def expect_ack(
        self, transfer_id: int, size_bytes: int, at_s: float, reply_at_s: float = 0.0
    ) -> None:
        """Record that a payload is on the link.

        Args:
            transfer_id: The id that its acknowledgement will name.
            size_bytes: Its size on the wire.
            at_s: When it was sent.
            reply_at_s: For Work, whose acknowledgement comes with a later message: when that
                message is expected. 0 for other payloads.
        """
        self._on_the_way.pop(transfer_id, None)  # so that a reused id moves to the end
        self._on_the_way[transfer_id] = Transfer(size_bytes, at_s, reply_at_s)
        if len(self._on_the_way) > MAX_TRANSFERS:
            oldest_id = next(iter(self._on_the_way))
            del self._on_the_way[oldest_id]

    def watch_congestion(self, transfer_id: int, budget_s: float, num_in_flight: int) -> None:
        """Let a payload that was just sent adjust the congestion window when it is acknowledged.

        Args:
            transfer_id: The id of the payload.
            budget_s: Its request's deadline, minus the time that the request needs on machines.
            num_in_flight: The attempts on its route, itself included.
        """
        transfer = self._on_the_way[transfer_id]
        transfer.budget_s = budget_s
        transfer.num_in_flight = num_in_flight

    def count_job(self, num_bytes: int, at_s: float) -> None:
        """Count a request that wants to use a link that several devices share."""
        wait_s = link_estimate.estimate_until_sent_s(self.estimate, self.list_transfers(), at_s)
        contention.add_job(self._jobs, wait_s + num_bytes / self.estimate.rate_bytes_per_s, at_s)

    # ------------------------------------------------------------ time

    def tick(self, at_s: float) -> list[Send]:
        """Ping when a ping is due. Probe a rate that is in doubt, unless a payload measures it."""
        beat = self.heartbeat
        if at_s < self.next_tick_at_s:
            return []
        if heartbeat.is_silent(beat, at_s):
            self.mark_lost(f"nothing arrived for {at_s - beat.heard_at_s:.2f} s")
        if at_s < beat.next_ping_at_s:
            return []

        heartbeat.on_ping(beat, self.estimate, at_s)
        sends = [self._ping(at_s)]
        has_room = not link_estimate.has_to_wait(self.list_transfers(), self.num_others)
        if has_room and heartbeat.take_probe(beat, self.estimate, self.num_others, at_s):
            sends.append(self.probe(at_s, echo=link_estimate.wants_echo(self.estimate, at_s)))
        return sends

    @property
    def next_tick_at_s(self) -> float:
        """When `tick` is due."""
        return heartbeat.find_next_tick_at_s(self.heartbeat)

    def set_rest(self, rest_s: float, at_s: float) -> None:
        """Change the time between two pings.

        After an idle time the last report counts as current, because there is no better guess.
        """
        was_idle = heartbeat.set_rest(self.heartbeat, self.estimate, rest_s, at_s)
        if was_idle and self.is_reachable:
            self.pong_at_s = self.reported_at_s = at_s

    def _ping(self, at_s: float) -> Send:
        """Send a heartbeat, and remember when, to measure the round trip."""
        self._forget_lost_pings(at_s)
        self._sequence += 1
        is_alone = not self.list_transfers()
        self._pinged[self._sequence] = (at_s, is_alone)

        for transfer in self._on_the_way.values():  # the Pong will acknowledge it
            transfer.reply_at_s = min(transfer.reply_at_s, at_s + 2 * self.estimate.delay_s)
        return self.send_control(Ping(sequence=self._sequence, sender=self._sender))

    def plan_recheck(self, at_s: float) -> None:
        """Ping early if requests avoid the link, or small payloads contradict its rate."""
        link = self.estimate
        if link.num_surprises or at_s < link.avoided_until_s:
            heartbeat.plan_recheck(
                self.heartbeat, link, self.list_transfers(), self.num_others, at_s
            )

    def _forget_lost_pings(self, at_s: float) -> None:
        while self._pinged:
            oldest = next(iter(self._pinged))
            sent_at_s, _ = self._pinged[oldest]
            if at_s - sent_at_s <= LONGEST_ROUND_TRIP_S:
                return
            del self._pinged[oldest]

    def probe(self, at_s: float, payload: Payload = PROBE, *, echo: bool = False) -> Send:
        """Send a ping with a payload to measure the rate.

        Its transfer id is minus its sequence number.
        """
        self._sequence += 1
        ping = Ping(sequence=self._sequence, echo=echo)
        return self.send_payload(-self._sequence, ping, payload, at_s)

    def take_large_probe(self, wanted_bytes_per_s: float, at_s: float) -> bool:
        """Whether to send LARGE_PROBE now. If so, it counts as sent.

        Small probes underrate a fast link. The policy then keeps large tensors off that link, so
        no request would ever correct the estimate.

        Args:
            wanted_bytes_per_s: The rate at which the waiting request's transfers would be short.
            at_s: The current time.
        """
        is_unclear = RESOLVED_BYTES_PER_S < self.estimate.rate_bytes_per_s < wanted_bytes_per_s
        is_due = at_s >= self._large_probe_at_s + LARGE_PROBE_EVERY_S
        if not (is_unclear and self.takes_work and is_due):
            return False
        self._large_probe_at_s = at_s
        return True

    # ------------------------------------------------------------ receiving

    def note_message(self, at_s: float) -> None:
        """Record that a message from the node has arrived, so that it is reachable."""
        if not self.heartbeat.is_reachable:
            self._notes.append(Note(text="a node is reachable", details={"node": self._shown_name}))
            if self.pong_at_s > 0:  # after a silence, whose pings are answered late
                self._pinged.clear()
        self.heartbeat.is_unconfirmed = False
        self.takes_work = self._leaving == "no"
        heartbeat.on_progress(self.heartbeat, self.estimate, at_s)

    def note_change(self, event: ConnectionChanged) -> None:
        """Follow a change that the socket reports.

        A new connection is pinged at once. The node is lost when its connection closes, and does
        not count as silent while a large message is moving.
        """
        match event.change:
            case "opened":
                self.heartbeat.next_ping_at_s = event.at_s
                self.estimate.clock_offset_s = math.inf
                self._leaving = "no"
                self.takes_work = self.is_reachable
            case "closed":
                self.mark_lost("its connection closed")
            case "moving" if self.is_reachable and (self._on_the_way or not self.heartbeat.rest_s):
                heartbeat.on_progress(self.heartbeat, self.estimate, event.at_s)

    def mark_lost(self, reason: str) -> None:
        """Treat the node as unreachable until something arrives from it."""
        if self.is_reachable:
            details = {"node": self._shown_name, "reason": reason}
            self._notes.append(Note(text="a node is lost", details=details, level="warning"))
            self._was_lost = True

        self.takes_work = False
        heartbeat.on_loss(self.heartbeat, self.estimate)

    def take_loss(self) -> bool:
        """Whether the node was lost since the last call."""
        was_lost = self._was_lost
        self._was_lost = False
        return was_lost

    def on_leaving(self) -> None:
        """Give the node no more work, because it will stop. It finishes the work that it has."""
        if self._leaving == "no":
            self._leaving = "yes"
            self.takes_work = False
            self._notes.append(Note(text="a node is leaving", details={"node": self._shown_name}))

    def release(self) -> list[Send]:
        """Tell a leaving node, once, that it has no more work of this node."""
        if self._leaving != "yes":
            return []
        self._leaving = "released"
        return [self.send_control(Leaving())]

    def take_notes(self) -> list[Note]:
        """Notes about the node since the last call."""
        notes = self._notes
        self._notes = []
        return notes

    @property
    def _shown_name(self) -> str:
        return self.name.decode() or "the upstream node"

    def on_pong(self, pong: Pong, at_s: float) -> bool:
        """Store the node's telemetry. True if the Pong answers a probe."""
        self._store(pong, at_s)
        if pong.sequence in self._pinged:
            sent_at_s, was_alone = self._pinged.pop(pong.sequence)
            link_estimate.on_pong(self.estimate, at_s - sent_at_s, was_alone)
            has_queued = at_s - sent_at_s > 4 * self.estimate.delay_s + QUEUED_S
            if was_alone and has_queued and pong.serves_others:
                self.contended_at_s = at_s
            self._forget_before(sent_at_s)
            return False
        # Probes are not in `_pinged`, and their Pong is their acknowledgement.
        self.on_ack(-pong.sequence, at_s)
        return True

    def _forget_before(self, pinged_at_s: float) -> None:
        """Forget payloads from before a ping that is answered.

        Messages keep their order, so they were lost with a connection.
        """
        while self._on_the_way and next(iter(self._on_the_way.values())).sent_at_s < pinged_at_s:
            del self._on_the_way[next(iter(self._on_the_way))]

    def _store(self, pong: Pong, at_s: float) -> None:
        """Keep the telemetry in a Pong, and what it says about the node's other users."""
        self.last_telemetry = pong.nodes
        self.servers = {node.tier: node for node in pong.nodes}
        self.leads_to_cloud = bool(pong.nodes) and pong.nodes[0].tier == "cloud"
        self.links = pong.links
        self.pong_at_s = self.reported_at_s = at_s
        self.others_load = pong.others_load
        self.others_shares = pong.others_shares
        self.num_others = pong.num_others
        if pong.receipt is not None and pong.nodes:
            self._store_queue(pong.receipt)

    def _store_queue(self, receipt: Receipt) -> None:
        """Keep the state of the node's queue, as this node's next request would find it."""
        node = self.last_telemetry[0]
        self.servers[node.tier] = replace(
            node,
            backlog_s=receipt.backlog_s,
            num_waiting=receipt.num_waiting,
            slowdown=receipt.slowdown,
            capacities=receipt.capacities,
        )

    def on_receipt(self, receipt: Receipt, num_bytes: int, at_s: float) -> float:
        """Take in the receipt in a message of this size.

        Returns when the message would have arrived if it were empty.
        """
        empty_at_s = link_estimate.date_receipt(self.estimate, receipt.at_s, num_bytes, at_s)
        for transfer_id, age_s in receipt.arrivals:
            self.on_ack(transfer_id, empty_at_s - age_s)
        if self.last_telemetry and empty_at_s >= self.reported_at_s:
            self._store_queue(receipt)
            self.reported_at_s = empty_at_s
        return empty_at_s

    def on_ack(self, transfer_id: int, at_s: float) -> None:
        """Measure the link's rate with the acknowledgement of a payload.

        `at_s` is when an immediate acknowledgement came, or would have come.
        """
        transfer = self._on_the_way.pop(transfer_id, None)
        if transfer is not None and at_s >= transfer.sent_at_s:
            link_estimate.on_ack(self.estimate, transfer, at_s)
            for other in self.on_same_link:
                link_estimate.share_rate(self.estimate, other.estimate)

    def forget(self, transfer_id: int) -> None:
        """Stop waiting for the payload's acknowledgement."""
        self._on_the_way.pop(transfer_id, None)

    def forget_transfers(self, client: int | None = None) -> None:
        """Stop waiting for the acknowledgements of this client's payloads, or of all."""
        for transfer_id in list(self._on_the_way):
            if client is None or extract_client(transfer_id) == client:
                self.forget(transfer_id)

    def unacknowledged_bytes(self, transfer_id: int) -> int:
        """Size of the payload; 0 after its acknowledgement."""
        transfer = self._on_the_way.get(transfer_id)
        if transfer is None:
            return 0
        return transfer.num_bytes

    # ------------------------------------------------------------ views

    @property
    def is_reachable(self) -> bool:
        """Whether the node is connected, and was not silent for too long at the last `tick`."""
        return self.heartbeat.is_reachable

    @property
    def is_congested(self) -> bool:
        """Whether queues on the link limit the attempts in flight."""
        return self.estimate.congestion.window < math.inf

    def get_telemetry(self, at_s: float) -> tuple[NodeTelemetry, ...]:
        """Latest telemetry of the node and of those upstream of it, with its current age.

        The result is empty if the node takes no work.
        """
        if not self.takes_work:
            return ()
        return tuple(
            [
                replace(node, age_s=at_s - self.date_report(node) + self.estimate.delay_s)
                for node in self.servers.values()
            ]
        )

    def date_report(self, node: NodeTelemetry) -> float:
        """The time of a report in `servers`.

        It includes the attempts that were acknowledged until then.
        """
        if node.tier == self.last_telemetry[0].tier:
            return self.reported_at_s
        return self.pong_at_s - node.age_s

    @property
    def seen_tiers(self) -> dict[Tier, int]:
        """The index of the tier that policies see under each name.

        On the direct route, they see the cloud in the place of the edge.
        """
        return {"edge": CLOUD} if self.leads_to_cloud else {"edge": EDGE, "cloud": CLOUD}

    def find_other_version(
        self, model: str, version: str, *, with_cloud: bool
    ) -> NodeTelemetry | None:
        """The first node on this route that has reported another version of the model.

        The cloud counts only if `with_cloud` is true.
        """
        for node in self.last_telemetry:
            if node.lacks(model, version) and (with_cloud or node.tier != "cloud"):
                return node
        return None

    def view_link(self, at_s: float) -> LinkView:
        """The link to the node."""
        link = self.estimate
        outstanding_bytes = 0.0
        overdue_s = 0.0
        if self._on_the_way or self.on_same_link:
            outstanding_bytes, overdue_s = link_estimate.expect_queue(
                link, self.list_transfers(), at_s
            )

        mean_jobs = contention.compute_mean_jobs(self._jobs, at_s) if self._jobs.number else 0.0
        response_s = link_estimate.get_recent_response_s(link, at_s) if link.response_s else 0.0
        return LinkView(
            rate_bytes_per_s=link.rate_bytes_per_s,
            delay_s=link.delay_s,
            outstanding_bytes=outstanding_bytes,
            age_s=link_estimate.compute_age_s(link, at_s),
            overdue_s=overdue_s,
            mean_jobs=mean_jobs,
            response_bytes=link.response_bytes,
            response_s=response_s,
        )

    def list_link_views(self, at_s: float) -> list[LinkView]:
        """The link to the node, then the reported link to its cloud, each with its current age."""
        views = [self.view_link(at_s)]
        for link in self.links[:1]:
            age_s = link.age_s + at_s - self.pong_at_s + self.estimate.delay_s
            views.append(replace(link, age_s=age_s, overdue_s=0.0, outstanding_bytes=0.0))
        return views
