"""Phase, records and failures of a job, at its server or at the observer of gossip.

The server's role owns a `ServerProgress` and tells it what happens. This class itself neither trains, evaluates nor saves.
A record has the measurements of one round. The session, which is the command that follows the job, fetches the records with `report`.
tau is the number of local steps per round. Under the rule `decided`, a policy or the session requests it while the job runs.

joining ──all joined, or a quorum at the deadline──► training ──rounds done, or the target reached──► done
   └── no quorum ──► failed ◄── too many failed rounds in a row ──┘

a round:  new weights ──add──► evaluated ──► reported ──► saved       the next round may begin at `add`
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from drlctl.runtime.messages import FitJob, FitPhase, FitReport, RoundRecord
from drlctl.runtime.transport.frames import MAX_HEADER_BYTES

MAX_MESSAGE_CHARS = 500
REASONS_BYTES = 4000
"""Room in a round's record for the reasons why clients or attempts were left out."""
REPORT_BYTES = MAX_HEADER_BYTES - 1024
"""Limit on the records in a report, which is a header without tensors. The session requests the rest after the last record it received."""


class ServerProgress:
    """Phase, records and failures of one job. Callers pass the time in."""

    def __init__(self, job: FitJob, records: Sequence[RoundRecord], at_s: float, *, finished: bool = False) -> None:
        """`records` are from an earlier start. `finished` says that the job ended before its last round."""
        self._job = job
        self._records = list(records)
        self._evaluating: RoundRecord | None = None
        """Record of the last round while it waits for `add_evaluation`."""
        self._began_at_s = at_s - (self._records[-1].at_s if self._records else 0.0)
        self._failed_in_a_row = 0
        self._requested_tau: int | None = None
        self.join_by_s = at_s + job.join_deadline_s
        """Deadline for joining. Training then begins with a quorum."""
        self.left_out: dict[str, str] = {}
        """Client or failed attempt -> why it was left out, for the record of the current round."""
        self.message = ""
        """The last error."""
        self.is_over = finished or (bool(records) and self._is_last(records[-1]))
        """Whether the last round is done."""
        self.phase: FitPhase = "done" if self.is_over else "joining"

    @property
    def records(self) -> tuple[RoundRecord, ...]:
        """Records of all finished rounds, without one that is still being evaluated."""
        return tuple(self._records)

    @property
    def num_rounds(self) -> int:
        """Number of rounds with new weights."""
        last = self._evaluating or (self._records[-1] if self._records else None)
        return last.round if last is not None else 0

    @property
    def next_is_evaluated(self) -> bool:
        """Whether the current round ends with an evaluation."""
        number = self.num_rounds + 1
        due = number % self._job.evaluate_every == 0 or number >= self._job.rounds
        return due or self._job.target_accuracy is not None

    def compute_elapsed_s(self, at_s: float) -> float:
        """Duration of the job, without the time between a stop and the next start."""
        return at_s - self._began_at_s

    # ------------------------------------------------------------ tau

    def request_tau(self, tau: int) -> None:
        """Set tau for the following rounds."""
        self._requested_tau = min(tau, self._job.tau.max_tau)

    def choose_tau(self, otherwise: int) -> int:
        """The requested tau if there is one and the job's rule is `decided`; else `otherwise`."""
        if self._requested_tau is None or self._job.tau.rule != "decided":
            return otherwise
        return self._requested_tau

    # ------------------------------------------------------------ from phase to phase

    def try_to_begin(self, present: Sequence[str], num_expected: int, quorum: int, at_s: float, *, having: str = "joined") -> bool:
        """Whether training begins now. Without a quorum at the deadline, the job fails; `having` completes the error message."""
        if self.phase != "joining" or (len(present) < num_expected and at_s < self.join_by_s):
            return False
        if len(present) < quorum:
            self.fail(f"only {', '.join(present) or 'no client'} {having} in time; expected at least {quorum}")
            return False
        self.phase = "training"
        return True

    def add(self, record: RoundRecord, *, finished: bool = False, then_evaluated: bool = False, then_saved: bool = False) -> None:
        """Add a finished round. The job ends with it if it was the last, reached the target, or is marked `finished`.

        With `then_evaluated`, the record is reported only after `add_evaluation`.
        With `then_saved`, the job is done only after `note_saved`, so that its result is on disk once the phase is `done`.
        """
        assert self._evaluating is None, "one round is evaluated at a time"
        # Each reason gets an equal share of the room. A character that is cut in two is dropped.
        reasons = {name: why.encode()[: REASONS_BYTES // len(self.left_out)].decode(errors="ignore") for name, why in self.left_out.items()}
        self.left_out = {}
        self._evaluating = record = msgspec.structs.replace(record, left_out=reasons)
        self._failed_in_a_row = 0
        self.message = ""
        self.is_over = finished or self._is_last(record)
        if not then_evaluated:
            self._publish(record)
        if self.is_over and not then_saved:
            self.phase = "done"

    def add_evaluation(self, accuracy: float | None, test_loss: float | None, error: str = "", **fields: object) -> None:
        """Add the evaluation of the last round, or report the round without it and with an error. `fields`: more for its record."""
        assert self._evaluating is not None, "add a round before its evaluation"
        self.message = f"round {self.num_rounds} was not evaluated: {error}" if error else self.message
        self._publish(msgspec.structs.replace(self._evaluating, accuracy=accuracy, test_loss=test_loss, **fields))

    def note_saved(self, error: str = "") -> None:
        """The state after the last round is on disk, or could not be saved because of `error`."""
        self.message = f"not saved: {error}" if error else self.message
        if self.is_over and self._evaluating is None and self.phase == "training":
            self.phase = "done"

    def try_again(self, reason: str) -> bool:
        """Count a failed round. Returns whether to repeat it; after too many in a row, the job fails."""
        self._failed_in_a_row += 1
        if self._failed_in_a_row >= self._job.max_failed_rounds:
            self.fail(f"{self._failed_in_a_row} rounds failed in a row, the last one: {reason}")
            return False
        self.left_out[f"attempt {self._failed_in_a_row}"] = reason
        self.message = f"round {self.num_rounds + 1} failed and is repeated: {reason}"
        return True

    def fail(self, reason: str) -> None:
        """End the job with an error."""
        self.phase = "failed"
        self.message = reason

    def _publish(self, record: RoundRecord) -> None:
        self._evaluating = None
        self._records.append(record)
        self.is_over = self.is_over or self._is_last(record)

    def _is_last(self, record: RoundRecord) -> bool:
        return record.round >= self._job.rounds or self.reaches_target(record.accuracy)

    def reaches_target(self, accuracy: float | None) -> bool:
        """Whether this accuracy ends the job."""
        target = self._job.target_accuracy
        return target is not None and accuracy is not None and accuracy >= target

    # ------------------------------------------------------------ reports

    def report(self, request_id: int, since_round: int, *, tau: int, joined: tuple[str, ...]) -> FitReport:
        """The current report, with as many records of rounds after `since_round` as fit into a message's header."""
        bare = FitReport(
            request_id=request_id,
            job=self._job.name,
            phase=self.phase,
            round=self._records[-1].round if self._records else 0,
            tau=tau,
            joined=joined,
            message=self.message[:MAX_MESSAGE_CHARS],
        )
        new = [record for record in self._records if record.round > since_round]
        return msgspec.structs.replace(bare, records=take_fitting_records(new, REPORT_BYTES - len(msgspec.msgpack.encode(bare))))


def take_fitting_records(records: Sequence[RoundRecord], num_bytes: int) -> tuple[RoundRecord, ...]:
    """The first records that fit into `num_bytes` together, but at least one, so that the session always gets further.

    One record with the names of all clients fits into a header, because jobs with more names are refused
    (runtime/training/role_assignment.py).
    """
    count = 0
    for record in records:
        num_bytes -= len(msgspec.msgpack.encode(record))
        if num_bytes < 0 and count:
            break
        count += 1
    return tuple(records[:count])
