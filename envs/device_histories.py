"""A separate frame stack for each device of a simulated fleet.

Consecutive steps of a fleet's environment belong to different devices, but a deployed policy sees
only the requests of its own. A frame-stacking wrapper assumes one sequence of observations, and has
no interface for several. So before an environment returns an observation, it exchanges the frames
in the wrappers around it for those of the observation's device.

An environment has no reference to its wrappers, and finds them among its callers. They are
recognised by name, because environments need neither Stable-Baselines3 nor torch.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from drlctl.runtime.errors import InvalidInput

LIBRARIES = ("gymnasium.wrappers.", "stable_baselines3.", "sb3_contrib.")
INSEPARABLE = frozenset(
    {"DelayObservation", "MaxAndSkipObservation", "RecurrentPPO", "TimeAwareObservation"}
)
"""The classes of these libraries whose memory cannot be divided among devices."""


class DeviceHistories:
    """The frame stacks around N environments, during one episode of each."""

    def __init__(self, env: object, num_devices: int, devices: NDArray[np.int64]) -> None:
        """Find the wrappers. Call it where `env` starts its episodes.

        `devices` [N] are those of the first observations. Raises InvalidInput if the caller has a
        memory that would mix devices.
        """
        self._devices = devices
        self._stacks: list[_QueueStacks | _ArrayStacks] = []
        for caller in _list_callers() if num_devices > 1 else ():
            names = {kind.__name__ for kind in type(caller).__mro__}
            if names & INSEPARABLE:
                raise InvalidInput(
                    f"{type(caller).__name__} would mix the histories of the scenario's"
                    f" {num_devices} devices, but a deployed policy sees only its own; use"
                    " VecFrameStack or FrameStackObservation, or train with one device"
                )
            if "FrameStackObservation" in names and caller.unwrapped is env:
                self._stacks.append(_QueueStacks(caller))
            if "VecFrameStack" in names and (rows := _find_rows(caller, env)):
                parts = list_stack_parts(caller.stacked_obs)
                self._stacks += [_ArrayStacks(part, rows, num_devices) for part in parts]

    def switch(self, devices: NDArray[np.int64]) -> None:
        """Give the wrappers the frames of the devices [N] whose observations come next."""
        for stacks in self._stacks:
            stacks.switch(self._devices, devices)
        self._devices = devices


class _QueueStacks:
    """The frames of each device for Gymnasium's FrameStackObservation."""

    def __init__(self, wrapper: Any) -> None:
        self._wrapper = wrapper
        self._queues: dict[int, deque[Any]] = {}

    def switch(self, before: NDArray[np.int64], after: NDArray[np.int64]) -> None:
        wrapper = self._wrapper
        self._queues[before.item()] = wrapper.obs_queue
        if after.item() in self._queues:
            wrapper.obs_queue = self._queues[after.item()]
        elif wrapper.padding_type == "reset":
            wrapper.obs_queue = _PaddedWithFirst(maxlen=wrapper.stack_size)
        else:
            padding = [wrapper.padding_value] * wrapper.stack_size
            wrapper.obs_queue = deque(padding, maxlen=wrapper.stack_size)


class _PaddedWithFirst(deque[Any]):
    """A queue that its first frame fills completely."""

    def append(self, frame: Any) -> None:
        self.extend([frame] * (1 if self else self.maxlen or 1))


class _ArrayStacks:
    """The frames of each device for some rows of one array of a VecFrameStack."""

    def __init__(self, part: Any, rows: list[int], num_devices: int) -> None:
        self._part = part
        self._rows = np.array(rows)
        self._frames = np.zeros(
            (len(rows), num_devices, *part.stacked_shape), part.stacked_obs.dtype
        )

    def switch(self, before: NDArray[np.int64], after: NDArray[np.int64]) -> None:
        envs = np.arange(len(self._rows))
        stacks = self._part.stacked_obs.copy()  # the agent still has this array as its observation
        self._frames[envs, before] = stacks[self._rows]
        stacks[self._rows] = self._frames[envs, after]
        self._part.stacked_obs = stacks


def _list_callers() -> Iterator[Any]:
    """The objects of the LIBRARIES whose methods are running, each once."""
    found = set()
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith(LIBRARIES):
            caller = frame.f_locals.get("self")
            if id(caller) not in found:
                found.add(id(caller))
                yield caller
        frame = frame.f_back


def _find_rows(wrapper: Any, env: object) -> list[int]:
    """The rows of a VecFrameStack that have the observations of `env`."""
    inner = vars(wrapper.unwrapped)
    if "envs" in inner:  # single environments
        return [row for row, each in enumerate(inner["envs"]) if each.unwrapped is env]
    if getattr(inner.get("env"), "unwrapped", None) is env:
        return list(range(wrapper.num_envs))
    return []


def list_stack_parts(stack: Any) -> list[Any]:
    """The StackedObservations with the arrays: one for each key of a dictionary, else `stack`."""
    return list(getattr(stack, "sub_stacked_observations", {"": stack}).values())
