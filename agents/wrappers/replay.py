"""Copies the observation wrappers around an environment.

With the copies, an agent sees the same observations in an evaluation as in its training. Wrappers
of Stable-Baselines3 are recognised by name, because functions need neither it nor torch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import deepcopy
from typing import Any, Protocol

import gymnasium
import numpy as np
from gymnasium.wrappers import FrameStackObservation, NormalizeObservation

from drlctl.envs.device_histories import list_stack_parts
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
    """`VecFrameStack`, for one environment."""

    def __init__(self, wrapper: Any) -> None:
        self._stack = deepcopy(wrapper.stacked_obs)
        for part in list_stack_parts(self._stack):
            part.stacked_obs = part.stacked_obs[:1].copy()

    def __call__(self, observation: Any, *, is_first: bool) -> Any:
        rows = map_arrays(lambda array: array[None], observation)
        if is_first:
            stacked = self._stack.reset(rows)
        else:
            stacked, _ = self._stack.update(rows, [False], [{}])
        return take_row(stacked, 0)


class History:
    """The wrappers' copies for one device in one episode."""

    def __init__(self, transforms: Sequence[Transform]) -> None:
        self._transforms = deepcopy(transforms)
        self._is_first = True

    def add(self, observation: Any) -> Any:
        """Pass the device's next observation through the wrappers."""
        for transform in self._transforms:
            observation = transform(observation, is_first=self._is_first)
        self._is_first = False
        return observation


def add_rows(histories: Sequence[History], observations: Any) -> Any:
    """Pass each observation of a batch through its history, and return the new batch."""
    return stack_rows([each.add(take_row(observations, row)) for row, each in enumerate(histories)])


def stack_rows(observations: Sequence[Any]) -> Any:
    """The batch of these observations, which are arrays or dictionaries of them."""
    first = observations[0]
    if isinstance(first, dict):
        return {name: stack_rows([each[name] for each in observations]) for name in first}
    return np.stack(observations)


def map_arrays(function: Callable[[Any], Any], observation: Any) -> Any:
    """Apply a function to an array, or to each array of a dictionary."""
    if isinstance(observation, dict):
        return {name: function(array) for name, array in observation.items()}
    return function(observation)


def take_row(observations: Any, index: int) -> Any:
    """A copy of one observation of a batch."""
    return map_arrays(lambda array: array[index].copy(), observations)
