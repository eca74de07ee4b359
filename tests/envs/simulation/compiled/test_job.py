"""Tests of a concurrent training job in the compiled simulator."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.envs.cost.decisions import list_valid_decisions
from drlctl.envs.cost.training_job import TrainingJob, build_training_job
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.runtime.errors import InvalidInput, InvalidProfile
from drlctl.runtime.messages import FitJob, TauSpec
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.training.profile.job_profiler import profile_job
from drlctl.runtime.training.tau.control import MORE_BYTES
from tests.support.envs.jobs import with_job
from tests.support.envs.profiles import make_profile
from tests.support.envs.simulated_job import JOB, constant, varying
from tests.support.training.convergence import modelled_run

pytestmark = pytest.mark.slow

SEEDS = (101, 102)


def make_sim(
    scenario: Scenario, profile: Profile, job: TrainingJob | None, num_envs: int = 2
) -> VectorSim:
    return VectorSim(
        *with_job(scenario, profile, job),
        num_envs,
        decisions=list_valid_decisions(profile),
        pool_size=num_envs,
    )


def actions_for(sim: VectorSim) -> np.ndarray:
    """Random decisions."""
    return np.random.default_rng(0).integers(
        len(sim.decisions), size=(sim.num_requests, sim.num_envs)
    )


def run_episode(
    sim: VectorSim, actions: np.ndarray, tau: int | None = None
) -> tuple[float, np.ndarray, float]:
    """Mean latency, rounds before the last request, and drop of the loss in the first episode."""
    sim.reset(SEEDS, TauSpec(tau=tau) if tau is not None else None)
    latencies, drop, rounds = [], 0.0, np.zeros(2)
    for row in actions:
        rounds = sim.job.num_rounds.copy() if sim.job is not None else rounds
        step = sim.step(row)
        latencies.extend(step.ended.latency_s.tolist())
        drop += float(step.loss_drop.sum())
    return float(np.mean(latencies)), rounds, drop


def test_training_delays_requests_and_requests_delay_training() -> None:
    """Requests and training slow each other down."""
    scenario = constant()
    profile = make_profile(scenario)
    alone, beside = make_sim(scenario, profile, None), make_sim(scenario, profile, JOB)
    actions = actions_for(alone)
    latency_alone_s, _, no_drop = run_episode(alone, actions)
    latency_s, rounds, drop = run_episode(beside, actions)
    assert latency_s > latency_alone_s
    assert no_drop == 0.0 < drop
    quiet = msgspec.structs.replace(
        scenario, workload=msgspec.structs.replace(scenario.workload, deadline_s=1e-3)
    )

    # Every request expires before it uses any resource.
    _, undisturbed, _ = run_episode(make_sim(quiet, profile, JOB), actions)
    assert (undisturbed > rounds).all()


def test_tau_takes_effect_with_the_next_round() -> None:
    """A decided tau takes effect in the next round, and larger values give fewer rounds."""
    scenario = constant()
    sim = make_sim(scenario, make_profile(scenario), JOB)
    sim.reset(SEEDS)
    sim.job.decide(np.full(2, 30), np.ones(2, dtype=bool), sim.at_s)
    assert (sim.job.tau_now == JOB.tau).all()
    actions = actions_for(sim)
    while (sim.job.num_rounds == 0).any():
        sim.step(actions[0])

    assert (sim.job.tau_now == 30).all()
    _, few, _ = run_episode(sim, actions, tau=30)
    _, many, _ = run_episode(sim, actions, tau=1)
    assert (many > few).all()


def test_looking_ahead_changes_nothing() -> None:
    """Reading the pending cost does not change later steps."""
    scenario = varying()
    profile = make_profile(scenario)
    sim, watched = make_sim(scenario, profile, JOB), make_sim(scenario, profile, JOB)
    sim.reset(SEEDS)
    watched.reset(SEEDS)
    for row in actions_for(sim):
        expected, step = sim.step(row), watched.step(row)
        assert (step.reward == expected.reward).all()
        assert (step.loss_drop == expected.loss_drop).all()
        assert (watched.pending_cost >= 0).all()


def test_a_round_waits_for_the_slowest_uplink() -> None:
    """Clients have uplinks of their own, so more of them make fewer rounds, but only if the rates
    vary.
    """
    for scenario, is_slower in ((varying(), True), (constant(), False)):
        sims = [
            make_sim(
                scenario, make_profile(scenario), msgspec.structs.replace(JOB, num_clients=num)
            )
            for num in (1, 8)
        ]
        alone, together = (run_episode(sim, actions_for(sim))[1].sum() for sim in sims)
        assert together < alone if is_slower else together == alone


def test_a_profile_has_the_times_of_the_recorded_rounds() -> None:
    """The profile gets times per step, client and round from the held-out runs, and the convergence
    model's error on each run.
    """
    run = modelled_run([8] * 4)
    timed = {"compute_s": 0.8, "transfer_s": 0.3, "up_bytes": (800, 0), "down_bytes": (1600, 0)}
    live = msgspec.structs.replace(
        run,
        rounds=tuple(
            msgspec.structs.replace(one, at_s=1.12 * one.round, **timed) for one in run.rounds
        ),
    )
    profiled = profile_job(
        FitJob(), [modelled_run([2] * 10 + [4] * 4)], [live], lambda up, down: (up + down) / 1000
    )
    assert (profiled.step_s, profiled.up_bytes, profiled.down_bytes) == pytest.approx(
        (0.1, 100, 200)
    )
    assert profiled.aggregation_s == pytest.approx(0.02 + 0.3)
    assert [(error.tau, error.held_out, error.num_rounds) for error in profiled.errors] == [
        (None, False, 14),
        (8, True, 4),
    ]
    assert profiled.errors[0].mean_relative < 0.05
    for held_out in ([], [run]):  # no rounds, and rounds without times
        with pytest.raises(InvalidInput):
            profile_job(FitJob(), [run], held_out, lambda up, down: 0.0)


def test_a_profile_of_another_job_is_refused() -> None:
    """A profile of another job is refused, but one with other values of tau is accepted."""
    scenario, profile = with_job(constant(), make_profile(constant()), JOB)
    assert build_training_job(scenario, profile) == JOB
    longer = msgspec.structs.replace(scenario.fit, tau=TauSpec(tau=5, max_tau=50), rounds=3)
    assert build_training_job(scenario.replace_fit(longer), profile) is not None
    other = scenario.replace_fit(msgspec.structs.replace(scenario.fit, seed=1))
    assert profile.job is not None
    old = msgspec.structs.replace(
        profile, job=msgspec.structs.replace(profile.job, loss_model=None)
    )
    for wrong, known in (
        (other, profile),
        (scenario, msgspec.structs.replace(profile, job=None)),
        (scenario, old),
    ):
        with pytest.raises(InvalidProfile, match="drlctl profile digits-cnn congested"):
            build_training_job(wrong, known)


def test_adaptive_tau_pays_for_its_measurements() -> None:
    """Adaptive tau ignores decisions, and its extra gradient and sketch cost time and bytes."""
    scenario = constant()
    sim = make_sim(scenario, make_profile(scenario), JOB)
    sim.reset(SEEDS, TauSpec(rule="adaptive", tau=5, budget_s=30.0))
    assert sim.job is not None
    assert (sim.job.tau_now == 1).all()
    assert sim.job.up_bytes == JOB.up_bytes + MORE_BYTES
    seen = set[int]()
    for row in actions_for(sim):
        sim.job.decide(np.full(2, 77), np.ones(2, dtype=bool), sim.at_s)
        sim.step(row)
        seen |= set(sim.job.tau_now.tolist())

    assert 77 not in seen
    assert len(seen) > 1
