"""Tests of the ledger of a `drlctl fit` run, from which the run can be resumed."""

from __future__ import annotations

import io
from pathlib import Path

import msgspec
import pytest

from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.fit.report import describe_missing_jobs, make_fit_report
from drlctl.experiments.studies.fit.run import FitLedger, FitRun, LeftOut
from drlctl.runtime.console.terminal import print_report
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import FitJob, RoundRecord
from tests.support.experiments.fit_summaries import make_summary

FIRST, SECOND, THIRD = JOBS = tuple(FitJob(name=name) for name in ("first", "second", "third"))
RECORDS = tuple(
    RoundRecord(
        round=number,
        tau=10,
        at_s=float(number),
        clients=(),
        loss=1.0 / number,
        compute_s=1.0,
        transfer_s=0.0,
        waiting_s=0.0,
    )
    for number in (1, 2)
)


def ledger(path: Path) -> FitLedger:
    """A ledger for three jobs, as read from the folder."""
    return FitLedger(RunFolder(path), JOBS, ("a link",))


def names_of(folder: RunFolder) -> list[str]:
    """The job of each line in rounds.jsonl."""
    return [msgspec.json.decode(line)["job"] for line in folder.rounds.read_bytes().splitlines()]


def test_a_resumed_run_continues_with_the_remaining_jobs(tmp_path: Path) -> None:
    """A resumed run continues with the jobs that were neither finished nor left out."""
    before = ledger(tmp_path)
    assert before.run == FitRun(
        folder=str(tmp_path), emulated=("a link",), jobs=(), unplayed=("first", "second", "third")
    )
    before.add(FIRST, RECORDS)
    before.leave_out(SECOND, "no such cut")
    again = ledger(tmp_path)
    assert again.remaining == (THIRD,)
    assert (
        again.run
        == before.run
        == msgspec.json.decode(RunFolder(tmp_path).summary.read_bytes(), type=FitRun)
    )
    assert (again.run.left_out, again.run.unplayed) == (
        (LeftOut(name="second", reason="no such cut"),),
        ("third",),
    )
    again.add(THIRD, RECORDS)
    assert ledger(tmp_path).remaining == ()
    assert names_of(RunFolder(tmp_path)) == ["first", "first", "third", "third"]


def test_what_is_left_out_first_stays_left_out(tmp_path: Path) -> None:
    """A job that was left out before any round stays left out."""
    ledger(tmp_path).leave_out(FIRST, "no such cut")
    assert ledger(tmp_path).remaining == (SECOND, THIRD)


def test_a_run_keeps_the_order_in_which_jobs_were_asked_for(tmp_path: Path) -> None:
    """Results are in the order of the jobs, not of their completion."""
    kept = ledger(tmp_path)
    kept.add(THIRD, RECORDS)
    kept.add(FIRST, RECORDS)
    assert [one.name for one in kept.run.jobs] == ["first", "third"]
    assert names_of(RunFolder(tmp_path)) == ["first", "first", "third", "third"]


def test_a_job_without_a_summary_runs_again(tmp_path: Path) -> None:
    """A job whose rounds were written without a summary runs again, and its rounds are replaced."""
    folder = RunFolder(tmp_path)
    ledger(tmp_path).add(FIRST, RECORDS)
    summary = folder.summary.read_bytes()
    ledger(tmp_path).add(SECOND, RECORDS)
    folder.summary.write_bytes(summary)
    again = ledger(tmp_path)
    assert again.remaining == (SECOND, THIRD)
    again.add(SECOND, RECORDS)
    assert names_of(folder) == ["first", "first", "second", "second"]
    folder.rounds.unlink()
    assert ledger(tmp_path).remaining == JOBS


@pytest.mark.parametrize(
    ("name", "text"),
    [("summary.json", b"{"), ("summary.json", b"\xff"), ("rounds.jsonl", b"nothing\n")],
)
def test_a_corrupt_file_is_named(tmp_path: Path, name: str, text: bytes) -> None:
    """The error for a corrupt file names it and says what to do."""
    ledger(tmp_path).add(FIRST, RECORDS)
    (tmp_path / name).write_bytes(text)
    with pytest.raises(
        InvalidInput, match=r"summary\.json or rounds\.jsonl is corrupt.*remove both"
    ):
        ledger(tmp_path)


def test_jobs_that_are_missing_in_the_table_are_named_below_it() -> None:
    """Each job that was left out with its reason, and those that did not finish; a whole run has no
    such lines.
    """
    run = FitRun(folder="", emulated=("a link",), jobs=(make_summary(name="first"),))
    assert describe_missing_jobs(run) == []
    partial = msgspec.structs.replace(
        run, left_out=(LeftOut(name="second", reason="no such cut"),), unplayed=("third", "fourth")
    )
    assert describe_missing_jobs(partial) == [
        "left out: second: no such cut",
        "not finished: third, fourth",
    ]
    stream = io.StringIO()
    print_report(make_fit_report(partial, {}), stream)
    lines = stream.getvalue().splitlines()
    assert lines[0] == "a link"
    assert any(line.startswith("first") for line in lines)
    assert set(describe_missing_jobs(partial)) < set(lines)
