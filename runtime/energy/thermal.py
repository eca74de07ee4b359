"""Thermal throttling: a machine that has been busy for a while computes more slowly.

    heat          the share of the time for which its cores were busy, as an exponential average
    time factor   1 up to `start_heat`, and from there linear up to `slowdown` at `full_heat`

A job keeps the time factor that it had at its start, and adds its heat when it ends. Both
simulators use these functions, and the compiled one compiles them. Live nodes emulate no heat.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Annotated

import msgspec

from drlctl.runtime.config.parsing import Config
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages.common import Fraction, Positive


class ThermalConfig(Config, kw_only=True):
    """Thermal throttling of a machine. Only the simulators model it.

    Its heat is the share of the recent time for which its cores were busy.

    Raises InvalidConfig unless `start_heat` is below `full_heat`.
    """

    slowdown: Annotated[float, msgspec.Meta(ge=1, le=100)] = 1.0
    """Computations take this many times as long when the machine is hot. 1 turns throttling off."""
    start_heat: Fraction = 0.5
    """Heat above which the machine begins to slow down."""
    full_heat: Fraction = 0.8
    """Heat from which it has the whole `slowdown`."""
    memory_s: Positive = 30.0
    """Time constant with which it heats up and cools down."""
    initial_heat: Fraction = 0.5
    """Heat at the start of an episode."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.start_heat >= self.full_heat:
            raise InvalidConfig(
                f"start_heat must be below full_heat, got {self.start_heat:g} and"
                f" {self.full_heat:g}; give both"
            )

    @property
    def throttles(self) -> bool:
        """Whether heat slows the machine down."""
        return self.slowdown > 1


NO_THROTTLING = ThermalConfig()


@dataclass(slots=True)
class Heat:
    """The heat of one machine at the time `at_s`."""

    config: ThermalConfig
    cores: int
    value: float
    at_s: float


def make_heat(config: ThermalConfig, cores: int, zero_s: float) -> Heat:
    """The heat of a machine whose episode starts at `zero_s`."""
    return Heat(config, cores, config.initial_heat, zero_s)


def compute_time_factor(heat: Heat, at_s: float) -> float:
    """How many times as long as on the cool machine a job takes that starts at this time."""
    config = heat.config
    if config.slowdown == 1:
        return 1.0

    share = (_cool_down(heat, at_s) - config.start_heat) / (config.full_heat - config.start_heat)
    return 1 + (config.slowdown - 1) * min(max(share, 0.0), 1.0)


def add_job(heat: Heat, busy_s: float, at_s: float) -> None:
    """Add the heat of a job that has kept a core busy for `busy_s`, until `at_s`."""
    if heat.config.slowdown == 1:
        return

    added = (1 - math.exp(-busy_s / heat.config.memory_s)) / heat.cores
    heat.value = _cool_down(heat, at_s) + added
    heat.at_s = at_s


def _cool_down(heat: Heat, at_s: float) -> float:
    """What is left of the heat at a later time."""
    return heat.value * math.exp((heat.at_s - at_s) / heat.config.memory_s)
