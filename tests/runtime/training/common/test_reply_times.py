"""Hung and slow clients with their own data, in virtual time. A usual round takes 10 s."""

from __future__ import annotations

import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.core.events import TrainingTask
from drlctl.runtime.messages import DataSpec, Enrolment, FitReady, FitReport, TauSpec
from drlctl.runtime.training import participant, session
from drlctl.runtime.training.common.calls import STALLED
from drlctl.runtime.training.federated.tasks import LocalSteps, StepsTaken
from tests.support.training.cluster import Cluster, Node, job

pytestmark = pytest.mark.slow

ODD = "device-1"
USUAL_S = 10.0
ALONE_AT_AN_EDGE = {"device-0": "edge-0", ODD: "edge-1", "device-2": "edge-0", "device-3": "edge-0"}


@pytest.fixture(autouse=True)
def _do_without_a_trainer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(participant, "ORPHANED_S", math.inf)


def own_job(num_clients: int = 4, **changes: Any) -> Any:
    data = DataSpec(num_clients=num_clients, source="stock", partition="own")
    settings = {"rounds": 6, "round_deadline_s": 3600.0, "tau": TauSpec(tau=100)}
    return job(data=data, **settings | changes)


def run(
    extra_s: Callable[[int], float],
    *,
    shows_progress: bool = False,
    edges: dict[str, str] | None = None,
    until_s: float = 400.0,
    **changes: Any,
) -> FitReport:
    """Run a job in which ODD needs `extra_s(finished rounds)` more than the others."""
    given = own_job(**changes)
    devices = edges or {f"device-{index}": "edge-0" for index in range(given.data.num_clients)}
    cluster = Cluster(given, {"cloud": "", **dict.fromkeys(devices.values(), "cloud"), **devices})
    train = cluster._train
    free_at_s = 0.0

    def train_late(node: Node, task: TrainingTask) -> None:
        nonlocal free_at_s
        if node.name != ODD:
            return train(node, task)

        if isinstance(task, LocalSteps):
            free_at_s = max(free_at_s, cluster.now_s + extra_s(task.order.num_rounds))
        if isinstance(task, LocalSteps) and shows_progress:
            steps = StepsTaken(number=task.number, round=task.order.round, num_steps=0)
            for at_s in np.arange(cluster.now_s, min(free_at_s, until_s), 5.0):
                cluster.at(
                    at_s, lambda: cluster.perform(node, node.part.on_done(steps, cluster.now_s))
                )
        return cluster.at(max(free_at_s, cluster.now_s), lambda: train(node, task))

    cluster._train = train_late
    cluster.start()
    return cluster.run(until_s)


def hang_after(num_rounds: int) -> Callable[[int], float]:
    return lambda finished: math.inf if finished >= num_rounds else 0.0


def list_durations_s(report: FitReport) -> list[int]:
    """The duration of each round, to the nearest usual round time."""
    assert report.phase == "done", report.message
    ends_s = [0.0, *(record.at_s for record in report.records)]
    return [round(duration_s / USUAL_S) * 10 for duration_s in np.diff(ends_s)]


@pytest.mark.parametrize("num_rounds", [0, 2])
@pytest.mark.parametrize(
    "changes",
    [{}, {"num_clients": 2}, {"architecture": "hierarchical"}, {"secure_aggregation": True}],
    ids=["federated", "two devices", "hierarchical", "secure"],
)
def test_a_hung_client_is_named_and_delays_one_round(
    num_rounds: int,
    changes: dict[str, Any],
) -> None:
    report = run(hang_after(num_rounds), **changes)

    assert list_durations_s(report) == [10] * num_rounds + [30] + [10] * (5 - num_rounds)
    reasons = [record.left_out.get(ODD) for record in report.records]
    assert reasons == [None] * num_rounds + [STALLED] * (6 - num_rounds)


def test_a_client_that_hangs_in_the_last_evaluation_does_not_hold_the_job() -> None:
    assert run(hang_after(6), until_s=95.0).phase == "done"


def test_an_edge_whose_only_device_hangs_is_left_out() -> None:
    """The edge waits for three round times, and then the cloud does."""
    report = run(hang_after(2), architecture="hierarchical", edges=ALONE_AT_AN_EDGE)
    assert list_durations_s(report) == [10, 10, 60, 10, 10, 10]
    assert report.records[-1].left_out == {"edge-1": STALLED}


def test_a_sample_of_only_the_hung_client_is_drawn_again() -> None:
    report = run(hang_after(0), sample_fraction=0.25, rounds=20)
    assert report.phase == "done"
    (reason,) = (reason for record in report.records for reason in record.left_out.values())
    assert reason.endswith(f"{ODD}: {STALLED}")


def test_a_round_without_a_quorum_names_the_client_for_which_it_waits() -> None:
    report = run(hang_after(2), quorum_fraction=1.0, until_s=55.0)
    assert (report.phase, report.message) == ("training", f"round 3 waits for {ODD}: {STALLED}")


@pytest.mark.parametrize(
    "changes",
    [{}, {"architecture": "hierarchical", "edges": ALONE_AT_AN_EDGE}],
)
def test_a_slow_client_that_shows_progress_misses_no_round(changes: dict[str, Any]) -> None:
    """Its first round takes 40 times as long as those of the others."""
    report = run(
        lambda done: 90 if done else 390,
        shows_progress=True,
        rounds=2,
        until_s=700,
        **changes,
    )
    assert list_durations_s(report) == [400, 100]
    assert not any(record.missing or record.left_out for record in report.records)


@pytest.mark.parametrize("changes", [{}, {"secure_aggregation": True}])
def test_a_slow_older_client_takes_part_after_its_first_reply(changes: dict[str, Any]) -> None:
    """It replies after 55 s, in the fourth round. A secure round has its keys by then."""
    report = run(lambda _: 45.0, **changes)
    num_missed = 4 if changes else 3
    took_part = [ODD in record.clients for record in report.records]
    assert took_part == [False] * num_missed + [True] * (6 - num_missed)


def test_invented_progress_holds_a_round_for_a_limited_time() -> None:
    report = run(hang_after(2), shows_progress=True)
    assert list_durations_s(report) == [10, 10, 300, 10, 10, 10]


@pytest.mark.parametrize(("ready_at_s", "over_at_s"), [(5, 120), (100, 300)])
def test_a_job_starts_without_a_client_that_never_finishes_loading(
    monkeypatch: pytest.MonkeyPatch,
    ready_at_s: int,
    over_at_s: int,
) -> None:
    clock = SimpleNamespace(now_s=0)
    monkeypatch.setattr(session, "time", SimpleNamespace(perf_counter=lambda: clock.now_s))
    ready = FitReady(request_id=0, num_examples=1, num_parameters=1)

    def invite() -> list[tuple[str, Enrolment]]:
        clock.now_s += 1
        assert clock.now_s < 1000, "the session waits for ever"
        loading = Enrolment(job="j", client="hung")
        other = replace(loading, client="sound", ready=ready if clock.now_s >= ready_at_s else None)
        return [("edge", loading), ("edge", other)]

    fake: Any = SimpleNamespace(job=own_job(2), _clients=("hung", "sound"), _invite=invite)
    fake._server = "edge"
    fake._sessions = {"edge": SimpleNamespace(receive=lambda _: None)}
    clients = session.FitSession._await_clients(fake, fake._clients, checks_data=True).values()

    assert [(one.edge, one.ready) for one in clients] == [("edge", None), ("edge", ready)]
    assert clock.now_s == over_at_s
