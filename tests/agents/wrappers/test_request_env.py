"""Tests of the environment and the rewards with which the policy for requests is trained."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from gymnasium.vector import VectorEnv

from drlctl.agents.heuristics.greedy import Greedy
from drlctl.agents.heuristics.selection import Static
from drlctl.agents.training.train import scale_rewards
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.wrappers.request_env import RequestEnv
from drlctl.agents.wrappers.vecenv import SB3VecEnv
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.runtime.messages import Decision
from tests.support.envs.profiles import make_profile
from tests.support.policies.random_bundles import cost_models
from tests.support.policies.short_scenarios import short_scenario

NUM_ENVS, NUM_REQUESTS = 8, 40


def _decisions() -> tuple[Decision, ...]:
    return cost_models()[1].decisions


def _env(*, shaping: bool) -> RequestEnv:
    scenario = short_scenario(NUM_REQUESTS)
    env = OffloadVectorEnv(
        scenario,
        make_profile(scenario),
        NUM_ENVS,
        decisions=_decisions(),
        pool_size=NUM_ENVS,
        shaping=shaping,
        autoreset_mode="SameStep",
    )
    return RequestEnv(env, env.cost_model)


def _run_episodes(env: VectorEnv[Any, Any, Any]) -> tuple[np.ndarray, np.ndarray]:
    """Rewards [steps, N] and dones of two episodes with fixed random decisions."""
    rng = np.random.default_rng(0)
    env.reset(seed=3)
    steps = [
        env.step(rng.integers(len(_decisions()), size=NUM_ENVS)) for _ in range(2 * NUM_REQUESTS)
    ]
    return np.array([step[1] for step in steps]), np.array([step[2] for step in steps])


@pytest.mark.slow
def test_shaping_moves_rewards_but_keeps_their_sum() -> None:
    """Shaping changes single rewards, but not the sum over an episode."""
    plain, dones = _run_episodes(_env(shaping=False))
    shaped, _ = _run_episodes(_env(shaping=True))
    assert dones[[NUM_REQUESTS - 1, 2 * NUM_REQUESTS - 1]].all()
    assert dones.sum() == 2 * NUM_ENVS
    for episode in (slice(0, NUM_REQUESTS), slice(NUM_REQUESTS, None)):
        np.testing.assert_allclose(
            shaped[episode].sum(axis=0), plain[episode].sum(axis=0), rtol=1e-9
        )
    assert not np.allclose(shaped, plain)


@pytest.mark.slow
def test_usual_cost_and_scale_are_a_change_of_units() -> None:
    """Scaled rewards are (usual_cost - cost) * scale for each request."""
    plain, _ = _run_episodes(_env(shaping=False))
    changed, _ = _run_episodes(scale_rewards(_env(shaping=False), 3.0, 0.7).env)
    np.testing.assert_allclose(changed, 3.0 * (plain + 0.7))


def test_shaped_rewards_pay_for_a_decision_at_once() -> None:
    """With a single request in the system, its whole cost is in the reward of its own step."""
    shaped, _ = _run_episodes(_env(shaping=True))
    assert (shaped[0] < 0).all()


def test_observations_lie_in_their_space() -> None:
    """Observations lie in the observation spaces of the Gymnasium and the stable-baselines3
    environment.
    """
    env = _env(shaping=True)
    features, _ = env.reset(seed=1)
    assert env.observation_space.contains(features)
    features, *_ = env.step(env.action_space.sample())
    assert env.observation_space.contains(features)


def test_a_seed_is_a_set_of_episodes() -> None:
    """The same seed repeats the episodes; a reset without a seed and the next seed start others."""
    env = SB3VecEnv(_env(shaping=False))

    def first(seed: int | None) -> np.ndarray:
        if seed is not None:
            env.seed(seed)
        features = env.reset()
        assert isinstance(features, dict)
        return features["state"]

    one, following, again, other = first(1), first(None), first(1), first(2)
    np.testing.assert_array_equal(one, again)
    for state in (following, other):
        assert (np.abs(one[:, None] - state[None]).sum(axis=2) > 0).all()


def test_held_out_costs_are_reproducible() -> None:
    """A policy's held-out costs are reproducible, and greedy costs less than device-only."""
    scenario = short_scenario(NUM_REQUESTS)
    held_out = HeldOut(scenario, make_profile(scenario), _decisions(), num_episodes=6)
    greedy = held_out.evaluate_policy(Greedy(held_out.cost_model))
    assert greedy.shape == (6,)
    np.testing.assert_array_equal(greedy, held_out.evaluate_policy(Greedy(held_out.cost_model)))
    device_only = held_out.evaluate_policy(
        Static("fixed", held_out.cost_model.decisions[len(_decisions()) - 1])
    )
    assert greedy.mean() < device_only.mean()


def test_held_out_cost_is_the_simulators() -> None:
    """The held-out cost is minus the sum of the simulator's rewards, divided by the number of
    requests.
    """
    scenario = short_scenario(NUM_REQUESTS)
    held_out = HeldOut(
        scenario, make_profile(scenario), _decisions(), num_episodes=4, first_seed=50
    )
    sim = VectorSim(
        scenario,
        make_profile(scenario),
        4,
        decisions=_decisions(),
        expected_error=True,
        pool_size=4,
    )
    sim.reset(np.arange(50, 54))
    total = sum(sim.step(np.ones(4, dtype=np.int64)).reward for _ in range(NUM_REQUESTS))
    assert held_out.evaluate_policy(
        Static("fixed", held_out.cost_model.decisions[1])
    ) == pytest.approx(-total / NUM_REQUESTS)
