"""Steal time: the share of CPU time that the hypervisor gave to other machines."""

from __future__ import annotations

from typing import Any

import psutil

DISTURBING_STEAL = 0.03
"""A measurement with at least this share of steal time is repeated and reported as disturbed.

The value is chosen, not measured.
"""
LONG_S = 20.0
"""The duration from which a disturbed measurement is not repeated, as that would take minutes."""
LEAST_S = 0.5
"""The CPU time below which no share is computed, because systems count in hundredths of seconds."""
STATES = ("user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal")


class StealMeter:
    """Measures the steal time since its creation."""

    def __init__(self) -> None:
        self._before = psutil.cpu_times()

    def fraction(self) -> float | None:
        """Share of steal time in all CPU time; None if it cannot be measured."""
        return compute_stolen_fraction(self._before, psutil.cpu_times())


def compute_stolen_fraction(before: Any, after: Any) -> float | None:
    """Share of steal time between two readings of psutil.cpu_times.

    The result is None if it is not reported, or they are too close together.
    """
    if not hasattr(after, "steal"):
        return None
    spent = {state: getattr(after, state, 0.0) - getattr(before, state, 0.0) for state in STATES}
    total_s = sum(spent.values())
    if total_s >= LEAST_S:
        return max(0.0, spent["steal"]) / total_s
    return None


def is_disturbed(steal: float | None) -> bool:
    """Whether the steal time is too high for a measurement. False if it is unknown."""
    return steal is not None and steal >= DISTURBING_STEAL
