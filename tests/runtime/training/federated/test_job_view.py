"""A client's view of its training job."""

from __future__ import annotations

import math

import msgspec
import pytest

from drlctl.runtime.messages import JobView, Message, Round, TauSpec
from drlctl.runtime.training.federated.job_view import TAU_VALID_S, ClientJobView
from drlctl.runtime.training.federated.tasks import StepsTaken
from tests.support.training.cluster import STEP_S, flat_cluster, job

FIRST = Round(round=1, tau=4, num_rounds=0, loss=2.0)
SECOND = msgspec.structs.replace(FIRST, round=2, tau=8, num_rounds=1, loss=1.5, drift=0.3)


def test_a_round_brings_its_number_its_tau_and_the_loss() -> None:
    """Before the first round, during it, and in the second one."""
    job_view = ClientJobView()
    assert job_view.view(0.0, 0) is None
    job_view.begin(FIRST, 10.0)
    job_view.advance(1, 3)
    expected = JobView(
        num_rounds=0,
        tau=4,
        num_steps=3,
        since_s=0.5,
        last_round_s=0.0,
        loss=2.0,
        loss_drop=0.0,
        outstanding_bytes=7,
        tau_due=True,
    )
    assert job_view.view(10.5, 7) == expected
    job_view.begin(SECOND, 12.0)
    job_view.advance(1, 4)  # news of a round that is over
    view = job_view.view(12.0, 0)
    assert view is not None
    assert (
        view.num_rounds,
        view.tau,
        view.num_steps,
        view.last_round_s,
        view.loss_drop,
        view.drift,
    ) == (1, 8, 0, 2.0, 0.5, 0.3)


def test_a_tau_is_due_once_a_round_and_when_the_last_is_old() -> None:
    """A repeated round does not ask for another tau and keeps the last round's figures."""
    job_view = ClientJobView()
    for message in (FIRST, SECOND):
        job_view.begin(message, 0.0)
        job_view.decide(0.0)
        view = job_view.view(0.0, 0)
        assert view is not None
        assert not view.tau_due

    job_view.begin(msgspec.structs.replace(SECOND, round=3), 0.5)
    again = job_view.view(0.5, 0)
    assert again is not None
    assert (again.tau_due, again.loss_drop) == (False, 0.5)
    later = job_view.view(TAU_VALID_S, 0)
    assert later is not None
    assert later.tau_due


def test_without_a_loss_nothing_is_seen() -> None:
    """The server has not evaluated any weights."""
    job_view = ClientJobView()
    job_view.begin(msgspec.structs.replace(FIRST, loss=None), 0.0)
    assert job_view.view(1.0, 0) is None


@pytest.mark.parametrize("architecture", ["federated", "hierarchical"])
def test_news_travel_with_the_rounds(architecture: str) -> None:
    """Each device sees the number of finished rounds, its tau, and the loss of its weights."""
    cluster = flat_cluster(
        job(architecture=architecture, tau=TauSpec(rule="decided", tau=2), rounds=3)
    )
    seen: list[JobView | None] = []

    def watch(source: str, target: str, message: Message) -> bool:
        if isinstance(message, Round) and target == "device-1":
            cluster.at(
                cluster.now_s + STEP_S,
                lambda: seen.append(cluster.nodes[target].part.view(cluster.now_s)),
            )
        return False

    cluster.lose = watch
    cluster.start()
    losses = [0.5, *(record.test_loss for record in cluster.run().records)]
    views = [view for view in seen if view is not None]
    assert [(view.num_rounds, view.tau) for view in views] == [(0, 2), (1, 2), (2, 2)]
    assert [view.loss for view in views] == losses[:3]
    assert [view.loss_drop for view in views] == pytest.approx(
        [0.0, 0.5 - losses[1], losses[1] - losses[2]]
    )  # type: ignore[operator]
    assert all(view.since_s == pytest.approx(STEP_S) for view in views)
    assert cluster.nodes["cloud"].part.view(cluster.now_s) is None  # no client, nothing beside


def test_where_no_tau_is_decided_the_loss_is_of_the_round_before() -> None:
    """Rounds then begin before the evaluation of their weights."""
    cluster = flat_cluster(job(tau=TauSpec(tau=2), rounds=3))
    told: list[float | None] = []

    def watch(source: str, target: str, message: Message) -> bool:
        if isinstance(message, Round) and target == "device-1":
            told.append(message.loss)
        return False

    cluster.lose = watch
    cluster.start()
    first = cluster.run().records[0].test_loss
    assert told == [0.5, 0.5, first]


def test_news_of_steps_reach_the_client() -> None:
    """The view counts steps of its own job."""
    cluster = flat_cluster(job(tau=TauSpec(tau=50), rounds=1))
    cluster.start()
    number = 1  # of the first attempt
    cluster.run(until_s=2.0)
    part = cluster.nodes["device-0"].part
    (task,) = part._node.results
    part.on_done(StepsTaken(number=task, round=number, num_steps=17), 2.0)
    part.on_done(StepsTaken(number=task + 1, round=number, num_steps=30), 2.0)
    view = part.view(2.0)
    assert view is not None
    assert view.num_steps == 17


def test_a_loss_that_is_not_finite_is_not_told() -> None:
    """Clients keep the last finite loss."""
    cluster = flat_cluster(job(rounds=3))
    cluster.test_loss = lambda weights: math.nan if cluster.trajectory else 1.0
    seen: list[float | None] = []

    def watch(source: str, target: str, message: Message) -> bool:
        if isinstance(message, Round) and target == "device-0":
            seen.append(message.loss)
        return False

    cluster.lose = watch
    cluster.start()
    assert cluster.run().phase == "done"
    assert seen == [1.0, 1.0, 1.0]
