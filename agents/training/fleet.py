"""PPO and DQN for a fleet: one policy learns from the steps of all devices (agents/wrappers/device_steps.py).

A step of an environment decides the next request of any of its devices.  So the agents here ignore the environment's rewards.
They learn from the cost of each step's own request, and take the next step of the same device as its successor.
A step is complete once both are known.  Arrays [T, N] have T steps of N environments.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple, cast

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray
from stable_baselines3.common.base_class import BaseAlgorithm
from stable_baselines3.common.buffers import ReplayBuffer

from drlctl.agents.training.algorithms import ExploringDQN, PairedPPO, make_dqn, make_ppo
from drlctl.agents.training.configs import DQNConfig, PPOConfig
from drlctl.agents.wrappers.device_steps import SortedSteps
from drlctl.agents.wrappers.vecenv import SB3VecEnv

STEPS_PER_DEVICE = 24
"""Steps of each device by which the inputs are standardised, and that DQN collects before each update."""
ENOUGH_ENVS = 32
"""With fewer environments than this, Python's overhead takes most of the time."""
MOST_DEVICES_IN_ROLLOUT = 2048
"""Limit on the devices of all environments together.  With more, the policy would be updated too rarely."""


class FleetSize(NamedTuple):
    """The devices of a scenario, and the number of environments in which they train."""

    num_devices: int
    num_envs_alone: int
    """The number of environments if the scenario had one device."""

    @property
    def num_envs(self) -> int:
        """Enough environments to hold `num_envs_alone` devices in total, or more if Python's overhead would otherwise dominate."""
        efficient = min(self.num_envs_alone, ENOUGH_ENVS, math.ceil(MOST_DEVICES_IN_ROLLOUT / self.num_devices))
        return max(math.ceil(self.num_envs_alone / self.num_devices), efficient)


def make_fleet_agent(env: SB3VecEnv, config: PPOConfig | DQNConfig, seed: int, fleet: FleetSize) -> FleetPPO | FleetDQN:
    """An untrained agent.  It takes as many gradient steps per decision as an agent for one device."""
    agent: FleetPPO | FleetDQN
    if isinstance(config, PPOConfig):
        batch_size = config.batch_size or max(2, config.n_steps * fleet.num_envs_alone // 8)
        longer = replace(config, n_steps=config.n_steps * fleet.num_devices, batch_size=batch_size)
        agent = cast(FleetPPO, make_ppo(env, longer, seed, FleetPPO))
    else:
        num_steps = STEPS_PER_DEVICE * fleet.num_devices
        gradient_steps = math.ceil(config.gradient_steps * num_steps * env.num_envs / fleet.num_envs_alone)
        agent = cast(FleetDQN, make_dqn(env, replace(config, gradient_steps=gradient_steps), seed, FleetDQN, num_steps))
    agent.reward_scale = config.reward_scale
    return agent


def estimate_advantages(steps: SortedSteps, rewards: NDArray[Any], values: NDArray[Any], gamma: float, gae_lambda: float) -> NDArray[Any]:
    """Generalised advantage estimates [T, N] along the steps of each device; 0 for steps that are not complete.

    Source: Schulman et al., arXiv 1506.02438, equation 16.
    """
    advantages = np.zeros_like(values)
    envs = np.arange(values.shape[1])
    is_complete = steps.is_complete
    for step in reversed(range(len(values))):
        following = steps.following[step]  # [N]; with -1 a step is not complete, and its `later` is not used
        later = values[following, envs] + gae_lambda * advantages[following, envs]
        advantages[step] = np.where(is_complete[step], rewards[step] + gamma * later - values[step], 0.0)
    return advantages


def _take_steps(agent: BaseAlgorithm, reward_scale: float) -> tuple[SortedSteps, NDArray[Any]]:
    """The steps since the last call, and their rewards [T, N]: the mean cost minus the cost of the step, times `reward_scale`."""
    assert agent.env is not None
    steps: SortedSteps = agent.env.env_method("take_steps", indices=0)[0]
    usual_cost = steps.costs[steps.is_complete].mean() if steps.is_complete.any() else 0.0
    return steps, reward_scale * (usual_cost - steps.costs)


class FleetPPO(PairedPPO):
    """PPO for a DeviceSteps environment.  It computes advantages along the steps of each device."""

    reward_scale: float = 1.0

    def train(self) -> None:
        """Replace the advantages of the rollout, and update the policy."""
        buffer = self.rollout_buffer
        buffer.advantages = estimate_advantages(*_take_steps(self, self.reward_scale), buffer.values, self.gamma, self.gae_lambda)
        buffer.returns = buffer.advantages + buffer.values
        super().train()


class FleetDQN(ExploringDQN):
    """DQN for a DeviceSteps environment.  A transition leads to the next step of the same device."""

    reward_scale: float = 1.0

    def collect_rollouts(self, *args: Any, **kwargs: Any) -> Any:
        """Collect steps, and store the complete ones."""
        self._collected: list[tuple[Any, NDArray[Any]]] = []
        result = super().collect_rollouts(*args, **kwargs)
        if result.continue_training:
            self._store_complete(cast(ReplayBuffer, self.replay_buffer))
        return result

    def _store_transition(self, replay_buffer: ReplayBuffer, buffer_action: NDArray[Any], new_obs: Any, *args: Any, **kwargs: Any) -> None:
        """Called by stable-baselines3 after each step.  Only note the step, because its cost and successor are not known yet."""
        self._collected.append((self._last_obs, buffer_action))
        self._last_obs = new_obs

    def _store_complete(self, buffer: ReplayBuffer) -> None:
        """Add the complete steps to the replay buffer, each with the next observation of its device."""
        steps, rewards = _take_steps(self, self.reward_scale)
        observations: Any = {name: np.stack([seen[name] for seen, _ in self._collected]) for name in self._collected[0][0]}
        actions = np.stack([action for _, action in self._collected])
        self._collected = []
        # Each row is a pair (step, environment).  The buffer takes exactly `n_envs` transitions at once, so a remainder is dropped.
        complete = np.argwhere(steps.is_complete)
        for start in range(0, len(complete) - self.n_envs + 1, self.n_envs):
            step, env = complete[start : start + self.n_envs].T
            now: Any = {name: array[step, env] for name, array in observations.items()}
            later: Any = {name: array[steps.following[step, env], env] for name, array in observations.items()}
            buffer.add(now, later, actions[step, env], rewards[step, env], np.zeros(self.n_envs), [{}] * self.n_envs)
