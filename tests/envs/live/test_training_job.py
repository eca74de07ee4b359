"""Tests of a training job that runs while a live environment sends requests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.training_job import TrainingJob
from drlctl.envs.features.encoder import STATE_FIELDS
from drlctl.envs.features.job import JOB_FIELDS
from drlctl.envs.job_config import JobConfig
from drlctl.envs.live.system import LiveSystem, launch_live
from drlctl.envs.live.training_job import LiveJob
from drlctl.envs.make import load_shipped_profile
from drlctl.envs.objective import TRAINING_TERM, Objective
from drlctl.envs.offload import OffloadEnv
from drlctl.envs.scenario import Scenario, load_scenario, override_settings
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.messages import DataSpec, FitJob, LocalSpec, Outcome, TauSpec
from drlctl.runtime.profiling.profile import Profile
from tests.support.envs.jobs import measured
from tests.support.envs.simulated_job import JOB

pytestmark = pytest.mark.live

FIT = FitJob(
    name="beside",
    data=DataSpec(num_clients=2),
    local=LocalSpec(learning_rate=0.05, momentum=0.0),
    tau=TauSpec(tau=1),
)
STEPS_DONE = len(STATE_FIELDS) + [field.name for field in JOB_FIELDS].index("job_steps")
BESIDE: TrainingJob = msgspec.structs.replace(
    JOB, tau=1, taus=(1, 3), num_clients=2, learning_rate=0.05
)


NUM_REQUESTS, FEW = 40, 5


def brief() -> Scenario:
    """The congested scenario's nodes and links, with fast devices and few requests."""
    scenario = load_scenario("congested")
    workload = msgspec.structs.replace(
        scenario.workload, num_requests=NUM_REQUESTS, rate_per_s=6.0, burst_rate_per_s=6.0
    )
    device = msgspec.structs.replace(scenario.topology.device, full_model_s=None)
    topology = msgspec.structs.replace(scenario.topology, device=device)
    return msgspec.structs.replace(
        scenario,
        workload=workload,
        topology=topology,
        objective=Objective(loss_drop=5.0),
        fit=FIT,
        job=JobConfig(taus=BESIDE.taus),
    )


def known() -> Profile:
    """A profile with this job's rounds."""
    return msgspec.structs.replace(load_shipped_profile("digits-cnn"), job=measured(BESIDE, FIT))


@pytest.fixture(scope="module")
def system(digits_model: Path) -> Iterator[LiveSystem]:
    """A cloud, an edge and two devices, the first of which has requests."""
    with launch_live(brief(), profile=known()) as system:
        yield system


@pytest.mark.long
def test_requests_and_rounds_share_an_episode(system: LiveSystem) -> None:
    """Requests and training rounds run at the same time, decided values of tau take effect, and
    progress is rewarded.
    """
    env = OffloadEnv(system, build_action_set_costs(brief(), known(), "validation"))
    features, _ = env.reset(seed=1)
    outcomes, training, taus, counts = list[Outcome](), 0.0, list[int](), list[float]()
    assert system.job is not None
    for number in range(NUM_REQUESTS):
        # Rounds are slow on a busy host.
        if number >= FEW and all(record.tau == 1 for record in system.job.records):
            system.job.wait(len(system.job.records) + 1, timeout_s=60.0)
        counts.append(float(features["state"][STEPS_DONE]))
        features, _, terminated, truncated, info = env.step(np.array([0, 1]))
        assert not truncated, info.get("error")
        outcomes += env.outcomes
        training += info["reward_terms"][TRAINING_TERM]
        taus += [env.decision.tau] if env.decision.tau is not None else []
        if terminated:
            break

    assert sorted(outcome.request_id for outcome in outcomes) == list(range(NUM_REQUESTS))
    assert set(taus) == {3}
    records = system.job.records
    assert {record.tau for record in records} == {1, 3}
    assert [record.round for record in records] == list(range(1, len(records) + 1))

    # The first rounds may raise the loss.
    drops = [system.job.report.initial_loss - record.test_loss for record in records]
    assert any(training == pytest.approx(5.0 * drop) for drop in drops)

    # Visible unless all requests end before the first round.
    assert len(set(counts)) > 1 or len(counts) < 2 * FEW


@pytest.mark.long
def test_every_episode_begins_the_job_anew(system: LiveSystem) -> None:
    """Each episode starts the job from the beginning, and a job that the nodes refuse raises an
    error with the reason.
    """
    assert system.job is not None
    system.job.begin(77, TauSpec(tau=2))
    system.job.wait(2, timeout_s=60.0)
    assert {record.tau for record in system.job.records} == {2}
    assert system.job.report.num_steps == 2 * system.job.report.num_rounds >= 4
    system.job.end()
    bad = LiveJob(
        msgspec.structs.replace(system.job.config, name="bad", compressor="zip"),
        system.job.places,
        start=system.job.start,
    )
    with bad, pytest.raises(SystemFailure, match="unknown compressor 'zip'"):
        bad.begin(1)

    system.job.begin(78)  # the nodes accept another job
    system.job.end()


@pytest.mark.long
def test_an_emulated_device_trains_as_slowly_as_the_profile_says(digits_model: Path) -> None:
    """The device's slowdown alone would make a step take a few milliseconds."""
    scenario = override_settings(brief(), ["topology.device.slowdown=2", "workload.num_requests=6"])
    slow = msgspec.structs.replace(BESIDE, step_s=0.5)
    counts: list[int] = []
    with launch_live(
        scenario, profile=msgspec.structs.replace(known(), job=measured(slow, FIT))
    ) as system:
        system.play(1, None, counts.append)
        system.job.wait(2, timeout_s=60.0)
        assert min(record.compute_s for record in system.job.records) >= 0.5
    assert any(0 < count < 6 for count in counts)
