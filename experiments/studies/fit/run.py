"""The results of a run of training jobs, saved after each job.

unplayed ──add──► jobs            the job is finished
    └──leave_out──► left_out      its nodes refuse it, or it fails; the other jobs still run
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.fit.summary import FitSummary, summarise_fit
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import FitJob, RoundRecord
from drlctl.runtime.storage.files import write_atomically, write_json
from drlctl.runtime.training.federated.versions import TrainedVersion


class LeftOut(msgspec.Struct, frozen=True, kw_only=True):
    """A job that was refused or failed while the run continued with its other jobs."""

    name: str
    reason: str


class FitRun(msgspec.Struct, frozen=True, kw_only=True):
    """The results of the jobs of a run."""

    folder: str
    emulated: tuple[str, ...]
    """Lines of text about emulated tiers and links."""
    jobs: tuple[FitSummary, ...]
    """Finished jobs, in the order of the request."""
    left_out: tuple[LeftOut, ...] = ()
    unplayed: tuple[str, ...] = ()
    """Names of the jobs that have not started, or were interrupted."""
    version: TrainedVersion | None = None


class _Line(msgspec.Struct, frozen=True):
    """A line of rounds.jsonl."""

    job: str
    record: RoundRecord


def read_fit_run(folder: RunFolder) -> tuple[FitRun, dict[str, list[RoundRecord]]]:
    """The summary, and the rounds of each job; both are empty for a new run.

    Raises InvalidInput if the files are corrupt.
    """
    if not folder.summary.exists():
        return FitRun(folder="", emulated=(), jobs=()), {}
    rounds: dict[str, list[RoundRecord]] = {}
    try:
        run = msgspec.json.decode(folder.summary.read_bytes(), type=FitRun)
        for line in msgspec.json.Decoder(_Line).decode_lines(
            folder.rounds.read_bytes() if folder.rounds.exists() else b""
        ):
            rounds.setdefault(line.job, []).append(line.record)
    except (msgspec.MsgspecError, UnicodeDecodeError) as exc:
        raise InvalidInput(
            f"{folder.summary} or {folder.rounds.name} is corrupt: {exc}; remove both, and every"
            " job runs again"
        ) from exc
    return run, rounds


class FitLedger:
    """The state of a run's jobs.

    It is saved before the next job begins, so that finished jobs do not run again.
    """

    def __init__(self, folder: RunFolder, jobs: Sequence[FitJob], emulated: Sequence[str]) -> None:
        """Read the state of the run. Raises InvalidInput if its files are corrupt."""
        self._folder = folder
        self._jobs = tuple(jobs)
        self._emulated = tuple(emulated)
        before, self._rounds = read_fit_run(folder)
        self._ended = {one.name: one for one in before.jobs if one.name in self._rounds}
        self._left_out = {one.name: one for one in before.left_out}

    @property
    def remaining(self) -> tuple[FitJob, ...]:
        """Jobs that are neither finished nor left out, in order."""
        return tuple(
            job
            for job in self._jobs
            if job.name not in self._ended and job.name not in self._left_out
        )

    @property
    def run(self) -> FitRun:
        """The results so far."""
        names = [job.name for job in self._jobs]
        return FitRun(
            folder=str(self._folder.path),
            emulated=self._emulated,
            jobs=tuple(self._ended[name] for name in names if name in self._ended),
            left_out=tuple(self._left_out[name] for name in names if name in self._left_out),
            unplayed=tuple(job.name for job in self.remaining),
        )

    def add(self, job: FitJob, records: Sequence[RoundRecord]) -> None:
        """Add a finished job with at least one record. Raises OSError."""
        self._ended[job.name] = summarise_fit(job, records)
        self._rounds[job.name] = list(records)
        lines = [
            _Line(each.name, record)
            for each in self._jobs
            if each.name in self._ended
            for record in self._rounds[each.name]
        ]
        write_atomically(self._folder.rounds, msgspec.json.Encoder().encode_lines(lines))
        write_json(self._folder.summary, self.run)

    def leave_out(self, job: FitJob, reason: str) -> None:
        """Leave out a job that was refused or failed. Raises OSError."""
        self._left_out[job.name] = LeftOut(name=job.name, reason=reason)
        write_json(self._folder.summary, self.run)
