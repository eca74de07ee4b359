"""A vector environment that joins those of several scenarios, so that one policy learns in all of them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from gymnasium import spaces
from gymnasium.vector import AutoresetMode, VectorEnv
from gymnasium.vector.utils import batch_space
from numpy.typing import NDArray

from drlctl.agents.wrappers.groups import GROUP_SIZE
from drlctl.envs.offload import FeatureDict
from drlctl.envs.vector_env import OffloadWrapper, VectorStep


class MixedEnv(VectorEnv[FeatureDict, NDArray[np.int64], NDArray[Any]]):
    """Steps several parts together, and replaces each by a new one when its episodes end.  Missing candidates are masked."""

    metadata: dict[str, Any] = {"autoreset_mode": AutoresetMode.SAME_STEP, "render_modes": []}  # noqa: RUF012
    group_size = GROUP_SIZE
    """Adjacent environments that play the same episode."""

    def __init__(self, source: Iterator[OffloadWrapper], num_parts: int, num_candidates: int) -> None:
        """`source`: endless environments of equal size, with at most `num_candidates` decisions and without a training job."""
        self._source = source
        self._num_candidates = num_candidates
        self.envs = envs = [next(source) for _ in range(num_parts)]
        self.num_envs = sum(env.num_envs for env in envs)
        self._bounds = np.cumsum([0, *(env.num_envs for env in envs)])
        first = envs[0].single_observation_space
        assert isinstance(first, spaces.Dict)
        self.single_observation_space = _padded(first, num_candidates)
        self.single_action_space = spaces.Discrete(num_candidates)
        self.observation_space = batch_space(self.single_observation_space, self.num_envs)
        self.action_space = batch_space(self.single_action_space, self.num_envs)

    def reset(self, *, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[FeatureDict, dict[str, Any]]:
        """Start new episodes everywhere."""
        super().reset(seed=seed)
        return self._join(list(map(self._start, self.envs))), {}

    def _start(self, env: OffloadWrapper) -> FeatureDict:
        seeds = self.np_random.integers(2**31) + np.arange(env.num_envs) // self.group_size
        return env.reset(seed=seeds.tolist())[0]

    def step(self, actions: NDArray[np.int64]) -> VectorStep:
        """Decide one request in every environment.  A truncated step ends the return, but its episode goes on."""
        parts = [env.step(actions[start:stop]) for env, start, stop in zip(self.envs, self._bounds, self._bounds[1:], strict=False)]
        features, rewards, terminated, truncated, _ = zip(*parts, strict=True)
        following = [self._replace(index) if ended.any() else features[index] for index, ended in enumerate(terminated)]
        ends = np.concatenate(terminated) | np.concatenate(truncated)
        return self._join(following), np.concatenate(rewards), ends, np.zeros_like(ends), {}

    def _replace(self, index: int) -> FeatureDict:
        self.envs[index] = next(self._source)
        return self._start(self.envs[index])

    def _join(self, parts: Sequence[FeatureDict]) -> FeatureDict:
        size = parts[0]["candidates"].shape[2]
        joined: FeatureDict = {
            "state": np.concatenate([part["state"] for part in parts]),
            "candidates": np.zeros((self.num_envs, self._num_candidates, size), np.float32),
            "mask": np.zeros((self.num_envs, self._num_candidates), np.int8),
        }
        for part, start, stop in zip(parts, self._bounds, self._bounds[1:], strict=False):
            num = part["mask"].shape[1]
            joined["candidates"][start:stop, :num] = part["candidates"]
            joined["mask"][start:stop, :num] = part["mask"]
        return joined


def _padded(space: spaces.Dict, num_candidates: int) -> spaces.Dict:
    """The observation space with this number of candidates."""
    box = space["candidates"]
    assert isinstance(box, spaces.Box)
    low, high = (np.tile(side[:1], (num_candidates, 1)) for side in (box.low, box.high))
    return spaces.Dict(
        {"state": space["state"], "candidates": spaces.Box(low, high, dtype=np.float32), "mask": spaces.MultiBinary(num_candidates)}
    )
