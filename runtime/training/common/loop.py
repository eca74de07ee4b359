"""The loop of every training job, which runs on its server.

It handles rounds, retries, the aggregation frequency (tau), evaluation, records and checkpoints.

An architecture subclasses `JobLoop` and implements `run_round`. Start reading at `_train`.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.runtime.errors import RoundFailed
from drlctl.runtime.messages import FitPhase, FitReport, Round, RoundRecord
from drlctl.runtime.training.aggregation.update import cap_claimed_examples
from drlctl.runtime.training.common.calls import MAX_REASON_CHARS, STALLED, JobNode
from drlctl.runtime.training.common.coroutines import wait_until
from drlctl.runtime.training.common.tasks import Evaluate, Save
from drlctl.runtime.training.tau.adaptive import LossSurface
from drlctl.runtime.training.tau.control import AdaptiveTau, TauState, make_round_report
from drlctl.runtime.training.tau.flexible_epochs import (
    count_overhead_steps,
    count_used_rounds,
    limit_tau,
)
from drlctl.runtime.transport.frames import MAX_HEADER_BYTES

UNSAVED_ROUNDS = 2
"""Rounds that a crash can lose: one being evaluated and the current one.

Each may have had as many attempts as the job allows.
"""
GATHER_S = 10.0
"""Time after which a job on the clients' own data begins with only a quorum.

Clients load their data before the server starts.
"""
REASONS_BYTES = 4000
"""Room in a message for the reasons why clients or attempts were left out."""
REPORT_BYTES = MAX_HEADER_BYTES - 1024
"""Limit on the records in a report, which is a header without tensors.

The session requests the rest after the last record it received.
"""

RoundResult = tuple[np.ndarray, RoundRecord]
"""The new weights float32 [P], and the record of their round."""


class JobLoop(ABC):
    """The server of one job.

    It continues from the checkpoint in `node.prepared`, if there is one.
    """

    joining = "joined"
    """What clients must have done before the first round, for the error message."""

    def __init__(self, node: JobNode) -> None:
        job = node.job
        prepared = node.prepared
        assert prepared.weights is not None, "the server needs initial weights"
        self.node = node
        self.job = job
        self.weights = prepared.weights
        self.records = list(prepared.records)
        self.num_rounds = len(self.records)
        """Rounds with new weights. The last one has no record while `is_evaluating`."""
        self._saved_rounds = sum(1 - record.used_rounds for record in self.records)
        """The rounds that shorter epochs have saved; negative after longer ones."""
        self._length = 1.0
        """The factor on the epochs of the present round."""
        self._overhead_steps = 0.0
        self.is_evaluating = False
        is_tau_by_loss = job.tau.rule == "decided" and not job.has_flexible_epochs
        self.waits_for_evaluation = job.target_accuracy is not None or is_tau_by_loss
        """Whether the next round depends on the evaluation. Otherwise clients train meanwhile."""
        self.initial_loss = prepared.initial_loss
        self.quorum = math.ceil(job.quorum_fraction * len(node.clients))
        self.join_by_s = node.now_s + job.join_deadline_s
        self.phase: FitPhase = "joining"
        self.message = ""
        """The last error."""
        self.decided_tau = (
            self.records[-1].tau if self.records and self.records[-1].tau_by == "policy" else 0
        )
        """The tau that a policy has asked for last; 0 if none has."""
        self._rule: AdaptiveTau | None = None
        self._tau = TauState(tau=job.tau.tau)
        if job.tau.rule == "adaptive":
            self._rule = AdaptiveTau(
                learning_rate=job.local.learning_rate,
                budget=job.tau.budget_s,
                phi=job.tau.phi,
                max_tau=job.tau.max_tau,
            )
            self._tau = prepared.tau or self._rule.start()

        self._began_at_s = node.now_s - (self.records[-1].at_s if self.records else 0.0)
        unsaved = UNSAVED_ROUNDS * job.max_failed_rounds if self.records else 0
        # Above those of an earlier start, with or without a checkpoint.
        self._attempt = max(prepared.attempt + unsaved, int(node.now_s))

    async def run(self) -> None:
        """Run the job until it is done or has failed."""
        try:
            if not self._is_over:
                await self.wait_for_clients()
                self.phase = "training"
                await self._train()
            self.phase = "done"
        except RoundFailed as exc:
            self.phase = "failed"
            self.message = str(exc)

    async def _train(self) -> None:
        last_at_s = self.node.now_s - self._began_at_s
        while not self._is_over:
            weights, record = await self._retry_round()
            if self.job.tau.rule == "decided":
                record = self._measure_overhead(record, lasted_s=record.at_s - last_at_s)
            last_at_s = record.at_s
            self.num_rounds = record.round
            self._saved_rounds += 1 - record.used_rounds
            if self._rule is not None:
                surface = LossSurface(*record.surface) if record.surface else None
                costs = make_round_report(
                    record.tau, record.compute_s, record.transfer_s + record.waiting_s, surface
                )
                self._tau = self._rule.next(self._tau, costs)
            if self._tau.discard:
                record.left_out["its result"] = "adaptive tau discards weights that have diverged"
                record = replace(record, surface=None)
            else:
                self.weights = weights

            saving = self._evaluate_and_save(record)
            self.node.spawn(saving)
            if self.waits_for_evaluation:
                await wait_until(lambda: not self.is_evaluating)
        await wait_until(lambda: saving not in self.node.waiting)

    async def _retry_round(self) -> RoundResult:
        failures: dict[str, str] = {}
        while True:
            tau_by = "adaptive" if self.job.tau.rule == "adaptive" else "configuration"
            if self.job.tau.rule == "decided":
                tau_by = "policy" if self.decided_tau else tau_by
                self._follow_decided_tau()

            try:
                weights, record = await self.run_round(self.make_order())
            except RoundFailed as exc:
                failures[f"attempt {len(failures) + 1}"] = str(exc)
                if len(failures) == self.job.max_failed_rounds:
                    raise RoundFailed(
                        f"{len(failures)} rounds failed in a row, the last one: {exc}"
                    ) from exc
                self.message = f"round {self.num_rounds + 1} failed and is repeated: {exc}"
            else:
                self.message = ""
                return weights, replace(
                    record, tau_by=tau_by, left_out=shorten_reasons(failures | record.left_out)
                )

    def _follow_decided_tau(self) -> None:
        """Set the local steps of the next attempt."""
        job = self.job
        tau = min(self.decided_tau or self._tau.tau, job.tau.max_tau)
        if job.has_flexible_epochs:
            claims = {name: each.joined.num_examples for name, each in self.node.members.items()}
            largest = max(cap_claimed_examples(claims, job.max_claim).values(), default=0)
            epoch_steps = job.local.count_steps(tau, largest)
            tau = limit_tau(self.decided_tau, epoch_steps, self._rounds_left)
            self._length = tau / epoch_steps
        self._tau = replace(self._tau, tau=tau)

    def _measure_overhead(self, record: RoundRecord, lasted_s: float) -> RoundRecord:
        """Note a round's overhead for the policy, and return the record with the budget it used."""
        self._overhead_steps = count_overhead_steps(record.tau, record.compute_s, lasted_s)
        if self._length == 1:
            return record
        return replace(record, used_rounds=count_used_rounds(record, lasted_s, self._length))

    async def _evaluate_and_save(self, record: RoundRecord) -> None:
        """Complete and publish a round's record, and write the checkpoint.

        The job continues if either fails.
        """
        attempt = self._attempt
        if (
            self._is_over
            or record.round % self.job.evaluate_every == 0
            or self.job.target_accuracy is not None
        ):
            self.is_evaluating = True
            try:
                record = await self.evaluate(record)
            except RoundFailed as exc:
                self.message = f"round {record.round} was not evaluated: {exc}"
            self.is_evaluating = False

        self.records.append(record)
        try:
            await self.node.compute(
                Save(
                    weights=self.weights,
                    records=tuple(self.records),
                    attempt=attempt,
                    tau=self._tau,
                )
            )
        except RoundFailed as exc:
            self.message = f"not saved: {exc}"

    # ------------------------------------------------------------ what architectures define

    @abstractmethod
    async def run_round(self, order: Round) -> RoundResult:
        """Train for one round from `weights`. Raise RoundFailed to have it repeated.

        Wait until `is_evaluating` is false before changing the trainer's state, which belongs to
        the last round's checkpoint until then.
        """

    async def evaluate(self, record: RoundRecord) -> RoundRecord:
        """Add the accuracy and loss of `weights` to their record."""
        done = await self.node.compute(Evaluate(weights=self.weights))
        return replace(record, accuracy=done.accuracy, test_loss=done.test_loss)

    @property
    def joined(self) -> tuple[str, ...]:
        """The clients that can take part in a round."""
        return tuple(name for name in self.node.clients if name in self.node.members)

    async def wait_for_clients(self) -> None:
        """Wait for all clients, or for a quorum at the deadline. Raises RoundFailed without one."""
        node = self.node
        gathered_at_s = node.now_s + GATHER_S if self.job.data.is_own else math.inf

        def is_complete() -> bool:
            return len(self.joined) >= (
                self.quorum if node.now_s >= gathered_at_s else len(node.clients)
            )

        while node.now_s < self.join_by_s and not is_complete():
            await wait_until(is_complete, self.join_by_s)
        if len(self.joined) < max(1, self.quorum):
            raise RoundFailed(
                f"only {', '.join(self.joined) or 'no client'} {self.joining} in time; expected at"
                f" least {self.quorum}"
            )

    # ------------------------------------------------------------ what architectures use

    def is_last(self, accuracy: float | None = None) -> bool:
        """Whether the job ends with the present weights, if they have this accuracy."""
        target = self.job.target_accuracy
        is_reached = target is not None and accuracy is not None and accuracy >= target
        return is_reached or self._tau.finished or self._rounds_left <= 0

    @property
    def _rounds_left(self) -> float:
        return self.job.rounds - self.num_rounds + self._saved_rounds

    @property
    def _is_over(self) -> bool:
        return self.is_last(self.records[-1].accuracy if self.records else None)

    def make_order(self, **fields: Any) -> Round:
        """The clients' instructions for the next attempt at a round."""
        self._attempt += 1
        losses = (*(record.test_loss for record in reversed(self.records)), self.initial_loss)
        return Round(
            round=self._attempt,
            tau=self._tau.tau,
            compare=self.job.tau.rule == "adaptive",
            num_rounds=self.num_rounds,
            loss=next((loss for loss in losses if loss is not None and math.isfinite(loss)), None),
            drift=self.records[-1].drift if self.records else None,
            length=self._length,
            overhead_steps=self._overhead_steps,
            **fields,
        )

    def make_record(
        self,
        clients: Collection[str],
        drawn: Sequence[str],
        metrics: Mapping[str, float],
        **fields: Any,
    ) -> RoundRecord:
        """The record of the round that ends now, with the node's counters, which it resets.

        `metrics` has the bytes on the uplinks only if they differ from those that this node has
        counted.
        """
        node = self.node
        measured = defaultdict(float, metrics)
        up_bytes = node.up_bytes.total()
        down_bytes = node.down_bytes.total()
        by_wan = self.job.root == "cloud"
        record = RoundRecord(
            round=self.num_rounds + 1,
            tau=self._tau.tau,
            at_s=node.now_s - self._began_at_s,
            clients=tuple(clients),
            missing=tuple(name for name in drawn if name not in clients),
            loss=measured["loss"],
            compute_s=measured["compute_s"],
            transfer_s=measured["transfer_s"],
            waiting_s=max(
                0.0, measured["lasted_s"] - measured["compute_s"] - measured["transfer_s"]
            ),
            up_bytes=(round(metrics.get("uplink_up_bytes", up_bytes)), up_bytes if by_wan else 0),
            down_bytes=(
                round(metrics.get("uplink_down_bytes", down_bytes)),
                down_bytes if by_wan else 0,
            ),
            device_joules=measured["joules"],
            raw_bytes=round(measured["raw_bytes"]),
            serving_s=measured["serving_s"] or None,
            refused=dict(+node.refused),
        )
        node.reset_counters()
        return replace(record, **fields)

    def _explain_waiting(self) -> str:
        """Name the stalled clients for which a round still waits, as it does without a quorum."""
        awaited = (name for name, member in self.node.members.items() if member.awaited)
        stalled = self.node.list_stalled(awaited)
        if not stalled:
            return ""
        return f"round {self.num_rounds + 1} waits for {', '.join(stalled)}: {STALLED}"

    def report(self, request_id: int, since_round: int) -> FitReport:
        """Report the job's progress, with the records after `since_round`.

        It has as many records as fit into a message, but at least one. One record always fits,
        because jobs with too many names are refused (runtime/training/role_assignment.py).
        """
        bare = FitReport(
            request_id=request_id,
            job=self.job.name,
            phase=self.phase,
            round=self.records[-1].round if self.records else 0,
            tau=self._tau.tau,
            joined=self.joined,
            message=(self.message or self._explain_waiting())[:MAX_REASON_CHARS],
            initial_loss=self.initial_loss,
        )
        num_bytes = len(msgspec.msgpack.encode(bare))
        records: list[RoundRecord] = []
        for record in self.records:
            if record.round > since_round:
                num_bytes += len(msgspec.msgpack.encode(record))
                if records and num_bytes > REPORT_BYTES:
                    break
                records.append(record)
        return replace(bare, records=tuple(records))


def shorten_reasons(reasons: Mapping[str, str]) -> dict[str, str]:
    """Give each reason an equal share of REASONS_BYTES.

    A character that is cut in two is dropped.
    """
    return {
        name: reason.encode()[: REASONS_BYTES // len(reasons)].decode(errors="ignore")
        for name, reason in reasons.items()
    }
