"""The server in federated learning: runs rounds until the job is done, sets tau, and keeps the records.

a round:  open ─► closed ─► Aggregate ─► Aggregated ─► next
                                             └─► Evaluate ─► Evaluated ─► record ─► Save        the job's phases: progress.py

The next round begins as soon as there are new weights, so clients train while the server evaluates. It waits for the evaluation if that
affects the round: in jobs with a target accuracy, and if tau is decided with the loss as an input.

If clients have their own data, they do the evaluation. Each Round asks for a Score of its weights, so a record is complete one round later.
Where the server would wait for the evaluation, and after the last round, a Round asks only for a Score.
A final Round carries the job's initial weights. Each client, even one that joined late, then compares old and new on the same examples.
"""

from __future__ import annotations

import math

import msgspec
import numpy as np

from drlctl.runtime.messages import (
    Contribution,
    Declined,
    FitJob,
    FitReport,
    Join,
    Outcomes,
    Round,
    RoundRecord,
    Score,
    Scoring,
    SetTau,
    Tally,
    VersionOutcomes,
)
from drlctl.runtime.protocol.events import Instruction, Received, TrainingResult
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.common.progress import ServerProgress
from drlctl.runtime.training.common.role import RoleBase
from drlctl.runtime.training.common.tasks import Prepared, Save, Saved
from drlctl.runtime.training.federated.rounds import Collected, Rounds
from drlctl.runtime.training.federated.scores import pool_tallies
from drlctl.runtime.training.federated.tasks import Aggregate, Aggregated, Decoded, Evaluate, Evaluated
from drlctl.runtime.training.tau.control import AdaptiveTau, FixedTau, TauController, TauState, make_round_report
from drlctl.runtime.training.transfer.base_model import BaseModel

UNSAVED_ROUNDS = 2
"""Rounds that a crash can lose: one being evaluated and the current one. Each may have had as many attempts as the job allows."""
GATHER_S = 10.0
"""Time after which a job on the clients' own data begins with only a quorum. Clients load their data before the server starts."""


class FederatedServer(RoleBase):
    """The server of one job."""

    def __init__(self, job: FitJob, clients: tuple[str, ...], prepared: Prepared, ports: Ports, at_s: float) -> None:
        super().__init__(job, ports)
        assert prepared.weights is not None, "the server needs initial weights"
        self._weights: np.ndarray = prepared.weights
        self._clients = clients
        self._initial_loss = prepared.initial_loss
        self._rounds = self._make_rounds(clients, prepared.num_parameters)
        self._rounds.base = BaseModel.from_vector(prepared.base) if prepared.base is not None else None
        self._tau_rule = _make_controller(job)
        self._asks_for_estimates = job.tau.rule == "adaptive" and job.architecture != "hierarchical"
        """Whether clients estimate their loss surface for adaptive tau. Edge aggregators do not forward gradients."""
        self._tau = prepared.tau or self._tau_rule.start()
        """The current tau, and the state of the rule that chooses it."""
        if job.tau.rule == "fixed":  # the checkpoint may be from a start with another tau
            self._tau = msgspec.structs.replace(self._tau, tau=job.tau.tau)
        self._waits_for_evaluation = job.target_accuracy is not None or job.tau.rule == "decided"
        """Whether the next round waits for the evaluation of the last one."""
        unsaved = UNSAVED_ROUNDS * job.max_failed_rounds if prepared.records else 0
        self._attempt = max(prepared.attempt + unsaved, int(at_s))  # above the numbers of an earlier start, with or without a folder
        """The id of the last Round message. Every attempt gets a new one, so it is not the number of the round in the records."""
        self._progress = ServerProgress(job, prepared.records, at_s, finished=self._tau.finished)
        self._collected: Collected | None = None
        """The round that is being aggregated."""
        self._unsaved: Save | None = None
        """Task to save the round that is being evaluated. So it is not None exactly while an evaluation is outstanding."""
        self._scores: dict[str, Tally] = {}
        """Client -> its score of the current weights."""
        self._first_weights = prepared.first_weights
        """The weights with which the job began, also after a restart."""
        self._is_comparing = False
        """Whether the final round has begun, in which clients compare the job's first weights with its last."""
        self._by_client: dict[str, Outcomes] = {}
        """Client -> numbers of its examples that get the right answer from: neither weights, only the last, only the first, both."""
        self._by_class: np.ndarray = np.zeros((len(job.data.classes), 4), np.int64)
        """Outcomes of each class, summed over the clients. The per-class Outcomes of a single client are not kept."""
        self._gathered_at_s = at_s + GATHER_S if job.data.is_own else math.inf
        """From this time on, a quorum of joined clients is enough to begin."""

    # ------------------------------------------------------------ events

    def on_message(self, event: Received) -> list[Instruction]:
        """Joins and contributions of clients, and decisions on tau."""
        match event.message:
            case Join() if event.source == "down":
                return [*self._rounds.join(event.message, event.peer, event.at_s), *self._advance(event.at_s)]
            case Contribution() if event.source == "down":
                return self._rounds.on_contribution(event, event.message)
            case Declined() if event.source == "down":
                return [*self._rounds.on_declined(event.message, event.at_s), *self._advance(event.at_s)]
            case Score() if event.source == "down":
                self._on_score(event.message)
                return []
            case SetTau(tau=tau):
                self._progress.request_tau(tau)
                return []
            case _:
                return []

    def on_done(self, result: TrainingResult, at_s: float) -> list[Instruction]:
        """Results of the trainer."""
        match result:
            case Decoded():
                self._rounds.on_decoded(result)
                return self._advance(at_s)
            case Aggregated():
                return self._on_aggregated(result, at_s)
            case Evaluated():
                return self._on_evaluated(result, at_s)
            case Saved(error=error):
                self._progress.note_saved(error)
                return []
            case _:
                return []

    def tick(self, at_s: float) -> list[Instruction]:
        """Check the deadlines of joining and of the current round."""
        return [*self._rounds.poll(at_s), *self._advance(at_s)]

    @property
    def next_tick_at_s(self) -> float:
        """The next deadline."""
        if self._progress.phase == "joining":
            return self._progress.join_by_s
        if self._progress.phase == "training":
            return self._rounds.deadline_at_s
        return math.inf

    @property
    def weights(self) -> np.ndarray:
        """The weights after the last round."""
        return self._weights

    def report(self, request_id: int, since_round: int) -> FitReport:
        """Progress of the job, with records of rounds after `since_round`."""
        report = self._progress.report(request_id, since_round, tau=self._tau.tau, joined=self._rounds.joined)
        return msgspec.structs.replace(report, initial_loss=self._initial_loss)

    # ------------------------------------------------------------ from round to round

    def _make_rounds(self, clients: tuple[str, ...], num_parameters: int) -> Rounds:
        return Rounds(self._job, clients, num_parameters, self._ports)

    def _advance(self, at_s: float) -> list[Instruction]:
        """Begin, aggregate or repeat a round if that is due."""
        rounds = self._rounds
        num_awaited = rounds.num_expected if at_s < self._gathered_at_s else rounds.quorum
        if self._progress.try_to_begin(rounds.joined, num_awaited, rounds.quorum, at_s):
            return self._open(at_s)
        if self._progress.phase != "training" or self._collected is not None:
            return []
        if self._job.data.is_own and self._unsaved is not None and rounds.phase in {"closed", "failed"}:
            return self._on_scored(at_s)  # the round has ended, and has brought the scores that the last record waits for
        if rounds.only_scores:  # such a round has no updates, so it is neither aggregated nor repeated
            return []
        if rounds.phase == "closed":
            if self._unsaved is None:  # else the updates wait for the last round's evaluation
                return self._aggregate(at_s)
            return []
        if rounds.phase == "failed":
            return self._retry(at_s, rounds.failure)
        return []

    def _on_scored(self, at_s: float) -> list[Instruction]:
        """Complete the record of the current weights. If they are final, first have the clients compare them with the initial weights."""
        accuracy, loss = pool_tallies(self._scores.values())
        if not self._is_comparing and (self._progress.is_over or self._progress.reaches_target(accuracy)):
            self._is_comparing = True
            return self._open(at_s)
        return self._on_evaluated(Evaluated(job=self._job.name, accuracy=accuracy, test_loss=loss), at_s)

    def _open(self, at_s: float) -> list[Instruction]:
        self._attempt += 1
        tau = self._progress.choose_tau(otherwise=self._tau.tau)
        self._tau = TauState(tau=tau, spent=self._tau.spent, surface=self._tau.surface)  # clears `discard` and `finished`
        records = self._progress.records
        message = Round(
            request_id=0,
            job=self._job.name,
            client="",
            round=self._attempt,
            tau=tau,
            reply_within_s=self._job.round_deadline_s,
            compare=self._asks_for_estimates,
            num_rounds=self._progress.num_rounds,
            loss=self._find_last_loss(),
            drift=records[-1].drift if records else None,
            scoring=self._choose_scoring(),
        )
        if self._is_comparing and self._first_weights is not None:
            return self._rounds.open(message, self._first_weights, at_s)
        return self._rounds.open(message, self._weights, at_s)

    def _choose_scoring(self) -> Scoring:
        """What clients with their own data measure in the next round.

        `first`: they score the weights, and then train. `only`: they do not train. `compare`: the final round. `no`: nothing.
        """
        if self._job.data.is_own and not self._progress.num_rounds:
            return "first"
        if not self._job.data.is_own or self._unsaved is None:
            return "no"
        if self._is_comparing:
            return "compare"
        if self._waits_for_evaluation or self._progress.is_over:
            return "only"
        return "first"

    def _on_score(self, score: Score) -> None:
        """Record a client's score. A hierarchical job accepts any name, because the server knows only how many devices there are."""
        is_client = score.client in self._clients or self._job.architecture == "hierarchical"
        known = self._by_client if self._is_comparing else self._scores
        if (
            not is_client
            or score.num_rounds != self._progress.num_rounds
            or score.client in known
            or len(known) >= self._job.data.num_clients
        ):
            return
        if not self._is_comparing and score.tally is not None:
            self._scores[score.client] = score.tally
        if self._is_comparing and score.outcomes:
            self._by_client[score.client] = np.sum(score.outcomes, axis=0).tolist()
            if len(score.outcomes) == len(self._by_class):
                self._by_class += score.outcomes

    def _find_last_loss(self) -> float | None:
        """The loss of the last evaluated weights. Excludes diverged rounds, whose weights are discarded."""
        evaluated = [record.test_loss for record in reversed(self._progress.records)]
        return next((loss for loss in (*evaluated, self._initial_loss) if loss is not None and math.isfinite(loss)), None)

    def _retry(self, at_s: float, reason: str) -> list[Instruction]:
        if self._progress.try_again(reason):
            return self._open(at_s)
        return []

    def _aggregate(self, at_s: float) -> list[Instruction]:
        self._collected = collected = self._rounds.take(at_s)
        task = Aggregate(
            job=self._job.name,
            weights=self._weights,
            updates=collected.updates,
            estimates=collected.estimates,
            gradients=collected.gradients,
            sampled=collected.sampled,
            places=tuple(map(self._clients.index, collected.clients)),
        )
        return [task]

    def _on_aggregated(self, result: Aggregated, at_s: float) -> list[Instruction]:
        """Take the new weights, choose the next tau and add the record. Then evaluate, save or open the next round, as is due."""
        collected = self._collected
        self._collected = None
        if collected is None:
            return []
        if result.weights is None:
            return self._retry(at_s, result.error)
        record = self._record(collected, result, at_s)
        if self._job.data.is_own and not self._progress.num_rounds:
            _, self._initial_loss = pool_tallies(self._scores.values())  # the first round has scored the initial weights
        self._scores = {}
        others_s = collected.transfer_s + record.waiting_s
        self._tau = self._tau_rule.next(self._tau, make_round_report(record.tau, collected.compute_s, others_s, result.surface))
        if not self._tau.discard:
            self._weights = result.weights
        else:
            self._progress.left_out["its result"] = "adaptive tau discards weights that have diverged"
        self._progress.left_out |= collected.left_out
        evaluated = self._progress.next_is_evaluated or self._tau.finished
        self._progress.add(record, finished=self._tau.finished, then_evaluated=evaluated, then_saved=True)
        save = Save(job=self._job.name, weights=self._weights, records=self._progress.records, attempt=self._attempt, tau=self._tau)
        if not evaluated:
            return [*self._open_next(at_s), save]
        self._unsaved = save
        if self._job.data.is_own:  # the clients evaluate, so a round opens even after the last one
            return self._open(at_s)
        evaluate = Evaluate(job=self._job.name, weights=self._weights)
        if self._waits_for_evaluation:
            return [evaluate]
        return [*self._open_next(at_s), evaluate]

    def _on_evaluated(self, result: Evaluated, at_s: float) -> list[Instruction]:
        """Complete the last round's record and save it. Then open or aggregate the next round, if that has waited for the evaluation."""
        save = self._unsaved
        self._unsaved = None
        if save is None:
            return []
        if self._is_comparing:
            comparison = VersionOutcomes(self._by_class.tolist(), self._by_client)
        else:
            comparison = None
        self._progress.add_evaluation(result.accuracy, result.test_loss, result.error, held_back=dict(self._scores), comparison=comparison)
        out = self._open_next(at_s) if self._waits_for_evaluation else []
        return [*out, msgspec.structs.replace(save, records=self._progress.records), *self._advance(at_s)]

    def _open_next(self, at_s: float) -> list[Instruction]:
        if self._progress.is_over:
            return []
        return self._open(at_s)

    def _record(self, collected: Collected, result: Aggregated, at_s: float) -> RoundRecord:
        sums = collected.sums
        relayed = self._job.architecture not in {"hierarchical", "split"}  # the same frames cross both links
        up = collected.up_bytes if relayed else round(sums.get("uplink_up_bytes", 0.0))
        down = collected.down_bytes if relayed else round(sums.get("uplink_down_bytes", 0.0))
        surface = result.surface
        by_wan = self._job.root == "cloud"
        return RoundRecord(
            round=self._progress.num_rounds + 1,
            tau=self._tau.tau,
            at_s=self._progress.compute_elapsed_s(at_s),
            clients=collected.clients,
            missing=collected.missing,
            loss=collected.loss,
            compute_s=collected.compute_s,
            transfer_s=collected.transfer_s,
            waiting_s=max(0.0, collected.lasted_s - collected.compute_s - collected.transfer_s),
            up_bytes=(up, collected.up_bytes if by_wan else 0),
            down_bytes=(down, collected.down_bytes if by_wan else 0),
            device_joules=sums.get("joules", 0.0),
            refused=collected.refused,
            raw_bytes=round(sums.get("raw_bytes", 0.0)),
            epsilon=result.epsilon,
            drift=result.drift,
            air=result.air,
            surface=msgspec.structs.astuple(surface) if surface is not None and surface.is_finite() else None,
        )


def _make_controller(job: FitJob) -> TauController:
    if job.tau.rule == "adaptive":
        return AdaptiveTau(learning_rate=job.local.learning_rate, budget=job.tau.budget_s, phi=job.tau.phi, max_tau=job.tau.max_tau)
    return FixedTau(tau=job.tau.tau)
