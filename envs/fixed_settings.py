"""The refusal to change an environment after it was made, which would have no effect."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NoReturn

import gymnasium

from drlctl.envs.callers import LIBRARIES, list_callers
from drlctl.runtime.errors import InvalidInput

SETTINGS = ("scenario", "profile", "objective", "cost_model", "reward", "view")
"""The names under which a user may try to change an environment."""
_FIX = (
    "make a new environment, for example with scenario=drlctl.load_scenario(NAME,"
    ' settings=["workload.rate_per_s=20"])'
)


def refuse_attribute(name: str) -> NoReturn:
    """Raise InvalidInput for an attempt to set this attribute of an environment."""
    raise InvalidInput(
        f"cannot set {name!r}, because an environment keeps the settings with which it was made;"
        f" {_FIX}"
    )


def refuse_settings_of_wrappers() -> None:
    """Raise InvalidInput if one of the SETTINGS was set on a wrapper that is calling.

    That is all that `set_attr` does in Stable-Baselines3's own vector environments.
    """
    for caller in list_callers():
        is_plain = type(caller).__module__.startswith(LIBRARIES)  # a user's class has its own names
        if is_plain and isinstance(caller, gymnasium.Wrapper):
            for name in vars(caller).keys() & SETTINGS:
                refuse_attribute(name)


def refuse_options(options: Mapping[str, Any] | None) -> None:
    """Raise InvalidInput if `reset` has got any option."""
    if options:
        raise InvalidInput(f"reset takes no options, got {', '.join(map(repr, options))}; {_FIX}")


class SetOnce[Value]:
    """An attribute that only the constructor can set."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, env: object, owner: type) -> Value:
        value: Value = self if env is None else vars(env)[self._name]  # type: ignore[assignment]
        return value

    def __set__(self, env: object, value: Value) -> None:
        if self._name in vars(env):
            refuse_attribute(self._name)
        vars(env)[self._name] = value
