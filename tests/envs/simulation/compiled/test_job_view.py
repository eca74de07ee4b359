"""Tests of the view that devices have of a training job, and of the decided tau."""

from __future__ import annotations

import numpy as np
import pytest
from gymnasium.utils.env_checker import check_env

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.decisions import list_valid_decisions
from drlctl.envs.cost.training_job import TrainingJob
from drlctl.envs.objective import TRAINING_TERM, compute_cost
from drlctl.envs.observation_batch import JOB_ROW
from drlctl.envs.offload import OffloadEnv
from drlctl.envs.simulation.compiled.job_view import JobObserver
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.runtime.errors import InvalidDecision
from drlctl.runtime.messages import Outcome
from tests.support.envs.event_driven import without_overheads
from tests.support.envs.jobs import with_job
from tests.support.envs.observations import job_view
from tests.support.envs.profiles import make_profile
from tests.support.envs.simulated_job import BESIDE, make_job_scenario

pytestmark = pytest.mark.slow

SEEDS = (7, 8)


def make_sim(
    kind: type[VectorSim] | type[EventSim], job: TrainingJob | None = BESIDE
) -> VectorSim | EventSim:
    profile = without_overheads(make_profile(make_job_scenario()))
    return kind(
        *with_job(make_job_scenario(), profile, job),
        len(SEEDS),
        decisions=list_valid_decisions(profile)[:40],
        expected_error=False,
        pool_size=1,
    )


SIMULATORS = pytest.mark.parametrize("kind", [VectorSim, EventSim])


def test_the_view_changes_when_weights_arrive() -> None:
    """The view changes when a round's weights arrive, and a tau is due until one is decided, and a
    second later again.
    """
    observer, zero = JobObserver(1, step_s=0.1), np.zeros(1)
    observer.start(np.array([5]), np.array([2.0]))
    observer.note_decision(np.array([1.0]), np.array([True]))
    observer.begin(
        np.array([0]), np.array([1.5]), np.array([20]), np.array([1.25]), np.array([0.4])
    )
    before = job_view(observer.observe(np.array([1.4]), np.array([20.0]), np.array([10.0])), 0)
    assert (before.num_rounds, before.tau, before.num_steps, before.loss, before.since_s) == (
        0,
        5,
        5,
        2.0,
        1.4,
    )
    assert (before.outstanding_bytes, before.tau_due) == (10.0, False)
    after = job_view(observer.observe(np.array([2.0]), np.array([16.5]), zero), 0)
    assert (after.num_rounds, after.tau, after.num_steps, after.since_s, after.last_round_s) == (
        1,
        20,
        3,
        0.5,
        1.5,
    )
    assert (after.loss, after.loss_drop, after.tau_due) == (1.25, 0.75, True)
    assert (before.drift, after.drift) == (0.0, 0.4)
    observer.note_decision(np.array([2.0]), np.array([True]))
    assert not job_view(observer.observe(np.array([2.1]), np.array([16.0]), zero), 0).tau_due
    assert job_view(observer.observe(np.array([3.0]), np.array([7.0]), zero), 0).tau_due


@SIMULATORS
def test_decided_taus_apply_to_later_rounds(kind: type[VectorSim] | type[EventSim]) -> None:
    """Decided values of tau apply to later rounds, and rewards include the decrease of the loss."""
    sim, rng = make_sim(kind), np.random.default_rng(0)
    raw, in_force, drops, due_in = sim.reset(SEEDS), set[int](), np.zeros(2), []
    for _ in range(sim.num_requests):
        assert raw.job is not None
        due_in.append(raw.job[JOB_ROW["tau_due"]].copy())
        in_force |= set(raw.job[JOB_ROW["tau"]].astype(int).tolist())
        step = sim.step(rng.integers(len(sim.decisions), size=2), np.full(2, 2))
        drops += step.loss_drop
        np.testing.assert_allclose(
            step.reward, 3.0 * step.loss_drop - np.bincount(step.ended.env, step.ended.cost, 2)
        )
        raw = step.raw

    assert in_force == {5, 20}
    assert (drops > 0).all()
    assert 0 < np.sum(due_in) < np.size(due_in)


@SIMULATORS
def test_without_a_job_there_is_nothing_to_decide(kind: type[VectorSim] | type[EventSim]) -> None:
    """Without a job, observations have no view of one, and a tau is refused."""
    sim = make_sim(kind, None)
    assert sim.reset(SEEDS).job is None
    assert sim.cost_model.job is None
    with pytest.raises(InvalidDecision, match="no tau to set"):
        sim.step(np.zeros(2, dtype=np.int64), np.zeros(2, dtype=np.int64))


def make_env() -> OffloadEnv:
    """The single environment with the same job."""
    profile = without_overheads(make_profile(make_job_scenario()))
    beside, known = with_job(make_job_scenario(), profile, BESIDE)
    return OffloadEnv(
        EventSystem(beside, known),
        build_cost_model(known, beside, list_valid_decisions(profile)[:40]),
        expected_error=False,
    )


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_the_environment_is_gymnasium_s() -> None:
    """The environment with a job passes Gymnasium's checker, and masks cover decisions and tau."""
    env = make_env()
    check_env(env, skip_render_check=True)
    env.reset(seed=3)
    assert env.action_masks().shape == (40 + 3,)
    profile = without_overheads(make_profile(make_job_scenario()))
    vector = OffloadVectorEnv(
        *with_job(make_job_scenario(), profile, BESIDE),
        2,
        decisions=list_valid_decisions(profile)[:40],
    )
    vector.reset(seed=3)
    vector.step(vector.action_space.sample())
    assert vector.action_masks().shape == (2, 40 + 3)


@pytest.mark.long
def test_single_and_compiled_environments_agree() -> None:
    """The single and the compiled environment give the same outcomes, losses and rewards."""
    sim, env, actions = (
        make_sim(VectorSim),
        make_env(),
        np.random.default_rng(1).integers([40, 3], size=(120, 2)),
    )
    sim.reset(SEEDS)
    env.reset(seed=SEEDS[0])
    vector = [sim.step(np.repeat(row[0], 2), np.repeat(row[1], 2)) for row in actions]
    rewards, outcomes, training = [], list[Outcome](), 0.0
    for row in actions:
        _, reward, done, _, info = env.step(row)
        rewards.append(reward)
        outcomes += env.outcomes
        training += info["reward_terms"][TRAINING_TERM]
        assert (env.decision.tau is None) or env.decision.tau in BESIDE.taus

    assert done
    assert len(outcomes) == 120
    assert training == pytest.approx(3.0 * sum(step.loss_drop[0] for step in vector))
    paid = sum(compute_cost(make_job_scenario().objective, outcome) for outcome in outcomes)
    assert sum(rewards) == pytest.approx(training - paid)
