"""Energy of a device's radio, divided among its transmissions.

    idle --promotion--> active --tail--> idle        a transmission during the tail needs no promotion,
                          ^        |                 and the tail restarts after it
                          +--------+

Transmissions are served one after another in the given order. If the radio is active or in promotion, a transmission starts when the
radio is free. If it is idle, the transmission starts after a promotion.

The energy of a transmission is its *marginal* energy: the additional energy until the radio is idle, compared with the
earlier transmissions alone.

    marginal energy = promotion (if it was idle) + active + tail power * (tail length - rest of the previous tail)

It is therefore known at the transmission, before the tail ends. The sum over an episode is the integral of the power over time,
including the whole last tail.

Source of the states and of the power while active: Huang et al., "A close examination of performance and power
characteristics of 4G LTE networks", MobiSys 2012, sections 3 and 4.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, Literal

import msgspec

from drlctl.runtime.energy.model import RadioPower, RadioStates
from drlctl.runtime.errors import InvalidInput

Direction = Literal["up", "down"]
IDLE_SINCE_EVER = -math.inf
LONGEST_IDLE_S = 1e3
"""Longer times without a transmission count as this. It is longer than the tail of any radio."""


class Transmission(msgspec.Struct, frozen=True, kw_only=True):
    """One payload sent or received. Raises InvalidInput for sizes or times that are negative or not finite."""

    at_s: float
    """When the radio received it, on any clock that all transmissions share."""
    num_bytes: float
    duration_s: float = 0.0
    """Transmission time. 0 if only the size is known; it then needs no base power."""
    direction: Direction = "up"

    def __post_init__(self) -> None:
        if not (math.isfinite(self.at_s) and 0 <= self.num_bytes < math.inf and 0 <= self.duration_s < math.inf):
            raise InvalidInput(f"expected finite at_s, num_bytes >= 0 and duration_s >= 0, got {self}")


class Interval(msgspec.Struct, frozen=True, kw_only=True):
    """A period in one state. Idle periods are left out, because energy is counted above idle."""

    state: Literal["promotion", "active", "tail"]
    start_s: float
    end_s: float
    joules: float


def active_joules(power: RadioPower, transmission: Transmission) -> float:
    """slope * bytes + base * duration."""
    up = transmission.direction == "up"
    slope = power.slope_watts_per_byte_per_s if up else power.radio_states.receive_slope_watts_per_byte_per_s
    return slope * transmission.num_bytes + power.base_watts * transmission.duration_s


def step(power: RadioPower, free_at_s: float, transmission: Transmission) -> tuple[float, float]:
    """(when the radio is free after a transmission, its marginal energy in joules). `free_at_s`: when it was free before."""
    start_s = max(transmission.at_s, free_at_s)
    promotion_s, joules = waking(power.radio_states, min(start_s - free_at_s, LONGEST_IDLE_S))
    return start_s + promotion_s + transmission.duration_s, joules + active_joules(power, transmission)


def waking(states: RadioStates, idle_s: Any) -> tuple[Any, Any]:
    """(seconds of promotion, marginal joules of promotion and tail) of a transmission `idle_s` after the last: finite floats or arrays."""
    is_asleep = idle_s > states.tail_s
    promotion_s, tail_s = is_asleep * states.promotion_s, is_asleep * states.tail_s + (1 - is_asleep) * idle_s
    return promotion_s, states.promotion_watts * promotion_s + states.tail_watts * tail_s


def timeline(power: RadioPower, transmissions: Iterable[Transmission]) -> list[Interval]:
    """All periods in which the radio is not idle, in order, with their energy. Includes the whole last tail."""
    states, intervals, free_at_s = power.radio_states, list[Interval](), IDLE_SINCE_EVER
    for transmission in transmissions:
        start_s = max(transmission.at_s, free_at_s)
        if free_at_s != IDLE_SINCE_EVER:
            intervals.append(_drawn("tail", free_at_s, min(start_s, free_at_s + states.tail_s), states.tail_watts))
        if start_s > free_at_s + states.tail_s:
            intervals.append(_drawn("promotion", start_s, start_s + states.promotion_s, states.promotion_watts))
            start_s += states.promotion_s
        free_at_s = start_s + transmission.duration_s
        intervals.append(Interval(state="active", start_s=start_s, end_s=free_at_s, joules=active_joules(power, transmission)))
    if intervals:
        intervals.append(_drawn("tail", free_at_s, free_at_s + states.tail_s, states.tail_watts))
    return intervals


def _drawn(state: Literal["promotion", "tail"], start_s: float, end_s: float, watts: float) -> Interval:
    return Interval(state=state, start_s=start_s, end_s=end_s, joules=watts * (end_s - start_s))


class Radio:
    """The radio of one device, idle at first."""

    def __init__(self, power: RadioPower) -> None:
        self.power = power
        self._free_at_s = IDLE_SINCE_EVER

    def restart(self) -> None:
        """Reset to idle, as at the start of an episode."""
        self._free_at_s = IDLE_SINCE_EVER

    def idle_s(self, at_s: float) -> float:
        """Time since the end of the last transmission; 0 during one, and for a radio without promotion and tail."""
        return min(max(0.0, at_s - self._free_at_s), LONGEST_IDLE_S) if self.power.radio_states.has_memory else 0.0

    def transmit(self, transmission: Transmission) -> float:
        """The marginal energy of a transmission in joules. Call in the order of the transmissions."""
        self._free_at_s, joules = step(self.power, self._free_at_s, transmission)
        return joules
