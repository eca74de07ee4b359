"""Tests that PPO and DQN solve a small offloading problem with a known optimum."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from stable_baselines3.common.base_class import BaseAlgorithm

from drlctl.agents.training.algorithms import PairedPPO, make_dqn, make_linear_schedule, make_ppo
from drlctl.agents.training.configs import DQNConfig, PPOConfig
from drlctl.agents.training.train import scale_rewards
from drlctl.agents.wrappers.vecenv import SB3VecEnv
from tests.support.policies import shared_queue
from tests.support.policies.shared_queue import (
    BACKLOGS,
    GAMMA,
    SharedQueue,
    best_policy,
    costs,
    mean_cost,
)


def _decisions(agent: BaseAlgorithm) -> np.ndarray:
    actions, _ = agent.predict(shared_queue.features(BACKLOGS), deterministic=True)
    return np.asarray(actions)


def _ppo(seed: int) -> BaseAlgorithm:
    config = PPOConfig(gamma=GAMMA, n_steps=16, batch_size=256)
    return make_ppo(SB3VecEnv(SharedQueue(64, group_size=8)), config, seed, PairedPPO)


def _dqn(seed: int) -> BaseAlgorithm:
    bolder = {
        "exploration_sharpness": 10.0,
        "learning_rate": 1e-3,
        "batch_size": 256,
        "gradient_steps": 2,
    }
    config = DQNConfig(
        gamma=GAMMA, buffer_size=20_000, learning_starts=500, target_update_interval=1000, **bolder
    )
    return make_dqn(scale_rewards(SharedQueue(64), config.reward_scale), config, seed)


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


def test_greedy_is_far_from_the_optimum() -> None:
    """The greedy policy costs at least 1.5 times as much as the optimum."""
    greedy = costs(BACKLOGS).argmin(axis=1)
    assert mean_cost(greedy) > 1.5 * mean_cost(best_policy())


@pytest.mark.slow
@pytest.mark.parametrize(
    "make", [_ppo, pytest.param(_dqn, marks=pytest.mark.long)], ids=["ppo", "dqn"]
)
@pytest.mark.timeout(120)
def test_learning_finds_the_optimum(make) -> None:  # type: ignore[no-untyped-def]
    """A trained agent's cost is within 3 % of the optimum."""
    agent = make(seed=1)
    assert mean_cost(_decisions(agent)) > 1.1 * mean_cost(best_policy())
    agent.learn(40_000)
    assert mean_cost(_decisions(agent)) <= 1.03 * mean_cost(best_policy())


def test_the_learning_rate_falls_from_its_start_to_its_final_fraction() -> None:
    compute_rate = make_linear_schedule(0.4, 0.25)
    assert [compute_rate(remaining) for remaining in (1.0, 0.5, 0.0)] == pytest.approx(
        [0.4, 0.25, 0.1]
    )
