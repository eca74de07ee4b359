"""The responses whose latency only their clients know, until those have confirmed it.

A request's latency ends when its client has the response. The device knows that latency if it knows
when the client sent the request, and if the response is so small that it leaves at once. Otherwise
its outcome asks the client for a Confirmation, and the request is counted only then.
"""

from __future__ import annotations

from typing import NamedTuple

from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.request import Failed, Response
from drlctl.runtime.messages import Outcome

# The tuning constants are judgements, and do not come from measurements.
SMALL_OUTPUT_BYTES = 1 << 14
"""Outputs up to this size fit into a socket's buffer, and are converted within a millisecond."""
CONFIRMATION_S = 2.0
"""How long after the deadline the confirmation of a timely response may still be under way."""
LONGEST_WAIT_S = 60.0
"""The longest wait for a confirmation, so that clients that have crashed hold no memory."""


class Delivery(NamedTuple):
    """An ended request, and the outcome that has been sent."""

    request: DeviceRequest
    outcome: Outcome


def needs_confirmation(request: DeviceRequest, end: Response | Failed) -> bool:
    """Whether the client can tell more about the latency than the device knows."""
    if not request.submit.confirms or isinstance(end, Failed):
        return False

    has_known_start = request.lag_s is not None
    output_bytes = sum(map(len, end.outputs.frames)) if request.submit.with_output else 0
    return not has_known_start or output_bytes > SMALL_OUTPUT_BYTES


class Deliveries:
    """The ended requests that wait for a confirmation, by their local ids."""

    def __init__(self) -> None:
        self._waiting: dict[int, tuple[float, Delivery]] = {}
        """Each with the end of its wait."""

    def __contains__(self, request_id: int) -> bool:
        return request_id in self._waiting

    def add(self, delivery: Delivery, at_s: float) -> None:
        """Wait for the confirmation of a response that is being sent."""
        left_s = max(0.0, delivery.outcome.deadline_s - delivery.outcome.latency_s)
        until_s = at_s + min(left_s + CONFIRMATION_S, LONGEST_WAIT_S)
        self._waiting[delivery.request.request_id] = until_s, delivery

    def confirm(self, request_id: int, latency_s: float) -> Delivery:
        """End a wait. The outcome gets the latency that its client has seen."""
        _, (request, outcome) = self._waiting.pop(request_id)
        return Delivery(request, outcome.extend_to(latency_s))

    def give_up(self, request_id: int, at_s: float) -> Delivery:
        """End a wait without a confirmation. The outcome's latency lasts until now."""
        _, (request, _) = self._waiting[request_id]
        return self.confirm(request_id, request.measure_age_s(at_s))

    def take_expired(self, at_s: float) -> list[Delivery]:
        """Give up the waits that have lasted too long."""
        expired = [key for key, (until_s, _) in self._waiting.items() if at_s >= until_s]
        return [self.give_up(request_id, at_s) for request_id in expired]
