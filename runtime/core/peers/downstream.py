"""A node's view of the downstream nodes: which of them send pings, and how much work they offer.

A downstream node sends a Ping as its heartbeat, and sometimes a large second one, a probe, to
measure its link. The Pong tells it three things about the other nodes (contention.py), so that it
can predict the delays that it meets and causes:

    measure_others_load     the seconds of work that they offer each second
    compute_others_share    their share of the recent jobs
    count_others            how many of them have sent a heartbeat lately

A node that will stop waits until no downstream node needs it. Clients send no pings, so they have
no entry here. Downstream also builds the Send instructions for replies.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from drlctl.runtime.core.events import Send
from drlctl.runtime.core.peers import contention
from drlctl.runtime.core.peers.contention import (
    MEMORY_PERIODS,
    WINDOW_PERIODS,
    NodeCount,
    RecentJobs,
)
from drlctl.runtime.messages import Leaving, Message
from drlctl.runtime.transport.codecs.payload import Payload
from drlctl.runtime.transport.frames import BytesOf, count_sealed_bytes

# The tuning constants are judgements, and do not come from measurements.
PRESENT_S = 1.0
"""How long a node that will stop waits for a downstream node's ping, from when that is due.

A busy node may ping that late and still send work. For one that has gone, the stop is delayed by
only this second.
"""
MAX_ARRIVALS = 256
"""The most acknowledgements that wait for one node's next receipt.

It bounds the size of a receipt, and equals the most attempts that a device has in flight to a
server (`MAX_WINDOW`). Work beyond it is not acknowledged.
"""
SHORTEST_COUNT = 0.75
"""The shortest time over which a load is measured, in heartbeat periods.

Extra pings follow bursts of work, and would overstate it. The value is below 1 so that a regular
ping that comes a little early still counts.
"""
SERVED_S = 2.5
"""How long a response on time counts as recent. It is the longest gap of a busy device."""
FORGOTTEN_AFTER_S = 300.0
"""A node is removed after this time without a ping, five of the longest telemetry periods.

If it reconnects, it has a new id, so old entries would otherwise accumulate. A time near one period
would remove idle nodes that are still there.
"""


@dataclass(slots=True)
class _Node:
    pinged_at_s: float
    counted_at_s: float
    counted_s: float
    """All work that was offered up to `counted_at_s`, plus this peer's own since.

    What `_offered_s` has beyond that came from others.
    """
    jobs: RecentJobs
    arrivals: list[tuple[int, float]] = field(default_factory=list)
    """Its local ids of the Work that is not acknowledged yet, with the times of arrival."""
    others_load: float = 0.0
    window: int = -1
    """The number of the time window in which it was last counted, so that it counts only once."""
    is_released: bool = False
    """Whether it has no more work here, after this node has told it that it will stop."""


class Downstream:
    """The downstream nodes and their work.

    A peer must be registered before the values of its Pong are computed.
    """

    def __init__(self, bytes_of: BytesOf = count_sealed_bytes, period_s: float = 0.1) -> None:
        """`period_s`: the time between two heartbeats."""
        self.bytes_of = bytes_of
        self._period_s = period_s
        self._nodes: dict[bytes, _Node] = {}
        self._offered_s = 0.0
        """Expected seconds of all work so far."""
        self.jobs = RecentJobs(MEMORY_PERIODS * period_s)
        """Recent jobs from all downstream nodes."""
        self._count = NodeCount(WINDOW_PERIODS * period_s)
        self._served_at_s: dict[bytes, float] = {}
        """For the last two nodes that have had a response on time: when that was."""

    def configure(self, period_s: float) -> None:
        """Expect this time between two heartbeats from now on."""
        self._period_s = period_s
        self._count.window_s = WINDOW_PERIODS * period_s
        for jobs in (self.jobs, *(node.jobs for node in self._nodes.values())):
            jobs.memory_s = MEMORY_PERIODS * period_s

    def register(self, peer: bytes, at_s: float) -> None:
        """Register a peer that sent a ping as a node."""
        known = self._nodes.get(peer)
        if known is not None:
            known.pinged_at_s = at_s
            return

        # nodes that reconnect have new ids, so old ones would accumulate
        self._nodes = {
            name: node
            for name, node in self._nodes.items()
            if at_s - node.pinged_at_s < FORGOTTEN_AFTER_S
        }
        self._nodes[peer] = _Node(
            pinged_at_s=at_s,
            counted_at_s=at_s,
            counted_s=self._offered_s,
            jobs=RecentJobs(self.jobs.memory_s),
        )

    def note_arrival(self, peer: bytes, transfer_id: int, at_s: float) -> None:
        """Keep the acknowledgement of a Work for the next receipt."""
        if (node := self._nodes.get(peer)) is not None and len(node.arrivals) < MAX_ARRIVALS:
            node.arrivals.append((transfer_id, at_s))

    def note_timely_response(self, peer: bytes, at_s: float) -> None:
        """A request of this peer is answered on time."""
        served = self._served_at_s
        served.pop(peer, None)  # so that it moves to the end
        served[peer] = at_s
        if len(served) > 2:
            del served[next(iter(served))]

    def serves_others(self, peer: bytes, at_s: float) -> bool:
        """Whether another node than this peer has had a response on time lately."""
        others = (served_at_s for name, served_at_s in self._served_at_s.items() if name != peer)
        return at_s - max(others, default=-math.inf) < SERVED_S

    def take_arrivals(self, peer: bytes, at_s: float) -> tuple[tuple[int, float], ...] | None:
        """`Receipt.arrivals` for a peer; None if it is no registered node."""
        if (node := self._nodes.get(peer)) is None:
            return None
        arrivals = tuple(
            [
                (transfer_id, max(0.0, at_s - arrived_at_s))
                for transfer_id, arrived_at_s in node.arrivals
            ]
        )
        node.arrivals.clear()
        return arrivals

    def count_work(self, peer: bytes, work_s: float, backlog_s: float, at_s: float) -> None:
        """Count offered work that takes `work_s`, and waits behind `backlog_s`."""
        self._offered_s += work_s
        if (node := self._nodes.get(peer)) is not None:
            node.counted_s += work_s
            stay_s = backlog_s + work_s if work_s else 0.0
            contention.add_job(self.jobs, stay_s, at_s)
            contention.add_job(node.jobs, stay_s, at_s)

    def compute_others_share(self, peer: bytes, at_s: float) -> float:
        """The share of the recent jobs that came from other nodes than this registered one."""
        return contention.compute_others_share(self.jobs, self._nodes[peer].jobs, at_s)

    def count_others(self, peer: bytes, at_s: float) -> int:
        """Count a registered node's heartbeat, and return the number of other active nodes."""
        node = self._nodes[peer]
        node.window = contention.count_node(self._count, node.window, at_s)
        return contention.count_others(self._count)

    def forget_jobs(self) -> None:
        """Reset the statistics of recent jobs."""
        if self.jobs.number:
            self.jobs = RecentJobs(self.jobs.memory_s)
            for node in self._nodes.values():
                node.jobs = RecentJobs(self.jobs.memory_s)

    def measure_others_load(self, peer: bytes, at_s: float, *, is_probe: bool) -> float:
        """The seconds of work per second that others have offered since a node's last heartbeat.

        The node must be registered. A probe follows a heartbeat at once, so it gets the same value.
        """
        node = self._nodes[peer]
        elapsed_s = at_s - node.counted_at_s
        if not is_probe and elapsed_s >= SHORTEST_COUNT * self._period_s:
            node.others_load = max(0.0, self._offered_s - node.counted_s) / elapsed_s
            node.counted_at_s = at_s
            node.counted_s = self._offered_s
        return node.others_load

    def leave(self) -> list[Send]:
        """Tell all nodes that this one will stop."""
        return [self.send_control(peer, Leaving()) for peer in self._nodes]

    def release(self, peer: bytes) -> None:
        """The peer has confirmed that this node may stop, because it has no more work here."""
        if peer in self._nodes:
            self._nodes[peer].is_released = True

    def forget(self, peer: bytes) -> None:
        """The peer has left for another node. It may come back."""
        self._nodes.pop(peer, None)

    def is_needed(self, at_s: float) -> bool:
        """Whether a downstream node may still send work.

        That is one that has pinged lately, and has not confirmed that this node may stop.
        """
        return any(
            not node.is_released and at_s - node.pinged_at_s < self._period_s + PRESENT_S
            for node in self._nodes.values()
        )

    @property
    def peers(self) -> list[bytes]:
        """The nodes of the downstream tier. Some may have gone."""
        return list(self._nodes)

    def list_heard(self, since_s: float) -> list[bytes]:
        """The nodes that have pinged since this time."""
        return [peer for peer, node in self._nodes.items() if node.pinged_at_s >= since_s]

    def send_control(self, peer: bytes, message: Message, request_id: int = -1) -> Send:
        """Send a message without a payload.

        `request_id`: local id of the request that it is about.
        """
        return Send(target="down", peer=peer, message=message, request_id=request_id)

    def send_payload(
        self, peer: bytes, transfer_id: int, message: Message, payload: Payload
    ) -> Send:
        """Send a payload."""
        size = self.bytes_of(message, payload)
        return Send(
            target="down",
            peer=peer,
            message=message,
            payload=payload,
            request_id=transfer_id,
            num_bytes=size,
        )
