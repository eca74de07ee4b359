"""The client in federated learning: takes local steps on its own data in each round, and sends the update.

Join (repeated) ──Round──► LocalSteps ──► LocalDone ──► Contribution or Declined
                                   └── deadline passed, or a newer round ──► CancelLocal

Join, Contribution (the update) and Declined go up to the aggregator, which sends Round. LocalSteps and CancelLocal go to this node's
training thread, which answers with LocalDone. A Join says that the client is ready, or during a round that it is alive.
"""

from __future__ import annotations

import math

import msgspec

from drlctl.runtime.messages import MASKED, Contribution, FitJob, FitPhase, FitReport, JobView, Round, Score
from drlctl.runtime.protocol.events import Instruction, Received, TrainingResult
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.role import REJOIN_S, RoleBase
from drlctl.runtime.training.common.tasks import Prepared
from drlctl.runtime.training.federated.job_view import ClientJobView
from drlctl.runtime.training.federated.tasks import CancelLocal, LocalDone, LocalSteps, StepsTaken
from drlctl.runtime.transport.codecs.payload import Payload

ALIVE_S = 4.0
"""Interval between the keep-alive Joins of a client that trains on its own data."""
FIRST_JOIN_S = 0.2
"""Interval between Joins before the first round of a job on own data. The server starts later, and misses the earlier Joins."""


class FederatedClient(RoleBase):
    """One client of one job."""

    def __init__(self, job: FitJob, prepared: Prepared, ports: Ports) -> None:
        super().__init__(job, ports)
        self._name = ports.name
        self._num_examples = prepared.num_examples
        self._round: Round | None = None
        """The round in progress; None between rounds."""
        self._arrived_at_s = 0.0
        self._num_rounds = 0
        """Number of rounds in which the client has computed an update."""
        self._last_round = -1
        """Number of the last round that has ended here, with or without an update."""
        self._transfer: int | None = None
        """Id of the transfer of the last update that was sent."""
        self._sent_round = -1
        """Round of the last update, or -1 if it was not sent. The compressor keeps its state only after an update that was sent."""
        self._last_update: tuple[Contribution, Payload] | None = None
        """The last update. It is sent again if it may be lost (`_is_lost`) and the aggregator repeats its round."""
        self._is_lost = False
        self._sent_bytes = 0
        self._sending_s = 0.0
        self._base_digest = prepared.base_digest
        """Digest of the frozen pretrained weights that the client has. Joins carry it, so that the aggregator sends them only if needed."""
        self.job_view = ClientJobView()
        """Progress of the job, for decisions about requests on this node."""

    # ------------------------------------------------------------ events

    def on_message(self, event: Received) -> list[Instruction]:
        """Rounds from the aggregator."""
        message = event.message
        if event.source != "up" or not isinstance(message, Round) or message.client != self._name:
            return []
        out = self._ports.acknowledge(event)
        # During a round, only a client with its own data sends Joins, because its aggregator stops waiting for silent ones.
        self._join_at_s = event.at_s + ALIVE_S if self._job.data.is_own else math.inf
        if self._round is not None and message.round == self._round.round:
            return out  # a repeated message of the current round
        if self._round is None and message.round == self._last_round:
            self._join_at_s = event.at_s + REJOIN_S
            return [*out, *self._send_again(event.at_s)]  # a repeated message of the last round
        if self._round is not None:
            out.append(CancelLocal(round=self._round.round))
        self._round = message
        self._arrived_at_s = event.at_s
        self.job_view.begin(message, event.at_s)
        steps = LocalSteps(
            job=self._job.name,
            round=message.round,
            tau=message.tau,
            weights=event.payload,
            compare=message.compare,
            sent_round=self._sent_round,
            num_rounds=message.num_rounds,
            scoring=message.scoring,
        )
        return [*out, *self._begin(steps)]

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """Send the update once the local steps are done."""
        if isinstance(result, StepsTaken):
            self.job_view.advance(result.round, result.num_steps)
            return []
        if not isinstance(result, LocalDone) or self._round is None or result.round != self._round.round:
            return []
        self._base_digest = result.base_digest
        number = self._round.round
        tau = self._round.tau
        out = self._score(self._round, result)
        self.job_view.advance(number, tau)
        self._end_round(number, at_s)
        if result.header is None:  # the local steps gave no update
            return [*out, *self._decline(number, result.error)]
        return [*out, *self._contribute(result, at_s)]

    def tick(self, at_s: float) -> list[Instruction]:
        """Send a Join, or cancel local steps whose update would be late."""
        if at_s >= self._round_ends_at_s and self._round is not None:
            number = self._round.round
            self._end_round(number, at_s)
            return [CancelLocal(round=number)]
        is_busy = self._round is not None
        idle_s = FIRST_JOIN_S if self._job.data.is_own and self._last_round < 0 else REJOIN_S
        return self._join(self._num_examples, at_s, base=self._base_digest, again_s=ALIVE_S if is_busy else idle_s, is_busy=is_busy)

    def on_upstream_lost(self, at_s: float) -> list[Instruction]:
        """The last update may be lost. Current local steps continue, because their update may still count."""
        self._is_lost = True
        return []

    def on_undelivered(self, transfer_id: int, at_s: float) -> list[Instruction]:
        """The update was not sent, so the compressor's state after it is discarded."""
        if transfer_id == self._transfer:
            self._sent_round = -1
            self._is_lost = True
        return []

    @property
    def next_tick_at_s(self) -> float:
        """Time of the next Join, or the round's deadline."""
        return min(self._join_at_s, self._round_ends_at_s)

    def report(self, request_id: int, since_round: int) -> FitReport:
        """The phase and the number of rounds, without records."""
        phase: FitPhase = "training" if self._num_rounds or self._round is not None else "joining"
        tau = self._round.tau if self._round is not None else 0
        return FitReport(request_id=request_id, job=self._job.name, phase=phase, round=self._num_rounds, tau=tau)

    def view(self, at_s: float) -> JobView | None:
        """Progress of the job, for decisions about requests on this node."""
        return self.job_view.view(at_s, self._ports.unacknowledged_bytes(self._transfer) if self._transfer is not None else 0)

    # ------------------------------------------------------------ details

    def _begin(self, steps: LocalSteps) -> list[Instruction]:
        """First instructions of a round. Subclasses override it."""
        return [steps]

    def _end_round(self, number: int, at_s: float) -> None:
        """Become idle, and join again unless the next round comes soon."""
        self._round = None
        self._last_round = number
        self._join_at_s = at_s + REJOIN_S

    def _score(self, message: Round, done: LocalDone) -> list[Instruction]:
        """Send the results on the held-back examples, if the round has any."""
        if done.tally is None and not done.outcomes:
            return []
        score = Score(job=self._job.name, client=self._name, num_rounds=message.num_rounds, tally=done.tally, outcomes=done.outcomes)
        return self._ports.up_control(score)

    @property
    def _round_ends_at_s(self) -> float:
        """The round's deadline. Later updates would be refused."""
        if self._round is None:
            return math.inf
        return self._arrived_at_s + self._round.reply_within_s

    def _contribute(self, done: LocalDone, at_s: float) -> list[Instruction]:
        self._num_rounds += 1
        return self._send(self._describe(done, at_s), done.payload, at_s)

    def _describe(self, done: LocalDone, at_s: float) -> Contribution:
        """The Contribution message that carries an update's payload, with the round's measurements."""
        assert done.header is not None
        joules = self._ports.joules(done.compute_s, self._sent_bytes, self._sending_s)  # `_sending_s` is of the last update
        measured = {"dwell_s": at_s - self._arrived_at_s, "compute_s": done.compute_s, "joules": joules}
        header = msgspec.structs.replace(done.header, metrics=done.header.metrics | measured)
        return Contribution(
            request_id=0,
            job=self._job.name,
            header=header,
            compressor=MASKED if self._job.secure_aggregation else self._job.compressor,
            parameters=done.parameters,
            estimate=done.estimate,
        )

    def _send(self, message: Contribution, payload: Payload, at_s: float) -> list[Instruction]:
        self._last_update = message, payload
        sent = self._ports.up(message, payload, at_s)
        self._sent_round = message.header.round if sent is not None else -1
        self._is_lost = sent is None
        if sent is None:
            return []
        self._transfer = sent.transfer_id
        self._sent_bytes = sent.num_bytes
        self._sending_s = sent.sending_s
        return [sent.send]

    def _send_again(self, at_s: float) -> list[Instruction]:
        """Repeat the last update if it may be lost. The aggregator accepts only one."""
        if self._last_update is None or not self._is_lost or self._last_update[0].header.round != self._last_round:
            return []
        return self._send(*self._last_update, at_s)
