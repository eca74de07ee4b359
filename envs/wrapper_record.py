"""The record of the wrappers behind which an agent of Stable-Baselines3 was trained.

Stable-Baselines3 saves an agent without its environment, and has no hook for saving more. But it
pickles the action space, so a record in that space looks at the environment in that moment.
Wrappers are recognised by name, because environments need neither that library nor torch.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import gymnasium

TRANSPARENT = frozenset({
    "ActionMasker", "Autoreset", "ClipReward", "DummyVecEnv", "HumanRendering", "Monitor",
    "NormalizeReward", "OrderEnforcing", "PassiveEnvChecker", "RecordEpisodeStatistics",
    "RecordVideo", "RenderCollection", "SyncVectorEnv", "TimeLimit", "TransformReward",
    "VecCheckNan", "VecMonitor", "VecVideoRecorder",
})  # fmt: skip
"""The wrappers that change neither observations nor actions."""


@dataclass(frozen=True)
class WrapperRecord:
    """The names of the wrappers that may have changed an agent's observations or actions.

    Saved agents import this class, so it keeps its name and its module.
    """

    names: frozenset[str] = frozenset()

    def __reduce__(self) -> tuple[Any, ...]:
        """Add the present wrappers. Those of an agent that was loaded and trained further stay."""
        changing = filter(_may_change, _list_wrappers(_find_pickled_env()))
        return WrapperRecord, (self.names | {type(wrapper).__name__ for wrapper in changing},)


def is_transparent(wrapper: Any) -> bool:
    """Whether a wrapper is known to change neither observations nor actions."""
    return type(wrapper).__name__ in TRANSPARENT or isinstance(wrapper, gymnasium.RewardWrapper)


def unwrap(wrapper: Any) -> Any:
    """The environment directly inside a wrapper, or the first of a vector of environments."""
    parts = vars(wrapper)
    if "envs" in parts:
        return parts["envs"][0]
    return parts.get("venv", parts.get("env"))


def _find_pickled_env() -> Any:
    """The environment whose action space Stable-Baselines3 is pickling; None if it is not.

    It does so to save an agent, and to send the space from a process of `SubprocVecEnv`.
    """
    frame = inspect.currentframe()
    while frame is not None:
        match frame.f_globals.get("__name__"), frame.f_code.co_name:
            case "stable_baselines3.common.base_class", "save":
                return frame.f_locals["self"].env
            case "stable_baselines3.common.vec_env.subproc_vec_env", "_worker":
                return frame.f_locals.get("env")
        frame = frame.f_back
    return None


def _list_wrappers(env: Any) -> Iterator[Any]:
    while env is not None and not type(env).__module__.startswith("drlctl."):
        yield env
        env = unwrap(env)


def _may_change(wrapper: Any) -> bool:
    match type(wrapper).__name__:
        case "VecNormalize":
            return bool(wrapper.norm_obs)
        case "SubprocVecEnv":  # its processes have recorded their own wrappers
            return False
    return not is_transparent(wrapper)
