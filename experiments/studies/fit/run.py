"""The results of a run of training jobs, saved after each job.

unplayed ──add──► jobs            the job is finished
    └──leave_out──► left_out      its nodes refuse it, or it fails; the other jobs still run
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TextIO

import msgspec

from drlctl.experiments.output.terminal import print_grid, print_lines
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.fit.summary import FitSummary, fit_grid, fit_legend, summarise_fit
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.files import write_atomically, write_json
from drlctl.runtime.messages import FitJob, RoundRecord


class LeftOut(msgspec.Struct, frozen=True, kw_only=True):
    """A job of several that was refused or failed."""

    name: str
    reason: str


class FitRun(msgspec.Struct, frozen=True, kw_only=True):
    """The results of the jobs of a run."""

    folder: str
    """Empty if the run has no folder."""
    emulated: tuple[str, ...]
    """Lines of text about emulated tiers and links."""
    jobs: tuple[FitSummary, ...]
    """Finished jobs, in the order of the request."""
    left_out: tuple[LeftOut, ...] = ()
    unplayed: tuple[str, ...] = ()
    """Names of the jobs that have not started, or were interrupted."""


def missing_jobs(run: FitRun) -> list[str]:
    """A line for each job that failed, and one for those that did not finish."""
    lines = [f"left out: {one.name}: {one.reason}" for one in run.left_out]
    return [*lines, f"not finished: {', '.join(run.unplayed)}"] if run.unplayed else lines


def print_run(run: FitRun, file: TextIO | None = None, *, wide: bool = False) -> None:
    """Print what is emulated, the table (all columns if `wide`), the jobs that are missing in it, and the legend."""
    print_lines(run.emulated, file)
    print_grid(fit_grid(run.jobs), file, wide=wide)
    print_lines([*missing_jobs(run), "", *fit_legend()], file)


class FitLedger:
    """The state of a run's jobs, saved before the next one begins, so that finished jobs do not run again."""

    def __init__(self, folder: RunFolder, jobs: Sequence[FitJob], emulated: Sequence[str]) -> None:
        """Read the state of the run.  Raises InvalidInput if its files are corrupt."""
        self._folder, self._jobs, self._emulated = folder, tuple(jobs), tuple(emulated)
        before, self._lines = _read(folder)
        self._ended = {one.name: one for one in before.jobs if one.name in self._lines}
        self._left_out = {one.name: one for one in before.left_out}

    @property
    def remaining(self) -> tuple[FitJob, ...]:
        """Jobs that are neither finished nor left out, in order."""
        return tuple(job for job in self._jobs if job.name not in self._ended and job.name not in self._left_out)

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
        """Add a finished job with at least one record.  Raises OSError."""
        self._ended[job.name] = summarise_fit(job, records)
        self._lines[job.name] = [msgspec.json.encode({"job": job.name, "record": record}) for record in records]
        ended = [line for each in self._jobs if each.name in self._ended for line in self._lines[each.name]]
        write_atomically(self._folder.rounds, b"\n".join(ended) + b"\n")
        self._write()

    def leave_out(self, job: FitJob, reason: str) -> None:
        """Leave out a job that was refused or failed.  Raises OSError."""
        self._left_out[job.name] = LeftOut(name=job.name, reason=reason)
        self._write()

    def _write(self) -> None:
        write_json(self._folder.summary, self.run)


class _Line(msgspec.Struct, frozen=True):
    job: str


def _read(folder: RunFolder) -> tuple[FitRun, dict[str, list[bytes]]]:
    """The summary, and the lines of rounds.jsonl by job; both are empty for a new run."""
    if not folder.summary.exists():
        return FitRun(folder="", emulated=(), jobs=()), {}
    lines: dict[str, list[bytes]] = {}
    try:
        run = msgspec.json.decode(folder.summary.read_bytes(), type=FitRun)
        for line in folder.rounds.read_bytes().splitlines() if folder.rounds.exists() else ():
            lines.setdefault(msgspec.json.decode(line, type=_Line).job, []).append(line)
    except (msgspec.MsgspecError, UnicodeDecodeError) as exc:
        raise InvalidInput(f"{folder.summary} or {folder.rounds.name} is corrupt: {exc}; remove both, and every job runs again") from exc
    return run, lines
