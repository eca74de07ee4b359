"""Copies the observation wrappers around an environment.

With the copies, an agent sees the same observations in an evaluation as in its training. Wrappers
of Stable-Baselines3 are recognised by name, because functions need neither it nor torch.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from typing import Any, Protocol

import gymnasium
import numpy as np
from gymnasium.wrappers import FrameStackObservation, NormalizeObservation

from drlctl.envs.wrapper_record import is_transparent, unwrap
from drlctl.runtime.errors import InvalidInput


class Transform(Protocol):
    """The copy of one wrapper."""

    def __call__(self, observation: Any, *, is_first: bool) -> Any:
        """Change an observation as the wrapper does. `is_first` marks the start of an episode."""


def copy_wrappers(env: Any) -> tuple[Any, list[Transform]]:
    """Return the drlctl environment inside `env`, and its wrappers' transforms, innermost first.

    Raises InvalidInput for a wrapper that cannot be copied, or that may change actions.
    """
    transforms: list[Transform] = []
    while not type(env).__module__.startswith("drlctl."):
        name = type(env).__name__
        if name == "VecNormalize":
            transforms.insert(0, _freeze_normalisation(env))
        elif name == "VecFrameStack":
            transforms.insert(0, _Stacked(env))
        elif isinstance(env, gymnasium.ObservationWrapper | FrameStackObservation):
            transforms.insert(0, _Wrapped(env))
        elif not is_transparent(env):
            raise InvalidInput(
                f"cannot reproduce what {name} does to observations and actions; expected an"
                " environment of drlctl behind Gymnasium's observation wrappers, VecNormalize or"
                " VecFrameStack. Give the environment without it, and do its work in your function"
            )

        env = unwrap(env)
    return env, transforms


class _Source(gymnasium.Env[Any, Any]):
    """An environment that returns the observation that it was given.

    It has no reward, so a wrapper that needs one fails.
    """

    def __init__(self, space: gymnasium.Space[Any]) -> None:
        self.observation_space = space
        self.observation: Any = None

    def reset(self, **_: Any) -> Any:
        return self.observation, {}

    def step(self, action: Any) -> Any:
        return self.observation, None, False, False, {}


class _Wrapped:
    """An observation wrapper of Gymnasium, with frozen statistics."""

    def __init__(self, wrapper: gymnasium.Wrapper[Any, Any, Any, Any]) -> None:
        self._source = _Source(wrapper.env.observation_space)
        self._wrapper = deepcopy(wrapper, {id(wrapper.env): self._source})
        if isinstance(self._wrapper, NormalizeObservation):
            self._wrapper.update_running_mean = False

        try:
            for is_first in (True, False):
                self(self._source.observation_space.sample(), is_first=is_first)
        except Exception as exc:
            raise InvalidInput(
                f"{type(wrapper).__name__} needs more than the observations ({type(exc).__name__}:"
                f" {exc}); replace it by a `view`"
            ) from exc

    def __call__(self, observation: Any, *, is_first: bool) -> Any:
        self._source.observation = observation
        return self._wrapper.reset()[0] if is_first else self._wrapper.step(None)[0]


def _freeze_normalisation(wrapper: Any) -> Transform:
    """`VecNormalize` with its present statistics."""
    frozen = deepcopy(wrapper)  # its copies have no environment

    def normalise(observation: Any, *, is_first: bool) -> Any:
        return frozen.normalize_obs(observation)

    return normalise


class _Stacked:
    """`VecFrameStack`.

    Its stack has a row for each environment, and all rows get the same observation.
    """

    def __init__(self, wrapper: Any) -> None:
        self._stack = deepcopy(wrapper.stacked_obs)
        self._num_envs = wrapper.num_envs

    def __call__(self, observation: Any, *, is_first: bool) -> Any:
        rows = map_arrays(lambda array: np.stack([array] * self._num_envs), observation)
        if is_first:
            stacked = self._stack.reset(rows)
        else:
            dones = np.zeros(self._num_envs, bool)
            infos: list[dict[str, Any]] = [{} for _ in range(self._num_envs)]
            stacked, _ = self._stack.update(rows, dones, infos)
        return take_row(stacked, 0)


def map_arrays(function: Callable[[Any], Any], observation: Any) -> Any:
    """Apply a function to an array, or to each array of a dictionary."""
    if isinstance(observation, dict):
        return {name: function(array) for name, array in observation.items()}
    return function(observation)


def take_row(observations: Any, index: int) -> Any:
    """A copy of one observation of a batch."""
    return map_arrays(lambda array: array[index].copy(), observations)
