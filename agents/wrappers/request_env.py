"""The vector environment that trains the policy for requests.

A scenario may run a federated training job beside the requests. An action of the wrapped
environment is then a pair: the decision for the request, and the job's local steps per round (tau).
This wrapper hides tau from the agent, and always passes on the job's initial one.
"""

from __future__ import annotations

from typing import Any, cast

import numpy as np
from gymnasium import spaces
from gymnasium.vector import VectorEnv
from gymnasium.vector.utils import batch_space
from numpy.typing import NDArray

from drlctl.agents.wrappers.groups import draw_group_seeds
from drlctl.envs.cost.model import CostModel
from drlctl.envs.offload import FeatureDict
from drlctl.envs.vector_env import OffloadVectorEnv, OffloadWrapper, VectorStep

TAU_FEATURES = ("taus", "tau_mask")
_SALT = 0x5EED


class RequestEnv(OffloadWrapper):
    """Wraps an OffloadVectorEnv. An action is the index of a decision.

    Rewards exclude the training job's progress, because it is rewarded rarely, with the worth of
    many requests, and hardly depends on how requests are decided. Evaluations include it
    (agents/tuning/held_out.py).
    """

    def __init__(
        self,
        env: VectorEnv[FeatureDict, NDArray[np.int64], NDArray[Any]],
        cost_model: CostModel,
        group_size: int = 1,
    ) -> None:
        """`group_size` adjacent environments play the same episodes."""
        super().__init__(env)
        self.group_size = group_size
        space: Any = env.single_observation_space
        self.single_observation_space = (
            spaces.Dict(_drop_tau_features(space.spaces))
            if isinstance(space, spaces.Dict)
            else space
        )
        self.single_action_space = spaces.Discrete(cost_model.num_decisions)

        # These attributes are saved with an agent, and agent.py reads them.
        for name in ("meaning", "feature_names"):
            vars(self.single_action_space)[name] = vars(env.single_action_space).get(name)
        self.observation_space = batch_space(self.single_observation_space, self.num_envs)
        self.action_space = batch_space(self.single_action_space, self.num_envs)
        self._tau_rows = (
            np.full(self.num_envs, cost_model.job.default_row)
            if cost_model.job is not None
            else None
        )

    def reset(
        self, *, seed: int | None = None, options: dict[str, Any] | None = None
    ) -> tuple[FeatureDict, dict[str, Any]]:
        """Start N episodes with seeds drawn from `seed`, or the next N if it is None.

        Other seeds give other episodes, even seed + 1.
        """
        if seed is not None:
            self.np_random = np.random.default_rng([seed, _SALT])
        seeds = draw_group_seeds(self.np_random, self.num_envs, self.group_size)
        features, infos = super().reset(seed=seeds, options=options)
        return _drop_tau_features(features), infos

    def step(self, actions: NDArray[np.int64]) -> VectorStep:
        """Decide one request in every environment."""
        if self._tau_rows is not None:
            actions = np.stack([actions, self._tau_rows], axis=1)
        features, rewards, terminated, truncated, infos = super().step(actions)
        if "final_obs" in infos:
            infos["final_obs"] = _drop_tau_features(infos["final_obs"])

        request_rewards = rewards - infos["job_reward"]
        return _drop_tau_features(features), request_rewards, terminated, truncated, infos

    def action_masks(self) -> NDArray[np.bool_]:
        """The masks of valid decisions, [N, K]."""
        return cast(OffloadVectorEnv, self.unwrapped).features.mask


def _drop_tau_features(features: Any) -> Any:
    """Features or spaces without those of taus.

    An array, which a view of the user makes, stays as it is.
    """
    if not isinstance(features, dict):
        return features
    return {name: value for name, value in features.items() if name not in TAU_FEATURES}
