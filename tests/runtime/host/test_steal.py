"""Tests of measuring steal time."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from drlctl.runtime.host.steal import StealMeter, compute_stolen_fraction

MEASURE = StealMeter.fraction
"""The real method, which tests/conftest.py replaces during tests that are not live."""


def test_stolen_time_is_a_share_of_all_time() -> None:
    """Steal time is a share of all processor time, and None without enough data."""
    before = SimpleNamespace(user=5.0, system=1.0, idle=3.0, steal=1.0)
    after = SimpleNamespace(user=9.0, system=2.0, idle=6.0, steal=3.0)
    assert compute_stolen_fraction(before, after) == pytest.approx(0.2)
    assert compute_stolen_fraction(after, after) is None
    assert compute_stolen_fraction(SimpleNamespace(user=1.0), SimpleNamespace(user=2.0)) is None


def test_this_machine_tells_a_share_or_nothing() -> None:
    """On the test machine, the meter returns a share or None."""
    share = MEASURE(StealMeter())
    assert share is None or 0.0 <= share <= 1.0
