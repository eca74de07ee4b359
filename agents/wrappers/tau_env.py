"""The vector environment that trains the policy for a training job's tau, its local steps per round.

A trained policy decides the requests.  A tau takes effect after whole rounds, and until then the cost of the requests depends more on
arrivals and links than on tau.  To reduce this noise, environments form groups that all run the same episode.  The reward of each is
its own minus the mean of the others' rewards in the same step.  This baseline does not depend on the environment's own action, so
the expected gradient stays the same.
Sources: after Kool, van Hoof, Welling, "Buy 4 REINFORCE samples, get a baseline for free!", 2019 (leave-one-out baseline);
Glasserman, Yao, Management Science 1992 (common random numbers).
"""

from __future__ import annotations

from typing import Any

import numpy as np
from gymnasium import spaces
from gymnasium.vector.utils import batch_space
from numpy.typing import NDArray

from drlctl.agents.tuning.held_out import Chooser
from drlctl.agents.wrappers.shaping import OffloadWrapper, ShapedRewards, VectorStep
from drlctl.envs.features.encoder import Features
from drlctl.envs.offload import FeatureDict
from drlctl.runtime.errors import InvalidConfig

GROUP_SIZE = 8
_SALT = 0x7A5


class TauEnv(OffloadWrapper):
    """Wraps environments with a training job.  An action is an index into the job's `taus`, and `choose` decides the requests.

    When no tau is to be decided, the mask allows only one action.  Raises InvalidConfig as `check_groups`.
    """

    def __init__(self, env: ShapedRewards, choose: Chooser) -> None:
        super().__init__(env)
        self._rng = np.random.default_rng()
        check_groups(self.num_envs)
        space = env.single_observation_space
        actions = env.single_action_space
        assert isinstance(space, spaces.Dict)
        assert isinstance(actions, spaces.MultiDiscrete), "without a training job there is no tau to decide"
        self.single_observation_space = spaces.Dict({"state": space["state"], "candidates": space["taus"], "mask": space["tau_mask"]})
        self.single_action_space = spaces.Discrete(int(actions.nvec[1]))
        self.observation_space = batch_space(self.single_observation_space, self.num_envs)
        self.action_space = batch_space(self.single_action_space, self.num_envs)
        self._choose = choose

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[FeatureDict, dict[str, Any]]:
        """Start one episode per group with seeds drawn from `seed`, or the next ones if it is None."""
        if seed is not None:
            self._rng = np.random.default_rng([seed, _SALT])
        drawn: Any = np.repeat(self._rng.integers(2**32, size=self.num_envs // GROUP_SIZE), GROUP_SIZE).tolist()
        features, infos = super().reset(seed=drawn, options=options)
        return self._tau_features(features), infos

    def step(self, actions: NDArray[np.int64]) -> VectorStep:
        """Decide one request in every environment, and apply the chosen values of tau."""
        decisions = self._choose(self._features)
        chosen = np.stack([decisions if decisions.ndim == 1 else decisions[:, 0], actions], axis=1)
        features, rewards, terminated, truncated, infos = super().step(chosen)
        infos.pop("final_obs", None)  # it has other features
        tau_features = self.reset()[0] if terminated.any() else self._tau_features(features)
        return tau_features, leave_one_out_rewards(rewards), terminated, truncated, infos

    def _tau_features(self, features: FeatureDict) -> FeatureDict:
        self._features = Features(**features)
        return {"state": features["state"], "candidates": features["taus"], "mask": features["tau_mask"]}


def check_groups(num_envs: int) -> None:
    """Raise InvalidConfig unless `num_envs` is a multiple of GROUP_SIZE."""
    if num_envs % GROUP_SIZE:
        raise InvalidConfig(
            f"tau is learned in groups of {GROUP_SIZE} environments, got {num_envs}; set num_envs to a multiple of {GROUP_SIZE}"
        )


def leave_one_out_rewards(rewards: NDArray[np.float64]) -> NDArray[np.float64]:
    """Each reward minus the mean of the others in its group, [N]."""
    groups = rewards.reshape(-1, GROUP_SIZE)
    result: NDArray[np.float64] = ((groups - groups.mean(axis=1, keepdims=True)) * GROUP_SIZE / (GROUP_SIZE - 1)).ravel()
    return result
