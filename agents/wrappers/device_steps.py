"""The steps of a fleet, sorted by device, so that all devices can learn one policy.

A step decides the next request of any device, and its reward is that of whichever requests end then.  With dozens of devices, that says
nearly nothing about the decision.  So a learner gets, for each decision,

    the cost of its own request, once that has ended, plus the price of the time that other devices lose (envs/cost/fleet_price.py)

and the next step of the same device as its successor.  Without that price, each device would learn to take what the others need.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from drlctl.envs.cost.delay_price import price_delay
from drlctl.envs.cost.fleet_price import FleetPrice
from drlctl.envs.offload import FeatureDict
from drlctl.envs.vector_env import OffloadVectorEnv, OffloadWrapper, VectorStep


class SortedSteps(NamedTuple):
    """T steps of N environments, arrays [T, N]."""

    costs: NDArray[np.float64]
    """NaN if the request has not ended."""
    following: NDArray[np.int64]
    """The next step of the same device in the episode; -1 if there is none yet."""

    @property
    def is_complete(self) -> NDArray[np.bool_]:
        """Whether a step can be learned from."""
        return ~np.isnan(self.costs) & (self.following >= 0)


class DeviceSteps(OffloadWrapper):
    """Wraps an OffloadVectorEnv, and records its steps until `take_steps`."""

    def __init__(self, env: OffloadVectorEnv, unit: float = 1.0) -> None:
        """The recorded costs are divided by `unit`."""
        super().__init__(env)
        self._unit = unit
        self._offload_env = env
        self._requests_per_device = env.scenario.workload.num_requests
        self._fleet_price = FleetPrice(env.cost_model, np.float64)
        self._envs = np.arange(env.num_envs)
        self._step_of = np.full((env.num_envs, env.sim.num_requests), -1)
        """[N, requests] the step that has decided each request; -1 if it is not among the recorded ones."""
        self._begin()

    def _begin(self) -> None:
        self._step_of[:] = -1
        self._latest_step = np.full((self.num_envs, self._offload_env.scenario.topology.num_devices), -1)
        """[N, devices] the latest recorded step of each device in this episode; -1 for none."""
        self._fleet_costs: list[NDArray[Any]] = []
        """For each step, [N]: the price of the time that other devices lose."""
        self._previous_steps: list[NDArray[np.int64]] = []
        """For each step, [N]: the step before it of the same device; -1 for none."""
        self._ended: list[tuple[NDArray[Any], ...]] = []
        """For each step, three arrays about the requests that ended in it: their deciding step, environment and cost."""

    def reset(self, *, seed: Any = None, options: dict[str, Any] | None = None) -> tuple[FeatureDict, dict[str, Any]]:
        """Start new episodes, and discard the recorded steps."""
        self._begin()
        return super().reset(seed=seed, options=options)

    def step(self, actions: NDArray[np.int64]) -> VectorStep:
        """Decide one request in every environment, and record the step."""
        ids = self._offload_env.sim.request_ids  # request k of device d has the id d * requests per device + k
        devices = ids // self._requests_per_device
        self._previous_steps.append(self._latest_step[self._envs, devices])
        self._latest_step[self._envs, devices] = len(self._fleet_costs)
        self._step_of[self._envs, ids] = len(self._fleet_costs)
        raw = self._offload_env.raw
        objective = self._offload_env.cost_model.objective
        per_s = price_delay(objective, objective.miss + objective.error, raw.deadline_s)
        self._fleet_costs.append(per_s * self._fleet_price.estimate_lost_s(raw, self._fleet_price.factors)[actions, self._envs])
        features, rewards, terminated, truncated, infos = super().step(actions)
        self._latest_step[terminated] = -1
        ended = self._offload_env.ended
        self._ended.append((self._step_of[ended.env, ended.request], ended.env, ended.cost))
        return features, rewards, terminated, truncated, infos

    def take_steps(self) -> SortedSteps:
        """The steps since the last call, at least one."""
        steps, envs, own = map(np.concatenate, zip(*self._ended, strict=True))
        costs = np.full((len(self._fleet_costs), self.num_envs), np.nan)
        is_recorded = steps >= 0  # the other requests were decided before the last call
        costs[steps[is_recorded], envs[is_recorded]] = own[is_recorded]
        # Reverse the links [T, N]: each step follows its previous step.
        earlier = np.array(self._previous_steps)
        steps, envs = np.nonzero(earlier >= 0)
        following = np.full(costs.shape, -1)
        following[earlier[steps, envs], envs] = steps
        taken = SortedSteps((costs + self._fleet_costs) / self._unit, following)
        self._begin()
        return taken
