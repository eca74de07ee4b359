"""Energy of a device's radio, divided among its transmissions.

    idle --promotion--> active --tail--> idle        a transmission during the tail needs no
                          ^        |                 promotion, and the tail restarts after it
                          +--------+

Transmissions are served one after another in the given order. If the radio is active or in
promotion, a transmission starts when the radio is free. If it is idle, the transmission starts
after a promotion.

The energy of a transmission is its *marginal* energy: the additional energy until the radio is
idle, compared with the earlier transmissions alone.

    marginal energy = promotion (if it was idle) + active
                      + tail power * (tail length - rest of the previous tail)

It is therefore known at the transmission, before the tail ends. The sum over an episode is the
integral of the power over time, including the whole last tail.

Source of the states and of the power while active: Huang et al., "A close examination of
performance and power characteristics of 4G LTE networks", MobiSys 2012, sections 3 and 4.
"""

from __future__ import annotations

import math
from typing import Any, Literal

import msgspec

from drlctl.runtime.energy.model import RadioPower, RadioStates

Direction = Literal["up", "down"]
IDLE_SINCE_EVER = -math.inf
LONGEST_IDLE_S = 1e3
"""Longer times without a transmission count as this. It is longer than the tail of any radio."""


class Transmission(msgspec.Struct, frozen=True, kw_only=True):
    """One payload sent or received."""

    at_s: float
    """When the radio received it, on any clock that all transmissions share."""
    num_bytes: float
    duration_s: float = 0.0
    """Transmission time. 0 if only the size is known; it then needs no base power."""
    direction: Direction = "up"


def compute_active_joules(power: RadioPower, transmission: Transmission) -> float:
    """The radio's energy while it transmits: slope * bytes + base * duration."""
    is_sent = transmission.direction == "up"
    if is_sent:
        slope = power.slope_watts_per_byte_per_s
    else:
        slope = power.radio_states.receive_slope_watts_per_byte_per_s
    return slope * transmission.num_bytes + power.base_watts * transmission.duration_s


def compute_wake_cost(states: RadioStates, idle_s: Any) -> tuple[Any, Any]:
    """The cost of a transmission that comes `idle_s` after the last one.

    Returns the seconds of promotion, and the marginal joules of promotion and tail. `idle_s` and
    the results are finite floats or arrays.
    """
    is_asleep = idle_s > states.tail_s
    promotion_s = is_asleep * states.promotion_s
    # A sleeping radio adds a whole tail. In a running tail, the restart adds only the `idle_s` that
    # had passed of it.
    tail_s = is_asleep * states.tail_s + (1 - is_asleep) * idle_s
    return promotion_s, states.promotion_watts * promotion_s + states.tail_watts * tail_s


class Radio:
    """The radio of one device, idle at first."""

    def __init__(self, power: RadioPower) -> None:
        self._free_at_s = IDLE_SINCE_EVER
        self.configure(power)

    def configure(self, power: RadioPower) -> None:
        """Use this power model from now on."""
        self.power = power
        self.has_memory = power.radio_states.has_memory

    def restart(self) -> None:
        """Reset to idle, as at the start of an episode."""
        self._free_at_s = IDLE_SINCE_EVER

    def measure_idle_s(self, at_s: float) -> float:
        """The time since the end of the last transmission.

        It is 0 during a transmission, and for a radio without promotion and tail.
        """
        if self.has_memory:
            return min(max(0.0, at_s - self._free_at_s), LONGEST_IDLE_S)
        return 0.0

    def transmit(self, transmission: Transmission) -> float:
        """The marginal energy of a transmission in joules.

        Call in the order of the transmissions.
        """
        if not self.has_memory:
            return compute_active_joules(self.power, transmission)
        start_s = max(transmission.at_s, self._free_at_s)
        promotion_s, joules = compute_wake_cost(
            self.power.radio_states, min(start_s - self._free_at_s, LONGEST_IDLE_S)
        )
        self._free_at_s = start_s + promotion_s + transmission.duration_s
        return joules + compute_active_joules(self.power, transmission)
