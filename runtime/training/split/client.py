"""The client in split learning: runs the layers before the cut, and exchanges activations and gradients.

Join ──part──► SplitTask ─► activations ──gradients──► SplitTask ─► activations of the next step ──► ... ─► part ──done
The field `leg` of a message is its kind. A `part` has the weights of the layers before the cut. A SplitTask asks the training thread
for the answer to a message, and has that message's leg as its `segment`.
If the labels stay on the device, the server answers `activations` with `logits`, and gets `logit_gradients` before it sends `gradients`.

A message without an answer is sent again unchanged, and the server computes it once. The client accepts only the answer to its last
message, so no gradient is applied twice.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from drlctl.runtime.messages import Declined, FitJob, FitPhase, FitReport, SplitStep
from drlctl.runtime.protocol.events import Instruction, Received, TrainingResult
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.role import REJOIN_S, RoleBase
from drlctl.runtime.training.common.tasks import Prepared
from drlctl.runtime.training.split.tasks import SplitDone, SplitTask
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload


@dataclass(slots=True)
class _ClientRound:
    """State of the current round."""

    round: int
    tau: int
    began_at_s: float
    heard: SplitStep
    """The last message received."""
    heard_at_s: float
    sent: SplitStep | None = None
    """The message that awaits an answer; None while computing."""
    payload: Payload = NO_PAYLOAD
    sent_at_s: float = 0.0
    resend_at_s: float = math.inf
    give_up_at_s: float = math.inf
    transfer: int = -1
    """The transfer id of the last message; -1 if it could not be sent."""
    compute_s: float = 0.0
    transfer_s: float = 0.0
    """Sum of the waits for the server's answers, without the time that the server held each message (its `dwell_s`)."""
    sent_bytes: int = 0
    sending_s: float = 0.0
    """Sum of the times in which the radio sent, for the energy."""


class SplitClient(RoleBase):
    """The split client of one job."""

    def __init__(self, job: FitJob, prepared: Prepared, ports: Ports) -> None:
        super().__init__(job, ports)
        self._num_examples = prepared.num_examples
        self._current: _ClientRound | None = None
        self._num_rounds = 0

    # ------------------------------------------------------------ events

    def on_message(self, event: Received) -> list[Instruction]:
        """Messages of the split server, or its refusal to continue."""
        message = event.message
        if event.source != "up" or getattr(message, "client", None) != self._ports.name:
            return []
        if isinstance(message, Declined):
            if self._current is not None and message.round == self._current.round:
                self._current = None
                self._join_at_s = event.at_s
            return []
        if not isinstance(message, SplitStep):
            return []
        ack = self._ports.acknowledge(event) if message.leg != "done" else []  # `done` has no payload
        return [*ack, *self._on_leg(message, event.payload, event.at_s)]

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """Send the computed answer."""
        current = self._current
        if not isinstance(result, SplitDone) or current is None or current.sent is not None or not _is_result_for(result, current.heard):
            return []
        current.compute_s += result.compute_s
        # None is an error, and "weights" and "update" occur only at the server.
        if result.answer is None or result.answer == "weights" or result.answer == "update":  # noqa: PLR1714  # mypy narrows by these
            return self._give_up(current, result.error or f"unexpected result {result.answer}", at_s)
        current.sent = SplitStep(
            request_id=0,
            job=self._job.name,
            client=self._ports.name,
            round=current.round,
            step=result.answer_step,
            leg=result.answer,
            tau=current.tau,
            loss=result.loss,
            dwell_s=at_s - current.heard_at_s,
            metrics=self._collect_metrics(current, at_s) if result.answer == "part" else {},
        )
        current.payload = result.payload
        current.give_up_at_s = at_s + self._job.step_deadline_s * (1 + self._job.step_retries)
        return self._send(current, at_s)

    def tick(self, at_s: float) -> list[Instruction]:
        """Repeat a message without an answer, or give up; without a round, send a Join."""
        current = self._current
        if current is not None:
            if at_s < current.resend_at_s:
                return []
            if at_s >= current.give_up_at_s and current.sent is not None:
                return self._give_up(current, f"the server did not answer {current.sent.leg} of step {current.sent.step} in time", at_s)
            return self._send(current, at_s)
        return self._join(self._num_examples, at_s)

    def on_upstream_lost(self, at_s: float) -> list[Instruction]:
        """Repeat the last message soon."""
        if self._current is not None and self._current.sent is not None:
            self._current.resend_at_s = min(self._current.resend_at_s, at_s + REJOIN_S)
        return []

    def on_undelivered(self, transfer_id: int, at_s: float) -> list[Instruction]:
        """Schedule a retry if the undelivered transfer was the last message."""
        if self._current is not None and transfer_id == self._current.transfer:
            self._current.resend_at_s = at_s + REJOIN_S
        return []

    @property
    def next_tick_at_s(self) -> float:
        """Time of the next repetition or Join."""
        if self._current is None:
            return self._join_at_s
        return self._current.resend_at_s

    def report(self, request_id: int, since_round: int) -> FitReport:
        """The phase and the number of rounds, without records."""
        phase: FitPhase = "training" if self._num_rounds or self._current is not None else "joining"
        tau = self._current.tau if self._current is not None else 0
        return FitReport(request_id=request_id, job=self._job.name, phase=phase, round=self._num_rounds, tau=tau)

    # ------------------------------------------------------------ details

    def _on_leg(self, message: SplitStep, payload: Payload, at_s: float) -> list[Instruction]:
        current = self._current
        if message.leg == "part":
            if current is not None and (current.round, current.heard.leg) == (message.round, "part"):
                return []  # a repeated message at the start of the round
            self._current = _ClientRound(round=message.round, tau=message.tau, began_at_s=at_s, heard=message, heard_at_s=at_s)
            return [self._make_task(message, payload)]
        if current is None or current.sent is None or not _follows(message, current.sent, self._job.labels_stay):
            return []
        current.transfer_s += max(0.0, at_s - current.sent_at_s - message.dwell_s)
        if message.leg == "done":
            self._current = None
            self._num_rounds += 1
            self._join_at_s = at_s + REJOIN_S
            return []
        current.heard = message
        current.heard_at_s = at_s
        current.sent = None
        current.resend_at_s = math.inf
        return [self._make_task(message, payload)]

    def _make_task(self, message: SplitStep, payload: Payload) -> SplitTask:
        return SplitTask(
            job=self._job.name,
            client=self._ports.name,
            round=message.round,
            step=message.step,
            tau=message.tau,
            segment=message.leg,
            payload=payload,
        )

    def _send(self, current: _ClientRound, at_s: float) -> list[Instruction]:
        assert current.sent is not None
        sent = self._ports.up(current.sent, current.payload, at_s)
        current.transfer = sent.transfer_id if sent is not None else -1
        current.resend_at_s = at_s + (self._job.step_deadline_s if sent is not None else REJOIN_S)
        if sent is None:
            return []
        current.sent_at_s = at_s
        current.sent_bytes += sent.num_bytes
        current.sending_s += sent.sending_s
        return [sent.send]

    def _give_up(self, current: _ClientRound, reason: str, at_s: float) -> list[Instruction]:
        self._current = None
        self._join_at_s = at_s + REJOIN_S
        return self._decline(current.round, reason)

    def _collect_metrics(self, current: _ClientRound, at_s: float) -> dict[str, float]:
        """Cost of the round so far, without the last message."""
        joules = self._ports.joules(current.compute_s, current.sent_bytes, current.sending_s)
        return {"compute_s": current.compute_s, "transfer_s": current.transfer_s, "dwell_s": at_s - current.began_at_s, "joules": joules}


def _is_result_for(done: SplitDone, heard: SplitStep) -> bool:
    return (done.round, done.segment, done.step) == (heard.round, heard.leg, heard.step)


def _follows(message: SplitStep, sent: SplitStep, labels_stay: bool) -> bool:
    """Whether the message answers the last one sent."""
    due = {"activations": "logits" if labels_stay else "gradients", "logit_gradients": "gradients", "part": "done"}
    return (message.round, message.step, message.leg) == (sent.round, sent.step, due[sent.leg])
