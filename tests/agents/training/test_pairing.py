"""PPO learns from groups of environments that play the same episodes."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.agents.training.configs import PPOConfig
from drlctl.agents.training.train import make_agent, scale_rewards
from drlctl.agents.wrappers.request_env import RequestEnv
from drlctl.envs.make import resolve
from drlctl.envs.scenario import load_scenario
from drlctl.envs.vector_env import OffloadVectorEnv

pytestmark = pytest.mark.slow


def make_pairs(*settings: str) -> RequestEnv:
    env = OffloadVectorEnv(
        *resolve(load_scenario("congested", settings=["workload.num_requests=5", *settings]), None),
        4,
        autoreset_mode="SameStep",
    )
    return RequestEnv(env, env.cost_model, group_size=2)


@pytest.mark.parametrize(
    "settings", [(), ("topology.edge.batching.max_batch=4",)], ids=["compiled", "event-driven"]
)
def test_a_group_stays_together_in_later_episodes(settings: tuple[str, ...]) -> None:
    env = make_pairs(*settings)
    env.reset(seed=0)
    rewards = np.array([env.step(np.full(4, 2))[1] for _ in range(15)]).reshape(3, 5, 4).sum(axis=1)
    np.testing.assert_array_equal(rewards[:, ::2], rewards[:, 1::2])
    assert len(np.unique(rewards)) == 6


@pytest.mark.long
def test_what_a_group_has_in_common_is_no_advantage() -> None:
    agent = make_agent(scale_rewards(make_pairs(), 1.0), PPOConfig(n_steps=10), seed=0, start=None)
    agent.learn(40)
    advantages = agent.rollout_buffer.advantages.reshape(2, 2, 10)
    np.testing.assert_allclose(advantages.sum(axis=1), 0, atol=1e-5)
    assert advantages.any()
