"""A separate frame stack for each device of a simulated fleet.

Consecutive steps of a fleet's environment belong to different devices, but a deployed policy sees
only the requests of its own. A frame-stacking wrapper assumes one sequence of observations, and has
no interface for several. So before an environment returns an observation, it exchanges the frames
in the wrappers around it for those of the observation's device.
"""

from __future__ import annotations

from collections import deque
from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from drlctl.envs.callers import is_in_subprocess, list_callers
from drlctl.runtime.errors import InvalidInput

INSEPARABLE = frozenset(
    {"DelayObservation", "MaxAndSkipObservation", "RecurrentPPO", "TimeAwareObservation"}
)
"""The wrappers and algorithms whose memory cannot be divided among devices."""


class DeviceHistories:
    """The frame stacks around N environments, during one episode of each."""

    def __init__(self, env: object, num_devices: int, devices: NDArray[np.int64]) -> None:
        """Find the wrappers. Call it where `env` starts its episodes.

        `devices` [N] are those of the first observations. Raises InvalidInput if the caller has a
        memory that would mix devices.
        """
        self._devices = devices
        self._stacks: list[_QueueStacks | _ArrayStacks] = []
        for caller in list_callers() if num_devices > 1 else ():
            names = _list_class_names(caller)
            if names & INSEPARABLE:
                _refuse_memory(caller, num_devices)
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


def guard_first_device(device: int, num_devices: int) -> int:
    """The device for the info of `reset`.

    The wrappers around a SubprocVecEnv are in the parent process. So a worker returns a subclass of
    int, which checks those wrappers when the parent unpickles it, and becomes a plain int there.
    """
    if num_devices == 1 or not is_in_subprocess():
        return device
    guarded = _SentDevice(device)
    guarded.num_devices = num_devices
    return guarded


class _SentDevice(int):
    num_devices: int

    def __reduce__(self) -> tuple[Any, ...]:
        return _receive_device, (int(self), self.num_devices)


def _receive_device(device: int, num_devices: int) -> int:
    for caller in list_callers():
        if _list_class_names(caller) & {*INSEPARABLE, "VecFrameStack"}:
            _refuse_memory(caller, num_devices)
    return device


def _list_class_names(caller: object) -> set[str]:
    return {kind.__name__ for kind in type(caller).__mro__}


def _refuse_memory(caller: object, num_devices: int) -> NoReturn:
    raise InvalidInput(
        f"{type(caller).__name__} would mix the histories of the scenario's {num_devices} devices,"
        " but a deployed policy sees only its own; use FrameStackObservation, or VecFrameStack"
        " without SubprocVecEnv, or train with one device"
    )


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
