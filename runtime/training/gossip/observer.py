"""The observer of gossip learning.

It sends all peers the same initial weights, forwards their gossip, and evaluates them.

The mean of the peers' last known weights is the job's result, and the start of a peer that joins
late or restarts. In a `local` job each peer trains alone. Its first weights do not count as
traffic, because a device has the model that it serves.

Each peer has its own queue of reports, and a round's deadline starts when most peers have reached
it. So a minority can neither end a round for the others nor hold it up.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median_high
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.core.events import Received
from drlctl.runtime.errors import RoundFailed
from drlctl.runtime.messages import Gossip, Join, PeerState, Reply, Round, RoundRecord, UpdateHeader
from drlctl.runtime.training.aggregation.update import has_sound_metrics, pool_metrics, read_vector
from drlctl.runtime.training.common.calls import JobNode, Parcel
from drlctl.runtime.training.common.coroutines import wait_until
from drlctl.runtime.training.common.loop import JobLoop, RoundResult
from drlctl.runtime.training.common.parts import pack_weights
from drlctl.runtime.training.gossip.sum_weight import GossipState, compute_consensus
from drlctl.runtime.training.gossip.tasks import Assess
from drlctl.runtime.transport.codecs.payload import Payload

OUTAGE_S = 300.0
"""Minimum time for which a silent peer counts as training, because it needs no observer for that.
"""


class _PeerReport(NamedTuple):
    at_s: float
    header: UpdateHeader
    state: GossipState


class GossipObserver(JobLoop):
    """The observer of one job."""

    def __init__(self, node: JobNode) -> None:
        super().__init__(node)
        self.waits_for_evaluation = True
        self._is_local = self.job.architecture == "local"
        self._queues = {name: deque[_PeerReport]() for name in sorted(node.clients)}
        """Valid reports of the rounds without a record, in ascending order."""
        self._busy_at_s: dict[str, float] = {}
        self._latest: dict[str, GossipState] = {}
        self._failed: dict[str, str] = {}
        """Peer -> why its last report is unusable. Rounds do not wait for these."""
        node.listener = self._listen
        for name in node.clients:
            node.spawn(self._run_peer(name))

    @property
    def joined(self) -> tuple[str, ...]:
        """The peers that have joined, without those whose training has failed."""
        return tuple(name for name in super().joined if name not in self._failed)

    async def run_round(self, order: Round) -> RoundResult:
        """Evaluate the earliest reported round. One without any report is skipped."""
        node = self.node
        while node.now_s < (until_s := self._find_deadline_s()):
            await wait_until(
                lambda: self._find_deadline_s() != until_s,
                min(until_s, node.now_s + self.job.round_deadline_s),
            )

        reached = {name: queue[0].header.round for name, queue in self._queues.items() if queue}
        if not reached:
            raise RoundFailed(
                "; ".join(
                    ["every peer is silent or has diverged", *map(": ".join, self._failed.items())]
                )
            )

        number = self.num_rounds = min(reached.values())
        names = [name for name in reached if reached[name] == number]
        _, headers, self._states = zip(
            *(self._queues[name].popleft() for name in names), strict=True
        )
        node.refused["dropped"] = round(
            sum(header.metrics.get("dropped", 0.0) for header in headers)
        )
        node.refused["invalid"] = len(self._failed.keys() - names)
        if self._is_local:
            node.down_bytes.clear()

        record = self.make_record(
            names,
            node.clients,
            pool_metrics(headers, has_traffic=True),
            round=number,
            tau=self.job.tau.tau,
        )
        return self.weights if self._is_local else compute_consensus(
            list(self._latest.values())
        ).astype(np.float32), record

    async def evaluate(self, record: RoundRecord) -> RoundRecord:
        """Evaluate the mean of the round's reports; in a `local` job, each of them."""
        done = await self.node.compute(Assess(states=self._states))
        return replace(
            record,
            accuracy=done.accuracy,
            test_loss=done.test_loss,
            consensus_distance=done.consensus_distance,
        )

    def _find_deadline_s(self) -> float:
        """The time at which the next round ends.

        It is -inf if there is nobody to wait for, and inf until most peers have reached the round.
        """
        job = self.job
        since_s = self.node.now_s - max(OUTAGE_S, job.max_failed_rounds * job.round_deadline_s)
        awaited = [
            name for name, queue in self._queues.items() if not queue and name not in self._failed
        ]
        arrivals_s = [queue[0].at_s for queue in self._queues.values() if queue]
        arrivals_s += [
            math.inf for name in awaited if self._busy_at_s.get(name, -math.inf) > since_s
        ]
        return (
            median_high(arrivals_s) + job.round_deadline_s if awaited and arrivals_s else -math.inf
        )

    async def _run_peer(self, name: str) -> None:
        """Let a peer train to the end. One that fails starts again after a round's deadline."""

        def compose() -> Parcel:
            order = Round(
                round=0,
                tau=self.job.tau.tau,
                num_rounds=0 if self._is_local else min(self.num_rounds, self.job.rounds - 1),
            )
            return Parcel(order, pack_weights([self.weights]))

        while await wait_until(lambda: self.phase == "training"):
            try:
                report, payload = await self.node.call(name, compose, PeerState)
            except RoundFailed as exc:
                self._failed[name] = str(exc)
                await self.node.sleep(self.job.round_deadline_s)
            else:
                self._keep(name, report, payload)
                return

    def _listen(self, event: Received) -> None:
        node = self.node
        match event.message:
            case Join(client=name, is_busy=is_busy) if name in node.members and (
                is_busy or self.phase == "joining"
            ):
                self._busy_at_s[name] = node.now_s
            case Gossip(target=name) if name in node.members:
                node.up_bytes[name] += event.num_bytes
                node.down_bytes[name] += node.ports.down(
                    node.members[name].peer, event.message, event.payload
                )
            case PeerState(client=name) if name in node.members and self.phase == "training":
                self._keep(name, event.message, event.payload)
            case Reply(client=name) if name in node.members:
                # Reports are measurements, and no cost of the job.
                node.up_bytes[name] -= event.num_bytes

    def _keep(self, name: str, report: PeerState, payload: Payload) -> None:
        number = report.header.round
        vector = read_vector(payload, self.weights.size)
        if vector is None or not has_sound_metrics(report.header.metrics):
            self._failed[name] = f"no finite weights and metrics in round {number}"
            return

        self._failed.pop(name, None)
        self._latest[name] = GossipState(weight=report.weight, vector=vector)
        queue = self._queues[name]
        previous = queue[-1].header.round if queue else self.num_rounds
        is_due = number % self.job.evaluate_every == 0 or number == self.job.rounds
        if is_due and previous < number <= self.job.rounds:
            queue.append(_PeerReport(self.node.now_s, report.header, self._latest[name]))
