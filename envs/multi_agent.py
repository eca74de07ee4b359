"""The PettingZoo environment: each device of a simulated fleet is an agent."""

from __future__ import annotations

from typing import Any

import numpy as np
from gymnasium import spaces
from pettingzoo import AECEnv

from drlctl.envs.offload import Action, FeatureDict, OffloadEnv
from drlctl.envs.scenario import Scenario

_PROBE = {"options": 1}
"""The options that PettingZoo's `api_test` expects every environment to accept."""


class FleetEnv(AECEnv):  # type: ignore[misc]  # pettingzoo has no types
    """Devices that share servers.

    Each acts whenever its dispatcher asks for a decision, so one may act several times in a row.

    Agents are `device`, `device-1` and so on. Their spaces are those of OffloadEnv, and
    `infos[agent]["action_mask"]` has the mask. The other entries of an agent's info are those of
    OffloadEnv, for the agent's last action. An agent's reward is minus the cost of its own
    requests, plus the reward for a training job. Together they get OffloadEnv's. All agents
    terminate together, after the last request. Before its first request, an agent observes zeros.
    """

    metadata: dict[str, Any] = {  # noqa: RUF012
        "name": "drlctl_fleet_v1",
        "render_modes": [],
        "is_parallelizable": False,
    }

    def __init__(self, env: OffloadEnv, scenario: Scenario) -> None:
        """Wrap `env`, which is a simulated environment of the scenario."""
        super().__init__()
        self._env = env
        self._requests_per_device = scenario.workload.num_requests
        self.possible_agents = list(scenario.topology.list_names("device"))

    def observation_space(self, agent: str) -> spaces.Space[Any]:
        """The observation space, which all agents share."""
        return self._env.observation_space

    def action_space(self, agent: str) -> spaces.Space[Any]:
        """The action space, which all agents share."""
        return self._env.action_space

    def reset(self, seed: int | None = None, options: dict[str, Any] | None = None) -> None:
        """Start an episode. Raises as `OffloadEnv.reset`."""
        features, _ = self._env.reset(seed=seed, options=None if options == _PROBE else options)
        self.agents = list(self.possible_agents)
        self.rewards = dict.fromkeys(self.agents, 0.0)
        self._cumulative_rewards = dict.fromkeys(self.agents, 0.0)
        self.terminations = dict.fromkeys(self.agents, False)
        self.truncations = dict.fromkeys(self.agents, False)
        self.infos: dict[str, dict[str, Any]] = {agent: {} for agent in self.agents}
        self._seen = dict.fromkeys(self.agents, _make_zeros(features))
        self._select(features)

    def observe(self, agent: str) -> FeatureDict:
        """The features of the agent's latest request."""
        return self._seen[agent]

    def step(self, action: Action | None) -> None:
        """Decide the request of `agent_selection`, and simulate until any device's next request.

        Pass None for a terminated agent.
        """
        if (
            action is None
            or self.terminations[self.agent_selection]
            or self.truncations[self.agent_selection]
        ):
            self._was_dead_step(action)
            return

        self._cumulative_rewards[self.agent_selection] = 0.0
        features, _, terminated, truncated, info = self._env.step(action)
        self._clear_rewards()
        self.infos[self.agent_selection] = self.infos[self.agent_selection] | info
        del self.infos[self.agent_selection]["device"]  # it is the next agent

        # A scenario with a job has one device.
        self.rewards[self.possible_agents[0]] += info["job_reward"]
        for request_id, cost in self._env.charges.items():
            self.rewards[self._find_agent(request_id)] -= cost

        self._accumulate_rewards()
        if terminated or truncated:
            self.terminations = dict.fromkeys(self.agents, terminated)
            self.truncations = dict.fromkeys(self.agents, truncated)
        else:
            self._select(features)

    def close(self) -> None:
        """End the episode."""
        self._env.close()

    def _select(self, features: FeatureDict) -> None:
        """Give the turn to the agent whose request is next, with its features and its mask."""
        assert self._env.observed is not None, "the episode goes on"
        agent = self.agent_selection = self._find_agent(self._env.observed.request_id)
        self._seen[agent] = features

        info = dict(self.infos[agent])
        if isinstance(self._env.action_space, spaces.Discrete):
            info["action_mask"] = self._env.action_masks().astype(np.int8)
        self.infos[agent] = info

    def _find_agent(self, request_id: int) -> str:
        return self.possible_agents[request_id // self._requests_per_device]


def _make_zeros(features: Any) -> Any:
    if isinstance(features, dict):
        return {name: np.zeros_like(array) for name, array in features.items()}
    return np.zeros_like(features)
