"""The vector environment that trains the policy for tau, a training job's local steps per round.

A trained policy decides the requests. Environments form groups that all run the same episode, with
the same arrivals and links, so that their rewards differ only by their taus
(agents/training/tau_agents.py).
"""

from __future__ import annotations

from typing import Any

import numpy as np
from gymnasium import spaces
from gymnasium.vector.utils import batch_space
from numpy.typing import NDArray

from drlctl.agents.policy import TauRule
from drlctl.agents.tuning.held_out import ActionSelector
from drlctl.agents.wrappers.groups import GROUP_SIZE, draw_group_seeds
from drlctl.envs.features.encoder import Features
from drlctl.envs.observation_batch import JOB_ROW
from drlctl.envs.offload import FeatureDict
from drlctl.envs.vector_env import OffloadVectorEnv, OffloadWrapper, VectorStep
from drlctl.runtime.errors import InvalidConfig

_SALT = 0x7A5


class TauEnv(OffloadWrapper):
    """Wraps environments with a training job. An action is an index into the job's `taus`.

    When no tau is to be decided, the mask allows only one action. Call `reset` before each episode.

    Args:
        env: The environments.
        choose: Decides the requests.
        adviser: A rule without memory, which the agent may imitate.

    Raises:
        InvalidConfig: The number of environments is not a multiple of GROUP_SIZE.
    """

    def __init__(self, env: OffloadVectorEnv, choose: ActionSelector, adviser: TauRule) -> None:
        super().__init__(env)
        if self.num_envs % GROUP_SIZE:
            raise InvalidConfig(
                f"tau is learned in groups of {GROUP_SIZE} environments, expected a multiple of it,"
                f" got {self.num_envs}"
            )

        space = env.single_observation_space
        actions = env.single_action_space
        assert isinstance(space, spaces.Dict)
        assert isinstance(actions, spaces.MultiDiscrete), (
            "without a training job there is no tau to decide"
        )
        self.single_observation_space = spaces.Dict(
            {"state": space["state"], "candidates": space["taus"], "mask": space["tau_mask"]}
        )
        self.single_action_space = spaces.Discrete(int(actions.nvec[1]))
        self.observation_space = batch_space(self.single_observation_space, self.num_envs)
        self.action_space = batch_space(self.single_action_space, self.num_envs)

        self._offload = env
        assert env.cost_model.job is not None
        self.taus = env.cost_model.job.taus
        self._choose = choose
        self._adviser = adviser
        self._rng = np.random.default_rng()

    def get_job_row(self, name: str) -> NDArray[Any]:
        """[N] a field of JOB_ROWS, as the devices observe it now."""
        assert self._offload.raw.job is not None
        return self._offload.raw.job[JOB_ROW[name]]

    def advise_taus(self) -> NDArray[np.int64]:
        """[N] the taus that the adviser would choose now."""
        return self._adviser.choose_taus(self._offload.raw)

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[FeatureDict, dict[str, Any]]:
        """Start an episode in each group, with seeds drawn from `seed`, or else the next ones."""
        if seed is not None:
            self._rng = np.random.default_rng([seed, _SALT])
        seeds = draw_group_seeds(self._rng, self.num_envs)
        features, infos = super().reset(seed=seeds, options=options)
        return self._select_tau_features(features), infos

    def step(self, actions: NDArray[np.int64]) -> VectorStep:
        """Decide one request in every environment, and apply the chosen values of tau."""
        pairs = np.stack([self._choose(self._features), actions], axis=1)
        features, rewards, terminated, truncated, infos = super().step(pairs)
        infos.pop("final_obs", None)  # it has other features
        return self._select_tau_features(features), rewards, terminated, truncated, infos

    def _select_tau_features(self, features: FeatureDict) -> FeatureDict:
        """Return the features of the taus, and keep all features for deciding the next requests."""
        self._features = Features(**features)
        return {
            "state": features["state"],
            "candidates": features["taus"],
            "mask": features["tau_mask"],
        }
