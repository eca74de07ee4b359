"""The wrappers and algorithms around an environment.

An environment has no reference to them, and finds them among its callers. They are recognised by
name, because environments need neither Stable-Baselines3 nor torch.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from types import FrameType
from typing import Any

LIBRARIES = ("gymnasium.wrappers.", "stable_baselines3.", "sb3_contrib.")


def list_callers() -> list[Any]:
    """The objects of the LIBRARIES whose methods are running, each once."""
    callers = (frame.f_locals.get("self") for frame in _walk_frames())
    return list({id(caller): caller for caller in callers if caller is not None}.values())


def is_in_subprocess() -> bool:
    """Whether this is a worker of a SubprocVecEnv, whose wrappers are in another process."""
    return any(frame.f_code.co_qualname == "_worker" for frame in _walk_frames())


def _walk_frames() -> Iterator[FrameType]:
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith(LIBRARIES):
            yield frame
        frame = frame.f_back
