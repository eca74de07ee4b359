"""The connection to a node that takes work: reachability, telemetry, link estimates and messages to send."""

from __future__ import annotations

import math
from typing import Literal, NamedTuple

import msgspec
import numpy as np

from drlctl.runtime.messages import IDLE_PERIOD_S, NOBODY, Leaving, LinkView, Message, NodeTelemetry, Ping, Pong, Tier, client_of
from drlctl.runtime.protocol.admission import CURRENT_S, Lag
from drlctl.runtime.protocol.clients import KnownClient
from drlctl.runtime.protocol.events import ConnectionChanged, Note, Send, Source
from drlctl.runtime.transport.codecs.payload import Payload, pack
from drlctl.runtime.transport.frames import HEADER_BYTES, BytesOf, num_bytes, sealed_bytes
from drlctl.runtime.transport.links import PROBE_BYTES, EmulatedLink, LinkEstimator, Transfer
from drlctl.runtime.transport.tcp import RADIO_START_S

PROBE = pack([np.zeros(PROBE_BYTES, dtype=np.uint8)])
PROBE_AFTER_S = 5.0
"""A rate estimate older than this is measured again with a probe, if the link is idle."""
CONFIRM_AFTER_S = 0.25
"""The same after a sudden drop of the rate, because policies avoid a link for as long as it seems slow."""
QUIET_PERIODS, HURRIED = 2, 4
"""After a silence of this many periods, pings are sent this many times as often. Each gives TCP a reason to repeat a lost packet."""
TRANSFER_TIMEOUT_S = 1.0
"""Shortest time after which an overdue acknowledgement counts as lost. The estimate of the link's rate may be wrong."""
LONGEST_ROUND_TRIP_S = 30.0
"""A ping without an answer after this time is lost. Links may take 10 s each way, longer than the timeout of a peer."""


def next_multiple(period_s: float, at_s: float) -> float:
    """The first multiple of a period after `at_s`. An idle device sends all its messages then, so that its radio starts only once."""
    return (at_s // period_s + 1) * period_s


class _OnTheWay(NamedTuple):
    """A payload on the link."""

    num_bytes: int
    from_s: float
    """When it arrives on an emulated link; else when it was sent."""
    queued_bytes: int
    """Bytes that are sent between `from_s` and its arrival, its own included."""
    acknowledged_at_s: float
    """When the acknowledgement is expected."""


class Connection:
    """The connection to the peer at the address `name`. Its methods return Send instructions.

    The peer is lost when its connection closes, or when nothing arrives from it for `timeout_s` and four times the deviation of its
    round-trip times. Time in which this process itself did not run does not count.

    An idle device lets the connection rest: it sends few pings and no probes, and silence counts only after a ping.
    """

    def __init__(
        self,
        link: EmulatedLink | None,
        period_s: float,
        timeout_s: float,
        target: Source = "up",
        name: bytes = b"",
        bytes_of: BytesOf = sealed_bytes,
    ) -> None:
        self.link = link
        """None for a real link."""
        self.target: Source = target
        self.name = name
        self.estimator = LinkEstimator()
        self.others_load = 0.0
        """As in the last Pong."""
        self._period_s = period_s
        self._timeout_s = timeout_s
        self._bytes_of = bytes_of
        self._notes: list[Note] = []
        self._sequence = 0
        self._has_loss = False
        self._nodes: tuple[NodeTelemetry, ...] = ()
        self._links: tuple[LinkView, ...] = ()
        self._pong_at_s = 0.0
        self._acknowledged: tuple[float, int, float] | None = None
        """Backlog, number of waiting jobs and time of the last acknowledgement, if that is newer than the last Pong."""
        self._heard_at_s: float | None = None
        """None while the node is unreachable."""
        self._leaving: Literal["no", "yes", "released"] = "no"
        """Whether the node will stop, and whether it knows that it has no more work of this node."""
        self._lost_at_s = math.inf
        """When it is lost unless something arrives."""
        self._pinged: dict[int, tuple[float, bool]] = {}
        """Sequence number -> when the ping was sent, and whether no payload was on the way then."""
        self._next_ping_at_s = 0.0
        self._on_the_way: dict[int, _OnTheWay] = {}
        self._lag = Lag()
        self.is_resting = False
        self.is_unconfirmed = False
        """Whether no message has arrived since the end of a rest."""

    def leading_to(self, name: bytes) -> Connection:
        """A new connection over the same link. Its pings go on counting, so that a late Pong matches none of them."""
        connection = Connection(self.link, self._period_s, self._timeout_s, self.target, name, self._bytes_of)
        connection._sequence = self._sequence
        return connection

    def resume(self, pong: Pong, round_trip_s: float, at_s: float) -> None:
        """Take work before the first heartbeat, because the node has just reported this in another way."""
        self._store(pong, at_s)
        if self.link is not None:  # the report has skipped the emulated delay
            round_trip_s += 2 * (self.link.control_arrives_at_s(at_s) - at_s)
        self.estimator.on_pong(round_trip_s)
        self._heard_at_s = at_s
        self._lost_at_s = at_s + self._timeout_s + round_trip_s

    def restart_link(self, client: KnownClient, seed: int) -> None:
        """Start a client's episode: its payloads follow another rate trace, and the rate is measured again."""
        if self.link is not None:
            self.link.restart(seed, client.epoch_s, client.number)
        self.estimator.is_current = False
        self.forget_transfers(client.number)

    # ------------------------------------------------------------ sending

    def payload(self, request_id: int, message: Message, payload: Payload, at_s: float) -> Send:
        """Send a payload."""
        size = self._bytes_of(message, payload)
        transfer = self.link.transfer(request_id, size, at_s + self.link.overhead_s) if self.link is not None else None
        self.expect_ack(request_id, size, at_s, transfer)
        return Send(
            target=self.target,
            peer=self.name,
            message=message,
            payload=payload,
            release_at_s=transfer.arrives_at_s if transfer is not None else 0.0,
            request_id=request_id,
            num_bytes=size,
            sending_s=transfer.sending_s if transfer is not None else size / self.estimator.rate_bytes_per_s,
        )

    def control(self, message: Message, at_s: float, *, past_emulation: bool = False) -> Send:
        """Send a control message; `past_emulation`: without emulated delay."""
        release_at_s = self.link.control_arrives_at_s(at_s) if self.link is not None and not past_emulation else 0.0
        return Send(target=self.target, peer=self.name, message=message, release_at_s=release_at_s)

    def sending_s(self, request_id: int, num_bytes: int, at_s: float) -> float:
        """Expected seconds to send a payload, without waiting; 0 if the rate was not measured lately."""
        if self.link is not None:
            return self.link.sending_s(request_id, num_bytes, at_s)
        return self.estimator.least_sending_s(num_bytes) if at_s - self.estimator.acknowledged_at_s <= CURRENT_S else 0.0

    def sending_until_s(self, request_id: int, num_bytes: int, at_s: float, until_s: float) -> float:
        """The same for a payload that has left at `until_s`. `at_s`: the present."""
        if self.link is not None:
            return self.link.sending_until_s(request_id, num_bytes, until_s)
        return self.sending_s(request_id, num_bytes, at_s)

    def wait_s(self, at_s: float) -> float:
        """Expected seconds until earlier payloads have left."""
        if self.link is not None:
            return self.link.overhead_s + max(0.0, self.link.free_at_s - (at_s + self.link.overhead_s))
        return sum(self.sending_s(NOBODY, transfer.num_bytes, at_s) for transfer in self._on_the_way.values())

    def lag_s(self, left_s: float, at_s: float) -> float:
        """Further seconds for messages there and back, because hosts are busy; at most half of `left_s`, so that requests are tried."""
        return min(self._lag.expected_s(at_s), left_s / 2)

    def budget_s(self, request_id: int, payload: Payload, expires_at_s: float, at_s: float) -> float:
        """Time that the node has for a payload that is sent now, from its arrival until the answer must leave."""
        wait_s = self.wait_s(at_s)
        sending_s = self.sending_s(request_id, num_bytes(payload.frames) + HEADER_BYTES, at_s + wait_s)
        left_s = max(0.0, expires_at_s - at_s - wait_s - sending_s - 2 * self.estimator.delay_s)
        return left_s - self.lag_s(left_s, at_s)

    def expect_ack(self, transfer_id: int, size_bytes: int, at_s: float, transfer: Transfer | None) -> None:
        """A payload is on the link. `transfer`: its times, if the link is emulated."""
        self.estimator.on_sent(transfer_id, size_bytes, at_s, transfer.sending_s if transfer is not None else None)
        if transfer is not None:
            back_at_s = transfer.arrives_at_s + self.estimator.delay_s
            self._on_the_way[transfer_id] = _OnTheWay(size_bytes, transfer.arrives_at_s, 0, back_at_s)
        else:
            back_at_s = at_s + self.wait_s(at_s) + self.sending_s(transfer_id, size_bytes, at_s) + 2 * self.estimator.delay_s
            self._on_the_way[transfer_id] = _OnTheWay(size_bytes, at_s, self.outstanding_bytes + size_bytes, back_at_s)

    # ------------------------------------------------------------ time

    def tick(self, at_s: float) -> list[Send]:
        """Ping when a ping is due. Probe the rate if the estimate is old and the link is idle."""
        if at_s < self.next_tick_at_s:
            return []
        if self._next_ping_at_s > 0:
            self._lost_at_s += max(0.0, at_s - self._next_ping_at_s)  # this process did not run
        if self._heard_at_s is not None and at_s >= self._lost_at_s:
            self.lost(f"nothing arrived for {at_s - self._heard_at_s:.2f} s")
        if at_s < self._next_ping_at_s:
            return []
        self._next_ping_at_s = self._ping_after(at_s)
        self._forget_lost(at_s)
        sends = [self._ping(at_s)]
        if self.is_resting:
            self._lost_at_s = at_s + self.patience_s + RADIO_START_S if self.is_reachable else math.inf
            return sends
        longest_s = CONFIRM_AFTER_S if self.estimator.has_dropped else PROBE_AFTER_S
        is_old = not self.estimator.is_current or self.estimator.age_s(at_s) > longest_s
        if self.is_reachable and not self._on_the_way and is_old:
            sends.append(self.probe(at_s))
        return sends

    @property
    def next_tick_at_s(self) -> float:
        """When `tick` is due."""
        return min(self._next_ping_at_s, self._lost_at_s)

    def _ping_after(self, at_s: float) -> float:
        """When the next ping is due after one at `at_s`."""
        if self.is_resting:
            return next_multiple(max(IDLE_PERIOD_S, self._period_s), at_s)
        if self._heard_at_s is not None and at_s - self._heard_at_s > QUIET_PERIODS * self._period_s:
            return at_s + self._period_s / HURRIED
        if self._next_ping_at_s <= 0:
            return at_s + self._period_s
        return self._next_ping_at_s + ((at_s - self._next_ping_at_s) // self._period_s + 1) * self._period_s

    def wake(self, at_s: float) -> None:
        """End a rest, and ping at once. Until the answer, the last report counts as current, because there is no better guess."""
        self.is_resting = False
        self._next_ping_at_s = at_s
        self.estimator.wake(at_s - PROBE_AFTER_S)
        if self.is_reachable:
            self.is_unconfirmed = True
            self._heard_at_s = self._pong_at_s = at_s
            self._acknowledged = None
            self._lost_at_s = at_s + self.patience_s + RADIO_START_S

    def confirm_within(self, limit_s: float, at_s: float) -> None:
        """A request cannot wait longer for an unconfirmed node. That is lost then, but not before `patience_s`."""
        if self.is_unconfirmed:
            self._lost_at_s = min(self._lost_at_s, at_s + max(limit_s, self.patience_s))

    @property
    def patience_s(self) -> float:
        """Time from a first ping until the node counts as lost."""
        return 2 * self.estimator.delay_s + self._timeout_s + 4 * self.estimator.deviation_s

    def _forget_lost(self, at_s: float) -> None:
        """Forget payloads whose acknowledgement is overdue by the timeout of a peer: they were lost with a connection."""
        for transfer_id, (_, from_s, queued_bytes, _) in list(self._on_the_way.items()):
            acknowledged_at_s = from_s + queued_bytes / self.estimator.rate_bytes_per_s + 2 * self.estimator.delay_s
            if at_s - acknowledged_at_s > max(self._timeout_s, TRANSFER_TIMEOUT_S):
                self.forget(transfer_id)
        while self._pinged and at_s - next(iter(self._pinged.values()))[0] > LONGEST_ROUND_TRIP_S:
            del self._pinged[next(iter(self._pinged))]

    def _ping(self, at_s: float) -> Send:
        self._sequence += 1
        self._pinged[self._sequence] = (at_s, not self._on_the_way)
        return self.control(Ping(sequence=self._sequence, beside=self.target == "neighbour"), at_s)

    def probe(self, at_s: float) -> Send:
        """Send a ping with a payload to measure the rate. Its transfer id is minus its sequence number."""
        self._sequence += 1
        ping = Ping(sequence=self._sequence, beside=self.target == "neighbour")
        return self.payload(-self._sequence, ping, PROBE, at_s)

    # ------------------------------------------------------------ receiving

    def heard(self, at_s: float) -> None:
        """A message from the node arrived, so it is reachable."""
        if self._heard_at_s is None:
            self._notes.append(Note(text="a node is reachable", details={"node": self._shown_name}))
            if self._pong_at_s > 0:  # after a silence, whose pings are answered late
                self._pinged.clear()
        self.is_unconfirmed = False
        self._not_silent(at_s)

    def _not_silent(self, at_s: float) -> None:
        self._heard_at_s = at_s
        self._lost_at_s = math.inf if self.is_resting else at_s + self._timeout_s + 4 * self.estimator.deviation_s

    def changed(self, event: ConnectionChanged) -> None:
        """A new connection is pinged at once. The node is lost with its connection, and not silent while a large message arrives."""
        match event.change:
            case "opened":
                self._next_ping_at_s = event.at_s
                self._leaving = "no"
            case "closed":
                self.lost("its connection closed")
            case "moving" if self._heard_at_s is not None and not self.is_resting:
                self._not_silent(event.at_s)

    def lost(self, reason: str) -> None:
        """The node is unreachable until something arrives from it."""
        if self._heard_at_s is not None:
            self._notes.append(Note(text="a node is lost", details={"node": self._shown_name, "reason": reason}, level="warning"))
            self._has_loss = True
        self._heard_at_s = None
        self._lost_at_s = math.inf

    def take_loss(self) -> bool:
        """Whether the node was lost since the last call."""
        has_loss = self._has_loss
        self._has_loss = False
        return has_loss

    def on_leaving(self) -> None:
        """The node will stop. It finishes the work that it has."""
        if self._leaving == "no":
            self._leaving = "yes"
            self._notes.append(Note(text="a node is leaving", details={"node": self._shown_name}))

    def release(self, at_s: float) -> list[Send]:
        """Tell a leaving node, once, that it has no more work of this node."""
        if self._leaving != "yes":
            return []
        self._leaving = "released"
        return [self.control(Leaving(), at_s)]

    def take_notes(self) -> list[Note]:
        """Notes about the node since the last call."""
        notes = self._notes
        self._notes = []
        return notes

    @property
    def _shown_name(self) -> str:
        return self.name.decode() or "the node above"

    def on_pong(self, pong: Pong, at_s: float) -> bool:
        """Store the node's telemetry. True if the Pong answers a probe."""
        self._store(pong, at_s)
        if pong.sequence in self._pinged:
            sent_at_s, was_alone = self._pinged.pop(pong.sequence)
            self.estimator.on_pong(at_s - sent_at_s, was_alone=was_alone)
            return False
        self.on_ack(-pong.sequence, at_s)
        return True

    def _store(self, pong: Pong, at_s: float) -> None:
        self._nodes = pong.nodes
        self._links = pong.links
        self._pong_at_s = at_s
        self.others_load = pong.others_load
        self._acknowledged = None

    def on_ack(self, transfer_id: int, at_s: float, queue: tuple[float, int] | None = None) -> None:
        """The node received the payload. `queue` as in Ack."""
        if queue is not None:
            self._acknowledged = (*queue, at_s)
        transfer = self._on_the_way.pop(transfer_id, None)
        if transfer is not None:
            self._lag.add(at_s - transfer.acknowledged_at_s, at_s)
        self.estimator.on_ack(transfer_id, at_s)

    def forget(self, transfer_id: int) -> None:
        """Stop waiting for the payload's acknowledgement."""
        self._on_the_way.pop(transfer_id, None)
        self.estimator.forget(transfer_id)

    def forget_transfers(self, client: int | None = None) -> None:
        """Stop waiting for the acknowledgements of this client's payloads, or of all."""
        for transfer_id in list(self._on_the_way):
            if client is None or client_of(transfer_id) == client:
                self.forget(transfer_id)

    @property
    def outstanding_bytes(self) -> int:
        """Bytes sent and not yet acknowledged."""
        return sum(transfer.num_bytes for transfer in self._on_the_way.values())

    def unacknowledged_bytes(self, transfer_id: int) -> int:
        """Size of the payload; 0 after its acknowledgement."""
        transfer = self._on_the_way.get(transfer_id)
        return transfer.num_bytes if transfer is not None else 0

    # ------------------------------------------------------------ views

    @property
    def is_reachable(self) -> bool:
        """Whether the node is connected and has not been silent for too long, as `tick` found last."""
        return self._heard_at_s is not None

    @property
    def takes_work(self) -> bool:
        """Whether the node is reachable and will not stop."""
        return self._heard_at_s is not None and self._leaving == "no"

    def telemetry(self, at_s: float) -> tuple[NodeTelemetry, ...]:
        """Latest telemetry of the node and of those above it, with its current age; empty if the node takes no work."""
        if not self.takes_work:
            return ()
        extra_s = at_s - self._pong_at_s + self.estimator.delay_s
        nodes = [msgspec.structs.replace(node, age_s=node.age_s + extra_s) for node in self._nodes]
        if nodes and self._acknowledged is not None:
            backlog_s, num_waiting, acknowledged_at_s = self._acknowledged
            age_s = max(0.0, at_s - acknowledged_at_s) + self.estimator.delay_s
            nodes[0] = msgspec.structs.replace(nodes[0], backlog_s=backlog_s, num_waiting=num_waiting, age_s=age_s)
        return tuple(nodes)

    def other_version(self, model: str, version: str, *, with_cloud: bool) -> NodeTelemetry | None:
        """The first node on this way that has reported another version of the model. `with_cloud`: whether the cloud counts."""
        for node in self._nodes:
            if node.versions.get(model, version) != version and (with_cloud or node.tier != "cloud"):
                return node
        return None

    @property
    def delays_s(self) -> tuple[float, ...]:
        """Estimated one-way delays of the link to the node and of the reported links above it."""
        return (self.estimator.delay_s, *(link.delay_s for link in self._links))

    @property
    def paces(self) -> dict[Tier, float]:
        """Reported pace of the node and of those above it."""
        return {node.tier: node.pace for node in self._nodes}

    def memory_bytes(self) -> dict[str, int]:
        """Tier -> latest reported peak resident set size."""
        return {node.tier: node.memory_bytes for node in self._nodes}

    def link_views(self, at_s: float, outstanding_bytes: float = 0.0) -> tuple[LinkView, ...]:
        """The link to the node, then the reported links above it, with the current age of their estimates."""
        own = LinkView(
            rate_bytes_per_s=self.estimator.rate_bytes_per_s,
            delay_s=self.estimator.delay_s,
            outstanding_bytes=outstanding_bytes,
            age_s=self.estimator.age_s(at_s),
            overdue_s=self.estimator.overdue_s(at_s),
        )
        extra_s = at_s - self._pong_at_s + self.estimator.delay_s
        return (own, *(msgspec.structs.replace(link, age_s=link.age_s + extra_s, overdue_s=0.0) for link in self._links))
