"""The observer of gossip learning: sends all peers the same initial weights, forwards their gossip, and evaluates them.

The mean of the peers' last known weights is the job's result, and the start of a peer that joins late or restarts.
In a `local` job each peer trains alone. Its first weights do not count as traffic, because a device has the model that it serves.
"""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.errors import RoundFailed
from drlctl.runtime.messages import Gossip, PeerState, Reply, Round, RoundRecord, UpdateHeader
from drlctl.runtime.protocol.events import Received
from drlctl.runtime.training.aggregation.update import has_sound_metrics, pool_metrics, read_vector
from drlctl.runtime.training.common.calls import JobNode, Parcel
from drlctl.runtime.training.common.coroutines import wait_until
from drlctl.runtime.training.common.loop import JobLoop, RoundResult
from drlctl.runtime.training.common.parts import pack_weights
from drlctl.runtime.training.gossip.sum_weight import GossipState, compute_consensus
from drlctl.runtime.training.gossip.tasks import Assess
from drlctl.runtime.transport.codecs.payload import Payload


class GossipObserver(JobLoop):
    """The observer of one job."""

    def __init__(self, node: JobNode) -> None:
        super().__init__(node)
        self.waits_for_evaluation = True
        self._is_local = self.job.architecture == "local"
        self._reports: dict[int, tuple[float, dict[str, tuple[UpdateHeader, GossipState]]]] = {}
        """Round -> its deadline, and its valid reports by peer. Peers do not wait for each other, so several rounds can be open."""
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
        """Evaluate the next round once all peers have reported it, or at its deadline. A round without any report is skipped."""
        node = self.node
        while not self._reports:
            await wait_until(lambda: self._reports or not self.joined, node.now_s + self.job.round_deadline_s)
            if not self._reports and not any(node.is_present(name) and node.members[name].joined.is_busy for name in self.joined):
                raise RoundFailed("; ".join(["every peer is silent or has diverged", *map(": ".join, self._failed.items())]))
        number = 0
        while number != min(self._reports):
            number = min(self._reports)
            await self._wait_for_reports(number)
        _, reports = self._reports[number]
        self.num_rounds = number
        self._reports = {later: each for later, each in self._reports.items() if later > number}
        if last := self._reports.get(self.job.rounds):  # one peer's claim to have finished must not end the others' training
            self._reports[self.job.rounds] = node.now_s + self.job.round_deadline_s, last[1]
        names = sorted(reports)
        headers, self._states = zip(*(reports[name] for name in names), strict=True)
        node.refused["dropped"] = round(sum(header.metrics.get("dropped", 0.0) for header in headers))
        node.refused["invalid"] = len(self._failed.keys() - names)
        if self._is_local:
            node.down_bytes.clear()
        record = self.make_record(names, node.clients, pool_metrics(headers, has_traffic=True), round=number, tau=self.job.tau.tau)
        return self.weights if self._is_local else compute_consensus(list(self._latest.values())).astype(np.float32), record

    async def evaluate(self, record: RoundRecord) -> RoundRecord:
        """Evaluate the mean of the round's reports; in a `local` job, each of them."""
        done = await self.node.compute(Assess(states=self._states))
        return replace(record, accuracy=done.accuracy, test_loss=done.test_loss, consensus_distance=done.consensus_distance)

    async def _wait_for_reports(self, number: int) -> None:
        """Wait until all peers have reported a round, its deadline has passed, or an earlier round is reported."""
        until_s, reports = self._reports[number]
        await wait_until(lambda: min(self._reports) < number or {*reports, *self._failed}.issuperset(self.node.clients), until_s)

    async def _run_peer(self, name: str) -> None:
        """Let a peer train to the end. One that fails starts again after a round's deadline."""

        def compose() -> Parcel:
            order = Round(round=0, tau=self.job.tau.tau, num_rounds=0 if self._is_local else min(self.num_rounds, self.job.rounds - 1))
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
            case Gossip(target=name) if name in node.members:
                node.up_bytes[name] += event.num_bytes
                node.down_bytes[name] += node.ports.down(node.members[name].peer, event.message, event.payload)
            case PeerState(client=name) if name in node.members and self.phase == "training":
                self._keep(name, event.message, event.payload)
            case Reply(client=name) if name in node.members:
                node.up_bytes[name] -= event.num_bytes  # reports are measurements, and no cost of the job

    def _keep(self, name: str, report: PeerState, payload: Payload) -> None:
        number = report.header.round
        vector = read_vector(payload, self.weights.size)
        if vector is None or not has_sound_metrics(report.header.metrics):
            self._failed[name] = f"no finite weights and metrics in round {number}"
            return
        self._failed.pop(name, None)
        self._latest[name] = GossipState(weight=report.weight, vector=vector)
        if self.num_rounds < number <= self.job.rounds:
            _, reports = self._reports.setdefault(number, (self.node.now_s + self.job.round_deadline_s, {}))
            reports[name] = report.header, self._latest[name]
