"""Tests of the candidate-scoring policies in stable-baselines3."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from stable_baselines3 import PPO
from stable_baselines3.common.base_class import BaseAlgorithm

from drlctl.agents.learned.network import MASKED_LOGIT
from drlctl.agents.training.algorithms import ExploringDQN, get_scorer, make_dqn, make_ppo
from drlctl.agents.training.configs import DQNConfig, PPOConfig
from drlctl.agents.wrappers.vecenv import SB3VecEnv
from drlctl.envs.offload import FeatureDict
from tests.support.policies import shared_queue
from tests.support.policies.shared_queue import BACKLOGS, SharedQueue

pytestmark = pytest.mark.slow

MakeAgent = Callable[[], BaseAlgorithm]


def _ppo() -> BaseAlgorithm:
    return make_ppo(SB3VecEnv(SharedQueue(4)), PPOConfig(n_steps=8, batch_size=16), seed=0)


def _dqn() -> BaseAlgorithm:
    config = DQNConfig(
        buffer_size=500, learning_starts=20, batch_size=16, exploration_sharpness=10.0
    )
    return make_dqn(SB3VecEnv(SharedQueue(4)), config, seed=0)


def _masked() -> FeatureDict:
    """Features of all backlogs, with greedy's candidate masked."""
    features = shared_queue.features(BACKLOGS)
    best = features["candidates"][:, :, 0].argmin(axis=1)
    features["mask"][np.arange(len(BACKLOGS)), best] = 0
    return features


@pytest.fixture(params=[_ppo, _dqn], ids=["ppo", "dqn"])
def make(request: pytest.FixtureRequest) -> MakeAgent:
    """Creates an agent of each algorithm."""
    maker: MakeAgent = request.param
    return maker


def test_a_saved_agent_decides_as_before(make: MakeAgent, tmp_path: Path) -> None:
    """Saving and loading an agent changes neither its network nor its decisions."""
    agent = make()
    agent.learn(64)
    agent.save(tmp_path / "agent.zip")
    loaded = type(agent).load(tmp_path / "agent.zip", device="cpu")
    features = shared_queue.features(BACKLOGS)
    np.testing.assert_array_equal(
        agent.predict(features, deterministic=True)[0],
        loaded.predict(features, deterministic=True)[0],
    )
    for name, array in get_scorer(agent).arrays().items():
        np.testing.assert_array_equal(array, get_scorer(loaded).arrays()[name])


def test_masked_candidates_are_never_taken(make: MakeAgent) -> None:
    """An agent never takes a masked candidate, not even when it explores."""
    agent, features = make(), _masked()
    for deterministic in (True, *[False] * 50):
        actions, _ = agent.predict(features, deterministic=deterministic)
        assert (features["mask"][np.arange(len(BACKLOGS)), actions] == 1).all()


def test_exploring_tries_every_allowed_candidate() -> None:
    """DQN's softmax exploration takes every allowed candidate at some time."""
    agent = _dqn()
    assert isinstance(agent, ExploringDQN)
    features = shared_queue.features(BACKLOGS[:1])
    taken = {int(agent.predict(features, deterministic=False)[0][0]) for _ in range(500)}
    assert taken == {0, 1, 2}


def test_masks_leave_probabilities_entropy_and_values_finite() -> None:
    """A masked candidate has probability 0, and all outputs are finite, even with a single allowed
    candidate.
    """
    agent = _ppo()
    assert isinstance(agent, PPO)
    features = _masked()
    features["mask"][:] = 0
    features["mask"][:, 1] = 1
    tensors, _ = agent.policy.obs_to_tensor(features)
    actions = torch.ones(len(BACKLOGS), dtype=torch.long)
    values, log_probability, entropy = agent.policy.evaluate_actions(tensors, actions)
    assert torch.isfinite(values).all()
    np.testing.assert_allclose(log_probability.detach().numpy(), 0.0, atol=1e-6)
    assert entropy is not None
    np.testing.assert_allclose(entropy.detach().numpy(), 0.0, atol=1e-6)


def test_q_values_of_masked_candidates_cannot_be_a_target() -> None:
    """The largest Q-value, which is DQN's target, never belongs to a masked candidate."""
    agent = _dqn()
    assert isinstance(agent, ExploringDQN)
    tensors, _ = agent.policy.obs_to_tensor(_masked())
    with torch.no_grad():
        q_values = agent.q_net_target(tensors)
    assert (q_values[tensors["mask"] == 0] == MASKED_LOGIT).all()
    assert (q_values.max(dim=1).values > MASKED_LOGIT / 2).all()
