"""Centralised training, in which the server fetches all examples in chunks and trains on them.

Clients that finish their upload late are included from the next round on. The first record includes
the upload.
"""

from __future__ import annotations

import math
from collections import defaultdict

from drlctl.runtime.errors import RoundFailed
from drlctl.runtime.messages import Round, Upload, Wanted
from drlctl.runtime.training.aggregation.update import MAX_MEASURED
from drlctl.runtime.training.central.tasks import CentralSteps, PackExamples, StoreExamples
from drlctl.runtime.training.common.calls import Invocation, JobNode, Parcel
from drlctl.runtime.training.common.coroutines import wait_until
from drlctl.runtime.training.common.loop import JobLoop, RoundResult
from drlctl.runtime.training.common.tasks import Held


def offer_examples(node: JobNode) -> None:
    """Let the server fetch this client's examples. No other architecture accepts that call."""

    async def upload(wanted: Wanted, _: Invocation) -> Parcel:
        reply = Upload(joules=node.ports.take_joules(0.0))
        if wanted.first == node.prepared.num_examples:
            return Parcel(reply)
        return Parcel(reply, (await node.compute(PackExamples(first=wanted.first))).payload)

    node.handlers[Wanted] = upload


class CentralServer(JobLoop):
    """The server of one job."""

    joining = "uploaded all examples"

    def __init__(self, node: JobNode) -> None:
        super().__init__(node)
        self.waits_for_evaluation = True
        self._held = dict.fromkeys(node.clients, Held(num=0, total=0)) | node.prepared.held
        self._metrics = defaultdict[str, float](float)
        """Measurements since `_since_s`, the time of the last record or of the start."""
        self._since_s = node.now_s
        self._begin_by_s = math.inf
        """The limit of the join deadline once a quorum has uploaded.

        It keeps a client from postponing training for ever.
        """
        for name in node.clients:
            node.spawn(self._follow_client(name))

    @property
    def joined(self) -> tuple[str, ...]:
        """The clients whose upload is complete."""
        return tuple(
            name for name in self.node.clients if self._held[name].num == self._held[name].total > 0
        )

    async def run_round(self, order: Round) -> RoundResult:
        """Take tau steps on the examples that are here."""
        if not (clients := self.joined):
            raise RoundFailed("all clients have restarted with other examples; start the job again")
        done = await self.node.compute(
            CentralSteps(tau=order.tau, weights=self.weights, clients=clients)
        )
        metrics = self._metrics | {
            "loss": done.loss,
            "compute_s": done.compute_s,
            "lasted_s": self.node.now_s - self._since_s,
        }
        self._metrics.clear()
        self._since_s = self.node.now_s
        return done.weights, self.make_record(clients, self.node.clients, metrics)

    async def _follow_client(self, name: str) -> None:
        """Fetch the examples that are missing.

        If the client restarts with another number of examples, all are fetched anew.
        """
        node = self.node
        await wait_until(lambda: name in node.members)
        member = node.members[name]
        while await wait_until(
            lambda: not self._held[name].num == self._held[name].total == member.joined.num_examples
        ):
            if self._held[name].total != member.joined.num_examples:
                self._held[name] = Held(num=0, total=member.joined.num_examples)
            try:
                await self._fetch_chunk(name, self._held[name])
                if name in self.joined:
                    # It is empty, and reports the energy of the last one.
                    await self._fetch_chunk(name, self._held[name])
            except RoundFailed as exc:
                node.refused["unusable_examples"] += 1
                self.message = f"examples of {name} were refused: {exc}"
                await node.sleep(self.job.step_deadline_s)

    async def _fetch_chunk(self, name: str, held: Held) -> None:
        node = self.node
        reply, payload = await node.call(
            name, lambda: Parcel(Wanted(first=held.num)), Upload, retry_s=self.job.step_deadline_s
        )
        self._metrics["joules"] += min(reply.joules, MAX_MEASURED)
        if held.num == held.total:
            return

        stored = await node.compute(
            StoreExamples(client=name, first=held.num, total=held.total, payload=payload)
        )
        self._held[name] = stored.held
        self._metrics["raw_bytes"] += stored.new_bytes
        if self.phase == "joining":  # the deadline moves on while uploads make progress
            self._metrics["transfer_s"] = node.now_s - self._since_s
            if len(self.joined) >= self.quorum:
                self._begin_by_s = min(self._begin_by_s, node.now_s + self.job.join_deadline_s)
            self.join_by_s = min(
                self._begin_by_s, max(self.join_by_s, node.now_s + self.job.round_deadline_s)
            )
