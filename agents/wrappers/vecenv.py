"""The fast simulator as a `VecEnv` of stable-baselines3, for algorithms of your own."""

from __future__ import annotations

from typing import Any, cast

import gymnasium
import numpy as np
from gymnasium.vector import AutoresetMode, VectorEnv, VectorWrapper
from numpy.typing import NDArray
from stable_baselines3.common.vec_env import VecEnv
from stable_baselines3.common.vec_env.base_vec_env import VecEnvIndices, VecEnvObs, VecEnvStepReturn

from drlctl.envs.fixed_settings import refuse_attribute, refuse_options
from drlctl.envs.observation_batch import RAW_FIELDS
from drlctl.envs.vector_env import OffloadVectorEnv

COPIED_INFOS = frozenset({"device", "is_replaced"})


class SB3VecEnv(VecEnv):
    """Adapts an environment that resets ended episodes in the same step (AutoresetMode.SAME_STEP).

    Wrap it in stable-baselines3's `VecMonitor` to log returns and lengths of episodes.
    """

    def __init__(self, env: VectorEnv[Any, Any, Any], *, details: bool = False) -> None:
        """Wrap `env`.

        With `details`, each info also has the `outcomes`, `reward_terms` and `raw` that
        `make_sb3_vec` describes.
        """
        assert env.metadata["autoreset_mode"] == AutoresetMode.SAME_STEP
        self.env = env  # before the base class reads its attributes
        self._details = details
        super().__init__(env.num_envs, env.single_observation_space, env.single_action_space)

    def reset(self) -> VecEnvObs:
        """Start new episodes. If `seed()` was called since the last reset, its seed is used."""
        # Like `VecEnv.seed`, Gymnasium uses seed, seed + 1, ...
        features, vector_infos = self.env.reset(seed=self._seeds[0])
        self._reset_seeds()
        _copy_entries(vector_infos, self.reset_infos)
        return features

    def set_options(self, options: list[dict[str, Any]] | dict[str, Any] | None = None) -> None:
        """Raise InvalidInput for any option, because `reset` takes none."""
        for each in options if isinstance(options, list) else [options]:
            refuse_options(each)

    def step_async(self, actions: NDArray[Any]) -> None:
        """Keep the actions for `step_wait`."""
        self._actions = actions

    def step_wait(self) -> VecEnvStepReturn:
        """Step, and return features, rewards [N], dones [N], and an info for each environment.

        At the end of an episode, the info has the `terminal_observation`.
        """
        features, rewards, terminated, truncated, vector_infos = self.env.step(self._actions)
        infos: list[dict[str, Any]] = (
            self._make_details() if self._details else [{} for _ in range(self.num_envs)]
        )
        _copy_entries(vector_infos, infos)

        dones = terminated | truncated
        if "final_obs" in vector_infos:
            last = vector_infos["final_obs"]
            for index in np.flatnonzero(dones):
                if isinstance(last, dict):
                    one = {name: array[index] for name, array in last.items()}
                else:
                    one = last[index]
                infos[index] |= {
                    "terminal_observation": one,
                    "TimeLimit.truncated": bool(truncated[index]),
                }
        return features, rewards.astype(np.float32), dones, infos

    def close(self) -> None:
        """Close the environment."""
        self.env.close()

    def get_attr(self, attr_name: str, indices: VecEnvIndices = None) -> list[Any]:
        """The environment's attribute, once for each index."""
        return [getattr(self._find_owner(attr_name), attr_name) for _ in self._get_indices(indices)]

    def set_attr(self, attr_name: str, value: Any, indices: VecEnvIndices = None) -> None:
        """Raise InvalidInput, because no attribute would change the simulation."""
        refuse_attribute(attr_name)

    def env_method(
        self,
        method_name: str,
        *method_args: Any,
        indices: VecEnvIndices = None,
        **method_kwargs: Any,
    ) -> list[Any]:
        """Call the environment's method once.

        Each index gets its row of an array, and otherwise the whole result.
        """
        result = getattr(self._find_owner(method_name), method_name)(*method_args, **method_kwargs)
        by_row = isinstance(result, np.ndarray) and len(result) == self.num_envs
        return [result[index] if by_row else result for index in self._get_indices(indices)]

    def env_is_wrapped(
        self,
        wrapper_class: type[gymnasium.Wrapper[Any, Any, Any, Any]],
        indices: VecEnvIndices = None,
    ) -> list[bool]:
        """False: wrappers of single environments do not apply."""
        return [False for _ in self._get_indices(indices)]

    def _find_owner(self, name: str) -> VectorEnv[Any, Any, Any]:
        """The outermost environment that has this attribute; the innermost one if none has."""
        env = self.env
        while isinstance(env, VectorWrapper) and not hasattr(env, name):
            env = env.env
        return env

    def _make_details(self) -> list[dict[str, Any]]:
        """Make the infos of the last step, with `outcomes`, `reward_terms` and `raw`."""
        env = cast(OffloadVectorEnv, self.env.unwrapped)
        ended = env.ended
        raw = env.raw.matrix.T.tolist()
        sums = {
            name: np.bincount(ended.env, costs, self.num_envs).tolist()
            for name, costs in ended.terms.items()
        }
        infos: list[dict[str, Any]] = [
            {
                "outcomes": [],
                "reward_terms": {name: -costs[index] for name, costs in sums.items()},
                "raw": dict(zip(RAW_FIELDS, row, strict=True)),
            }
            for index, row in enumerate(raw)
        ]

        columns = (ended.env, ended.request, ended.cost, ended.latency_s, ended.answered)
        outcomes = zip(*(column.tolist() for column in columns), strict=True)
        for index, request, cost, latency_s, answered in outcomes:
            infos[index]["outcomes"].append(
                {"request": request, "cost": cost, "latency_s": latency_s, "answered": answered}
            )
        return infos


def _copy_entries(vector_infos: dict[str, Any], infos: list[dict[str, Any]]) -> None:
    """Distribute the arrays of COPIED_INFOS among the infos of the environments."""
    for name in sorted(COPIED_INFOS & vector_infos.keys()):
        for info, value in zip(infos, vector_infos[name].tolist(), strict=True):
            info[name] = value
