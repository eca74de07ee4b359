"""Energy model of the device: computation above idle, and the radio while it sends.

All results are modelled, not measured. runtime/energy/radio.py adds the radio's energy before and
after transmissions.
"""

from __future__ import annotations

from typing import Any

import msgspec

from drlctl.runtime.config.parsing import Config
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages.common import NotNegative


class ComputePower(Config, kw_only=True):
    """Power of the device's processor. Defaults: Raspberry Pi 4, 7.3 W busy and 2.56 W idle.

    Raises InvalidConfig unless 0 <= idle_watts <= busy_watts, both finite.
    Source: EdgeSimPy device presets (Suzen et al., HORA 2020).
    """

    busy_watts: NotNegative = 7.3
    """Power while computing. It must be at least `idle_watts`."""
    idle_watts: NotNegative = 2.56
    """Power while idle. Only the difference to `busy_watts` counts as energy of a request."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.idle_watts > self.busy_watts:
            got = f"busy_watts = {self.busy_watts}, idle_watts = {self.idle_watts}"
            raise InvalidConfig(f"busy_watts must be at least idle_watts, got {got}: give both")

    def compute_above_idle_joules(self, compute_s: Any) -> Any:
        """The energy of computing above the idle power: (busy - idle) * compute_s."""
        return (self.busy_watts - self.idle_watts) * compute_s


class RadioStates(Config, kw_only=True):
    """Power of the radio besides sending: promotion, tail and receiving. Zero by default.

    Raises InvalidConfig for a value that is negative or not finite.
    """

    promotion_s: NotNegative = 0.0
    """Time that an idle radio needs before it can transmit."""
    promotion_watts: NotNegative = 0.0
    """Power during the promotion."""
    tail_s: NotNegative = 0.0
    """Time from the end of the last transmission until the radio is idle."""
    tail_watts: NotNegative = 0.0
    """Power during the tail."""
    receive_slope_watts_per_byte_per_s: NotNegative = 0.0
    """Increase of the power with the rate of receiving."""

    @property
    def has_memory(self) -> bool:
        """Whether the energy of a transmission depends on the time since the last one."""
        return self.promotion_s > 0 or self.tail_s > 0


NO_STATES = RadioStates()


class RadioPower(Config, kw_only=True):
    """Radio power while sending: P = slope * rate + base.

    Defaults: LTE uplink, 438.39 mW per Mbit/s + 1288.04 mW.

    Raises InvalidConfig for a value that is negative or not finite.
    Source: Huang et al., MobiSys 2012, table of LTE/3G/WiFi power model parameters.
    """

    slope_watts_per_byte_per_s: NotNegative = 438.39e-3 * 8 / 1e6
    """Increase of the power with the rate of sending."""
    base_watts: NotNegative = 1.28804
    """Power while sending, in addition to the part that depends on the rate."""
    states: RadioStates | msgspec.UnsetType = msgspec.UNSET
    """Energy before and after a transmission, and while receiving. Default: none."""

    @property
    def radio_states(self) -> RadioStates:
        """The states; all zero if unset."""
        if isinstance(self.states, msgspec.UnsetType):
            return NO_STATES
        return self.states


def estimate_request_joules(
    compute: ComputePower,
    radio: RadioPower,
    compute_s: Any,
    sent_bytes: Any,
    sending_s: Any,
    *,
    received_bytes: Any = 0.0,
) -> Any:
    """Device energy of one request, without promotion and tail.

        (busy - idle) * compute_s + slope * sent_bytes + base * sending_s
            + receive slope * received_bytes

    The radio's terms are P * t with P = slope * bytes / t + base. The base power of receiving is
    neglected, because responses have only a few hundred bytes. Arguments and result are floats or
    arrays.
    """
    return (
        compute.compute_above_idle_joules(compute_s)
        + radio.slope_watts_per_byte_per_s * sent_bytes
        + radio.base_watts * sending_s
        + radio.radio_states.receive_slope_watts_per_byte_per_s * received_bytes
    )
