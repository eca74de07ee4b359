"""PPO and DQN of stable-baselines3, set up for policies that score candidates."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, override

import numpy as np
import torch
from numpy.typing import NDArray
from stable_baselines3 import DQN, PPO
from stable_baselines3.common.base_class import BaseAlgorithm

from drlctl.agents.training.configs import DQNConfig, PPOConfig
from drlctl.agents.training.scoring import (
    CandidateScorer,
    CandidateScoringDQNPolicy,
    CandidateScoringPolicy,
    ScoringConfig,
    standardise,
)
from drlctl.agents.wrappers.vecenv import SB3VecEnv


class PairedPPO(PPO):
    """PPO whose advantages are relative to other runs of the same episode.

    Bursts and outages then add less noise. The environment's `group_size` says how many adjacent
    environments play the same episode.

    Source: Mao et al., "Variance reduction for reinforcement learning in input-driven
    environments", ICLR 2019.
    """

    def train(self) -> None:
        """Subtract the mean advantage of each group, and update the policy."""
        assert self.env is not None
        (size,) = self.env.get_attr("group_size", 0)
        if size > 1:
            # A view of [steps, environments], with a row per step and group.
            groups = self.rollout_buffer.advantages.reshape(-1, size)
            groups -= groups.mean(axis=1, keepdims=True)
        super().train()


class ExploringDQN(DQN):
    """DQN that explores by a softmax over the Q-values of the allowed candidates.

    Each environment explores independently. stable-baselines3 explores uniformly, and in all
    environments at once. With dozens of candidates, most of which are poor, this overloads the
    queues, and the replay buffer then contains little but overload.
    """

    exploration_sharpness: float = 10.0
    """Inverse temperature, per unit of Q."""

    @override
    def predict(
        self,
        observation: NDArray[Any] | dict[str, NDArray[Any]],
        state: tuple[NDArray[Any], ...] | None = None,
        episode_start: NDArray[Any] | None = None,
        deterministic: bool = False,
    ) -> tuple[NDArray[Any], tuple[NDArray[Any], ...] | None]:
        """Draw actions [N] from the softmax, or take the best ones if `deterministic`."""
        tensors, _ = self.policy.obs_to_tensor(observation)
        with torch.no_grad():
            q_values = self.q_net(tensors)
        if deterministic:
            return q_values.argmax(dim=1).numpy(), state
        probabilities = torch.softmax(self.exploration_sharpness * q_values, dim=1)
        return torch.multinomial(probabilities, 1).squeeze(1).numpy(), state

    def _sample_action(
        self, learning_starts: int, action_noise: Any = None, n_envs: int = 1
    ) -> tuple[NDArray[Any], NDArray[Any]]:
        """Explore by `predict` from the first step on.

        Before `learning_starts`, the base class would also draw masked candidates.
        """
        assert self._last_obs is not None, "learn() resets the environments first"
        actions, _ = self.predict(self._last_obs)
        return actions, actions


def make_ppo(env: SB3VecEnv, config: PPOConfig, seed: int, kind: type[PPO] = PPO) -> PPO:
    """An untrained PPO agent."""
    scoring = ScoringConfig(network=config.network)
    return kind(
        CandidateScoringPolicy,
        env,
        learning_rate=make_linear_schedule(
            config.learning_rate, config.final_learning_rate_fraction
        ),
        n_steps=config.n_steps,
        batch_size=config.batch_size or max(2, config.n_steps * env.num_envs // 8),
        n_epochs=config.n_epochs,
        gamma=config.gamma,
        gae_lambda=config.gae_lambda,
        ent_coef=config.entropy_coefficient,
        clip_range=config.clip_range,
        vf_coef=config.value_coefficient,
        max_grad_norm=config.max_grad_norm,
        policy_kwargs={"scoring": scoring},
        seed=seed,
        device="cpu",
    )


def make_dqn(
    env: SB3VecEnv, config: DQNConfig, seed: int, kind: type[ExploringDQN] = ExploringDQN
) -> ExploringDQN:
    """An untrained DQN agent."""
    scoring = ScoringConfig(
        network=config.network, score_unit=config.reward_scale / config.exploration_sharpness
    )
    agent = kind(
        CandidateScoringDQNPolicy,
        env,
        learning_rate=make_linear_schedule(
            config.learning_rate, config.final_learning_rate_fraction
        ),
        buffer_size=config.buffer_size,
        learning_starts=config.learning_starts,
        batch_size=config.batch_size,
        gamma=config.gamma,
        train_freq=1,
        gradient_steps=config.gradient_steps,
        target_update_interval=config.target_update_interval,
        max_grad_norm=config.max_grad_norm,
        policy_kwargs={"scoring": scoring},
        seed=seed,
        device="cpu",
    )
    agent.exploration_sharpness = config.exploration_sharpness / config.reward_scale
    return agent


def standardise_inputs(agent: BaseAlgorithm, num_steps: int = 64) -> None:
    """Standardise the inputs of an untrained agent by the observations of its first steps.

    Learning then starts new episodes.
    """
    env = agent.get_env()
    assert env is not None
    seen: list[Any] = [env.reset()]
    for _ in range(num_steps):
        actions, _ = agent.predict(seen[-1], deterministic=True)
        features, *_ = env.step(actions)
        seen.append(features)

    samples = {
        name: torch.from_numpy(np.concatenate([each[name] for each in seen])) for name in seen[0]
    }
    standardise(agent.policy, samples)


def get_scorer(agent: BaseAlgorithm) -> CandidateScorer:
    """The candidate scorer of a PPO or DQN agent."""
    policy = agent.policy
    if isinstance(policy, CandidateScoringDQNPolicy):
        scorer = policy.q_net.scorer
    else:
        scorer = policy.scorer
    assert isinstance(scorer, CandidateScorer)
    return scorer


def make_linear_schedule(start: float, final_fraction: float) -> Callable[[float], float]:
    """A learning rate that falls linearly from `start` to `final_fraction * start`."""

    def compute_rate(progress_remaining: float) -> float:
        return start * (final_fraction + (1 - final_fraction) * progress_remaining)

    return compute_rate
