"""Tests of the limits on configured powers."""

from __future__ import annotations

import math

import pytest

from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.errors import InvalidConfig


def test_a_busy_processor_draws_at_least_what_an_idle_one_does() -> None:
    """A busy power below the default idle power is refused; the message says to give both."""
    with pytest.raises(InvalidConfig, match="give both"):
        ComputePower(busy_watts=1.5)


@pytest.mark.parametrize(
    "powers",
    [
        {"idle_watts": -1.0},
        {"busy_watts": math.inf},
        {"busy_watts": math.nan},
        {"idle_watts": math.nan},
    ],
)
def test_a_processor_draws_a_finite_power(powers: dict[str, float]) -> None:
    """Not below 0 either."""
    with pytest.raises(InvalidConfig, match="_watts must be >= 0"):
        ComputePower(**powers)


@pytest.mark.parametrize("name", ["slope_watts_per_byte_per_s", "base_watts"])
@pytest.mark.parametrize("value", [-1.0, math.inf, math.nan])
def test_a_radio_draws_a_finite_power(name: str, value: float) -> None:
    """A radio's parameters must be finite and not negative."""
    with pytest.raises(InvalidConfig, match=name):
        RadioPower(**{name: value})  # type: ignore[arg-type]
