"""Jobs of epochs whose rounds a device's policy shortens or lengthens, in virtual time."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.runtime.messages import LocalSpec, TauSpec
from drlctl.runtime.training.tau.flexible_epochs import MAX_FACTOR
from tests.support.training.cluster import STEP_S, Cluster, decide, flat_cluster, job

EPOCH_STEPS = 20
"""Of the larger client. The other has half as many."""
NUM_ROUNDS = 10


def start(taus: dict[int, int], link_s: float = 0.01, folder: str = "") -> Cluster:
    cluster = flat_cluster(
        job(
            local=LocalSpec(epochs=1, batch_size=1),
            tau=TauSpec(rule="decided"),
            rounds=NUM_ROUNDS,
            round_deadline_s=60.0,
            folder=folder,
        )
    )
    cluster.link_s = lambda source, target, frames: link_s
    decide(cluster, taus)
    cluster.start()
    return cluster


def test_without_a_decision_every_round_has_the_epochs() -> None:
    report = start({}).run()
    assert [record.tau for record in report.records] == [EPOCH_STEPS] * NUM_ROUNDS
    assert {record.tau_by for record in report.records} == {"configuration"}


@pytest.mark.parametrize("link_s", [0.01, 0.3])
@pytest.mark.parametrize("tau", [4, 60])
def test_the_job_takes_the_same_time_with_any_tau(tau: int, link_s: float) -> None:
    usual_s = start({}, link_s).run().records[-1].at_s
    report = start({1: tau}, link_s).run()

    assert report.phase == "done"
    assert report.records[1].compute_s == pytest.approx(tau * STEP_S)
    assert (len(report.records) > NUM_ROUNDS) == (tau < EPOCH_STEPS)
    assert report.records[-1].at_s == pytest.approx(usual_s, rel=1 / NUM_ROUNDS)


@pytest.mark.parametrize(
    ("decided", "taken"), [(1, round(EPOCH_STEPS / MAX_FACTOR)), (2000, EPOCH_STEPS * MAX_FACTOR)]
)
def test_a_device_cannot_change_the_rounds_without_bound(decided: int, taken: int) -> None:
    assert start({1: decided}).run().records[1].tau == taken


def test_a_device_sees_the_overhead_of_the_last_round_in_steps() -> None:
    """A round crosses two links in each direction."""
    cluster = start({}, link_s=0.3)
    cluster.run(until_s=12.0)
    view = cluster.nodes["device-0"].part.view(cluster.now_s)
    assert view.overhead_steps == pytest.approx(4 * 0.3 / STEP_S, rel=0.05)


def test_a_restarted_server_knows_the_time_that_is_left(tmp_path: Path) -> None:
    whole = start({1: 4}).run()
    cluster = start({1: 4}, folder=str(tmp_path))
    cluster.run(until_s=10.0)
    cluster.restart("cloud")
    cluster.start("cloud")
    assert len(cluster.run().records) == pytest.approx(len(whole.records), abs=1)
