"""Evaluation of a round's weights at the server while clients train in the next round."""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.runtime.core.events import TrainingTask
from drlctl.runtime.messages import FitJob, Message, Round, RoundRecord, TauSpec
from drlctl.runtime.training.common.tasks import Evaluate, Evaluated
from tests.support.training.cluster import (
    LINK_S,
    STEP_S,
    Cluster,
    flat_cluster,
    job,
    loss_on_test_split,
)
from tests.support.training.fedavg import fedavg_by_hand

ROUND_S = STEP_S + 4 * LINK_S
"""Of one step, over two links and back; and some milliseconds."""
LONG_S = 5 * ROUND_S


def slow_cluster(given: FitJob, evaluation_s: float = LONG_S) -> Cluster:
    """A cluster in which an evaluation takes longer than a round."""
    cluster = flat_cluster(given)
    cluster.evaluation_s = evaluation_s
    return cluster


def handed_out(cluster: Cluster) -> list[tuple[float, int]]:
    """(time, attempt) of each round sent to device-0, filled as the job runs."""
    rounds: list[tuple[float, int]] = []

    def watch(source: str, target: str, message: Message) -> bool:
        if isinstance(message, Round) and target == "device-0":
            rounds.append((cluster.now_s, message.round))
        return False

    cluster.lose = watch
    return rounds


def check_records(cluster: Cluster, records: tuple[RoundRecord, ...], rounds: int) -> None:
    """Check that each round has one complete record, in order, with its own weights' loss."""
    assert [record.round for record in records] == list(range(1, rounds + 1))
    weights = [weights for name, weights in cluster.trajectory if name == "cloud"]
    assert [record.test_loss for record in records] == pytest.approx(
        [loss_on_test_split(each) for each in weights]
    )
    assert all(record.accuracy == 0.5 for record in records)
    assert sorted(record.at_s for record in records) == [record.at_s for record in records]


def test_the_next_round_does_not_wait_for_the_evaluation() -> None:
    """No record includes the duration of the evaluation."""
    cluster = slow_cluster(job(rounds=4), evaluation_s=ROUND_S / 2)
    rounds = handed_out(cluster)
    cluster.start()
    report = cluster.run()
    gaps = np.diff([at_s for at_s, _ in rounds])
    assert gaps == pytest.approx(ROUND_S, abs=0.01)
    assert np.diff([record.at_s for record in report.records]) == pytest.approx(ROUND_S, abs=0.01)
    check_records(cluster, report.records, 4)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"architecture": "hierarchical"},
        {"evaluate_every": 1, "tau": TauSpec(tau=3)},
        {"tau": TauSpec(rule="decided", tau=1)},
        {"target_accuracy": 0.6},
    ],
    ids=["federated", "hierarchical", "fixed", "decided", "target"],
)
def test_records_are_whole_and_in_order_however_long_an_evaluation_takes(
    changes: dict[str, object],
) -> None:
    """There is one evaluation at a time; a round that finishes during it waits."""
    cluster = slow_cluster(job(rounds=5, **changes))
    cluster.start()
    report = cluster.run()
    assert report.phase == "done"
    check_records(cluster, report.records, 5)


def test_masked_rounds_too() -> None:
    """The next round's masks are exchanged during the evaluation."""
    data = msgspec.structs.replace(job().data, num_clients=3)
    cluster = slow_cluster(job(rounds=3, data=data, secure_aggregation=True, step_deadline_s=1.0))
    cluster.start()
    report = cluster.run()
    assert report.phase == "done"
    check_records(cluster, report.records, 3)
    assert all(record.masking is not None for record in report.records)


def test_only_evaluated_rounds_wait() -> None:
    """Rounds without an evaluation are reported at once. The last round is always evaluated."""
    cluster = slow_cluster(job(rounds=5, evaluate_every=2))
    cluster.start()
    report = cluster.run()
    assert report.phase == "done"
    assert [record.accuracy for record in report.records] == [None, 0.5, None, 0.5, 0.5]


def test_no_round_is_begun_beyond_a_target() -> None:
    """With a target, the next round waits for the evaluation, so the records count all bytes."""
    cluster = slow_cluster(job(rounds=9, target_accuracy=0.5))
    rounds = handed_out(cluster)
    cluster.start()
    report = cluster.run()
    assert (report.phase, report.round, len(rounds)) == ("done", 1, 1)


@pytest.mark.slow
@pytest.mark.parametrize("at_s", np.arange(0.05, 1.5, 0.11).round(2).tolist())
def test_a_root_killed_at_any_moment_ends_where_one_ends_that_was_not(
    tmp_path: Path, at_s: float
) -> None:
    """Also between a round's weights and its record.

    The round is then repeated under a new number.
    """
    given = job(rounds=6, folder=str(tmp_path))
    cluster = slow_cluster(given, evaluation_s=ROUND_S / 2)
    rounds = handed_out(cluster)
    cluster.start()
    cluster.at(at_s, lambda: cluster.kill("cloud"))
    cluster.at(at_s + 0.2, lambda: cluster.restart("cloud"))
    cluster.at(at_s + 0.2, lambda: cluster.start("cloud"))
    report = cluster.run(until_s=300.0)
    assert report.phase == "done"
    assert [record.round for record in report.records] == [1, 2, 3, 4, 5, 6]
    assert all(record.test_loss is not None for record in report.records)
    np.testing.assert_allclose(cluster.trajectory[-1][1], fedavg_by_hand(6, 1, 2)[-1], rtol=1e-5)
    numbers = [number for _, number in rounds]
    assert numbers == sorted(numbers)


def test_what_cannot_be_evaluated_is_told_without() -> None:
    """The record has no evaluation, the report has the error, and the job continues."""
    cluster = flat_cluster(job(rounds=2))
    root = cluster.nodes["cloud"]
    compute = root.compute

    def fail(task: TrainingTask) -> object:
        return Evaluated(error="out of memory") if isinstance(task, Evaluate) else compute(task)

    root.compute = fail  # type: ignore[method-assign,assignment]
    cluster.start()
    report = cluster.run()
    assert (report.phase, [record.accuracy for record in report.records]) == ("done", [None, None])
    assert report.message == "round 2 was not evaluated: out of memory"


def test_a_job_that_fails_meanwhile_still_tells_of_the_round_before() -> None:
    """The clients stop answering after the first round, whose evaluation ends after the job has
    failed.
    """
    cluster = slow_cluster(
        job(rounds=3, round_deadline_s=0.3, max_failed_rounds=1), evaluation_s=2.0
    )
    lost: list[float] = []

    def lose(source: str, target: str, message: Message) -> bool:
        if isinstance(message, Round) and message.num_rounds == 1:
            lost.append(cluster.now_s)
            return True
        return False

    cluster.lose = lose
    cluster.start()
    report = cluster.run()
    assert report.phase == "failed"
    assert lost
    check_records(cluster, report.records, 1)
