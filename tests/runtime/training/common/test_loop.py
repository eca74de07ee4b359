"""Phases, evaluation, failures and reports of a job."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.runtime.core.events import TrainingResult
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import DataSpec, FitReport, RoundRecord, TauSpec
from drlctl.runtime.training.common.tasks import Save
from drlctl.runtime.training.federated.tasks import Aggregate
from drlctl.runtime.training.role_assignment import NAMES_BYTES, assign_roles
from drlctl.runtime.transport.codecs.payload import Payload
from drlctl.runtime.transport.frames import check_sizes, seal
from tests.support.training.cluster import flat_cluster, job


def record(
    number: int, names: tuple[str, ...] = ("a", "b"), accuracy: float | None = None
) -> RoundRecord:
    """The record of a round with all clients."""
    return RoundRecord(
        round=number,
        tau=1,
        at_s=2.0 * number,
        clients=names,
        loss=1.0,
        accuracy=accuracy,
        compute_s=1.0,
        transfer_s=0.5,
        waiting_s=0.1,
    )


def run_failing(kind: type, fails: list[bool], **changes: object) -> FitReport:
    """A job whose server fails in the tasks of this kind, as the list says."""
    cluster = flat_cluster(job(**changes))
    compute = cluster.nodes["cloud"].compute
    cluster.nodes["cloud"].compute = lambda task: (
        TrainingResult(error="full") if isinstance(task, kind) and fails.pop(0) else compute(task)
    )
    cluster.start()
    return cluster.run()


def test_a_job_that_cannot_be_saved_finishes_and_says_so() -> None:
    report = run_failing(Save, [True] * 3)
    assert (report.phase, report.message) == ("done", "not saved: full")


def test_failures_count_in_a_row() -> None:
    report = run_failing(Aggregate, [True, False, True, False, True, True], max_failed_rounds=2)
    assert [record.left_out for record in report.records] == [{"attempt 1": "full"}] * 2
    assert (report.phase, report.message) == (
        "failed",
        "2 rounds failed in a row, the last one: full",
    )


def test_time_between_two_starts_is_left_out(tmp_path: Path) -> None:
    for rounds in (1, 2):
        cluster = flat_cluster(job(rounds=rounds, folder=str(tmp_path)))
        cluster.now_s = 40.0 * rounds
        cluster.start()
        records = cluster.run().records
    assert records[1].at_s == pytest.approx(2 * records[0].at_s)


def test_a_job_that_has_spent_its_budget_stays_finished(tmp_path: Path) -> None:
    for has_trained in (True, False):
        cluster = flat_cluster(
            job(rounds=99, tau=TauSpec(rule="adaptive", budget_s=1.0), folder=str(tmp_path))
        )
        cluster.start()
        report = cluster.run()
        assert (report.phase, report.records[-1].tau_by, bool(cluster.trajectory)) == (
            "done",
            "adaptive",
            has_trained,
        )
        assert report.round < 10


@pytest.mark.parametrize("num_clients", [1, 8, 300, 1500])
def test_reports_fit_into_a_header_and_together_tell_of_every_round(num_clients: int) -> None:
    """Regardless of the number of clients in each record."""
    names = tuple(f"device-{index}" for index in range(num_clients))
    cluster = flat_cluster(job())
    cluster.start("cloud")
    cluster.run(until_s=1.0)
    loop = cluster.nodes["cloud"].part.role
    loop.records = [record(number, names) for number in range(1, 121)]
    heard: list[int] = []
    while len(heard) < 120:
        report = loop.report(7, max(heard, default=0))
        check_sizes(seal(report, Payload()))
        assert report.round == 120
        assert report.records
        heard += [one.round for one in report.records]
    assert heard == list(range(1, 121))


def test_more_names_than_a_message_holds_are_refused() -> None:

    def of(num_clients: int) -> dict[str, str]:
        return {"cloud": "", **{f"device-{index:0100d}": "cloud" for index in range(num_clients)}}

    most = NAMES_BYTES // 108
    for num_clients, fits in ((most, True), (most + 1, False)):
        given = job(data=DataSpec(num_clients=num_clients))
        upstreams = of(num_clients)
        if fits:
            assert len(assign_roles(given, upstreams, dict.fromkeys(upstreams, "")))
        else:
            with pytest.raises(InvalidInput, match="use fewer clients"):
                assign_roles(given, upstreams, dict.fromkeys(upstreams, ""))
