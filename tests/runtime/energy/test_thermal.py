"""Tests of thermal throttling."""

from __future__ import annotations

import math

import pytest

from drlctl.runtime.energy.thermal import (
    NO_THROTTLING,
    ThermalConfig,
    add_job,
    compute_time_factor,
    make_heat,
)
from drlctl.runtime.errors import InvalidConfig


@pytest.mark.parametrize(
    ("busy_share", "cores", "factor"), [(0.4, 1, 1.0), (0.65, 1, 1.5), (1.0, 1, 2.0), (1.0, 2, 1.0)]
)
def test_a_lasting_load_sets_the_time_factor(busy_share: float, cores: int, factor: float) -> None:
    heat = make_heat(ThermalConfig(slowdown=2.0), cores, 0.0)
    for step in range(1, 4001):
        add_job(heat, 0.1 * busy_share, 0.1 * step)

    assert heat.value == pytest.approx(busy_share / cores, abs=1e-3)
    assert compute_time_factor(heat, 400.0) == pytest.approx(factor, abs=0.01)


def test_an_idle_machine_cools_down_from_the_start_of_its_episode() -> None:
    heat = make_heat(ThermalConfig(slowdown=2.0, initial_heat=1.0, memory_s=10.0), 1, 50.0)
    times_s = [50 - 10 * math.log(value) for value in (1.0, 0.65, 0.5)]
    assert [compute_time_factor(heat, at_s) for at_s in times_s] == pytest.approx([2.0, 1.5, 1.0])


def test_by_default_no_load_slows_a_machine_down() -> None:
    heat = make_heat(NO_THROTTLING, 1, 0.0)
    add_job(heat, 1000.0, 1000.0)
    assert compute_time_factor(heat, 1000.0) == 1


def test_thresholds_in_the_wrong_order_are_refused() -> None:
    with pytest.raises(InvalidConfig, match=r"below full_heat, got 0\.9 and 0\.8"):
        ThermalConfig(start_heat=0.9)
