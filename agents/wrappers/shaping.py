"""Potential-based reward shaping, which charges a request's cost when it is decided, not when it ends.

A step decides one request, but its plain reward is minus the cost of whichever requests end in that step.  So a cost comes steps late.

    shaped reward = reward + phi(next state) - phi(state)        phi = -(cost of the requests that have arrived but not ended)

The simulator estimates that cost as `pending_cost`.  A decision adds its request to it, and so pays at once.  When the request ends,
the real cost replaces the estimate.  phi is 0 before and after an episode, so the sum of an episode's rewards does not change.
A request that waits undecided counts with its latency so far.  So a decision also pays for keeping others waiting for a credit.

Unlike the source, this module does not multiply phi(next state) by the discount.  That would keep the discounted sum of the plain rewards,
in which a request counts less the more steps it takes to end.  Slow answers would then look cheap, above all in bursts.
Source: after Ng, Harada, Russell, "Policy invariance under reward transformations", ICML 1999.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
from gymnasium.vector import VectorWrapper
from numpy.typing import NDArray

from drlctl.envs.offload import FeatureDict
from drlctl.envs.vector_env import OffloadVectorEnv

VectorStep = tuple[FeatureDict, NDArray[Any], NDArray[np.bool_], NDArray[np.bool_], dict[str, Any]]
"""Features, rewards [N], terminated [N], truncated [N], infos."""
if TYPE_CHECKING:
    OffloadWrapper = VectorWrapper[FeatureDict, NDArray[np.int64], FeatureDict, NDArray[np.int64], NDArray[Any]]
else:  # Gymnasium 1.2 takes no types here
    OffloadWrapper = VectorWrapper


class ShapedRewards(OffloadWrapper):
    """Wraps an OffloadVectorEnv and shapes its rewards."""

    def __init__(self, env: OffloadVectorEnv) -> None:
        super().__init__(env)
        self._sim = env.sim

    def reset(self, *, seed: Any = None, options: dict[str, Any] | None = None) -> tuple[FeatureDict, dict[str, Any]]:
        """Start new episodes with a potential of 0."""
        self._potential = np.zeros(self.num_envs)
        return super().reset(seed=seed, options=options)

    def step(self, actions: NDArray[np.int64]) -> VectorStep:
        """Decide one request in every environment, and add the change of the potential to the rewards."""
        features, rewards, terminated, truncated, infos = super().step(actions)
        potential = -np.where(terminated, 0.0, self._sim.pending_cost)
        rewards = rewards + potential - self._potential
        self._potential = potential
        return features, rewards, terminated, truncated, infos
