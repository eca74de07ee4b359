"""Tests of the fast simulator as an environment of stable-baselines3."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from gymnasium import spaces
from stable_baselines3 import DQN, PPO
from stable_baselines3.common.vec_env import VecMonitor

import drlctl
from drlctl.agents.heuristics.greedy import Greedy
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.wrappers.vecenv import SB3VecEnv
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import Features
from drlctl.envs.make import resolve
from drlctl.envs.observation_batch import RawState
from drlctl.runtime.errors import InvalidInput
from tests.support.envs.profiles import make_profile
from tests.support.policies.short_scenarios import short_scenario

NUM_ENVS, NUM_REQUESTS = 4, 20


def _make(**options: Any) -> SB3VecEnv:
    scenario = short_scenario(NUM_REQUESTS)
    env = drlctl.make_sb3_vec(
        scenario, NUM_ENVS, profile=make_profile(scenario), pool_size=NUM_ENVS, **options
    )
    env.seed(1)
    return env


def _episode(env: SB3VecEnv) -> tuple[np.ndarray, list[list[dict[str, Any]]]]:
    """Rewards [steps, N] and infos of one episode with the first decision."""
    env.reset()
    steps = [env.step(np.zeros(NUM_ENVS, dtype=np.int64)) for _ in range(NUM_REQUESTS)]
    assert [step[2].all() for step in steps] == [False] * (NUM_REQUESTS - 1) + [True]
    return np.array([step[1] for step in steps]), [step[3] for step in steps]


@pytest.mark.slow
def test_infos_have_what_the_rewards_consist_of() -> None:
    """Each request has one outcome, and the terms sum to the rewards of an episode, which shaping
    does not change.
    """
    rewards, infos = _episode(_make(details=True, reward_scale=2.0))
    for index in range(NUM_ENVS):
        outcomes = [outcome for step in infos for outcome in step[index]["outcomes"]]
        assert sorted(outcome["request"] for outcome in outcomes) == list(range(NUM_REQUESTS))
        terms = sum(sum(step[index]["reward_terms"].values()) for step in infos)
        assert terms == pytest.approx(-sum(outcome["cost"] for outcome in outcomes))
        assert rewards[:, index].sum() == pytest.approx(2.0 * terms, rel=1e-5)
    assert infos[0][0]["raw"]["deadline_s"] > 0


@pytest.mark.slow
def test_an_episode_ends_as_stable_baselines_expects() -> None:
    """The last info has the last observation of the ended episode."""
    env = _make()
    env.reset()
    before: Any = None
    for _ in range(NUM_REQUESTS):
        last = before
        before, _, _, infos = env.step(np.zeros(NUM_ENVS, dtype=np.int64))
    assert [sorted(info) for info in infos] == [
        ["TimeLimit.truncated", "device", "is_replaced", "terminal_observation"]
    ] * NUM_ENVS
    np.testing.assert_array_equal(infos[2]["terminal_observation"]["state"], last["state"][2])


class LinkOnly:
    """A view of one's own: the rate of the uplink."""

    def __init__(self, cost_model: CostModel) -> None:
        self.space = spaces.Box(0, np.inf, (1,), dtype=np.float32)

    def __call__(self, raw: RawState, features: Features) -> np.ndarray:
        """In MB/s."""
        return (raw.uplink_rate_bytes_per_s[:, None] / 1e6).astype(np.float32)


@pytest.mark.slow
def test_observations_and_rewards_of_ones_own() -> None:
    """Features by name, a class that makes observations, and a function that prices requests."""
    env = _make(view=("deadline", "cost"))
    num_decisions = env.get_attr("cost_model")[0].num_decisions
    assert env.reset().shape == (NUM_ENVS, 1 + num_decisions)  # type: ignore[union-attr]
    assert (_make(view=LinkOnly).reset() > 0).all()  # type: ignore[operator]
    with pytest.raises(InvalidInput, match="did you mean 'deadline'"):
        _make(view=("deadlin",))

    rewards, infos = _episode(
        _make(own_price=lambda request: {"late": 3.0 * request.miss}, details=True)
    )
    assert {name for step in infos for info in step for name in info["reward_terms"]} == {"late"}
    assert set(np.round(rewards.sum(axis=0), 4) % 3.0) == {0.0}


@pytest.mark.slow
def test_masks_and_attributes() -> None:
    """One mask for each environment, as MaskablePPO asks for them, and the attributes of the
    innermost environment.
    """
    env = _make()
    env.reset()
    masks = env.env_method("action_masks")
    assert np.stack(masks).shape == (NUM_ENVS, env.get_attr("cost_model")[0].num_decisions)
    assert len(env.env_method("action_masks", indices=[1])) == 1
    assert env.has_attr("action_masks")
    assert not env.has_attr("something_else")


@pytest.mark.slow
def test_other_algorithms_run() -> None:
    """DQN, and MaskablePPO if it is installed, learn some steps in it."""
    DQN(
        "MlpPolicy", VecMonitor(_make(view=())), learning_starts=16, buffer_size=100, device="cpu"
    ).learn(64)
    contrib = pytest.importorskip("sb3_contrib", reason="MaskablePPO needs sb3-contrib")
    contrib.MaskablePPO("MultiInputPolicy", _make(), n_steps=8, batch_size=16, device="cpu").learn(
        64
    )


@pytest.mark.long
@pytest.mark.timeout(600)
def test_plain_ppo_becomes_cheaper_than_greedy() -> None:
    """With the settings of examples/train_sb3.py, after a fifth of its decisions."""
    env = drlctl.make_sb3_vec("congested", 64, view=drlctl.AllFeatures)
    agent = PPO(
        "MultiInputPolicy",
        env,
        n_steps=32,
        batch_size=256,
        n_epochs=4,
        learning_rate=1e-3,
        gamma=0.9,
        gae_lambda=0.6,
        ent_coef=0.01,
        seed=0,
        device="cpu",
    )
    agent.learn(50_000)
    scenario, profile = resolve("congested", None)
    held_out = HeldOut(scenario, profile, env.get_attr("cost_model")[0].decisions, 32)

    def choose(features: Features) -> np.ndarray:
        return agent.predict(features.as_dict(), deterministic=True)[0]

    assert (
        held_out.costs(choose).mean()
        < 0.97 * held_out.evaluate_policy(Greedy(held_out.cost_model)).mean()
    )
