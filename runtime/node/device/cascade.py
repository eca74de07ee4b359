"""The escalation of a cascade: a request whose first response is too risky goes on to the full model.

If the owner allows that response as a degraded one, it is kept, and the client gets it when the full model's would be late.
Otherwise the request goes on like any exact one.
"""

from __future__ import annotations

import math
from copy import copy

from drlctl.runtime.node.device.request import DeviceRequest
from drlctl.runtime.node.pipeline import Pipeline
from drlctl.runtime.protocol.request import Response

MIN_DELIVERY_S, DELIVERY_SHARE = 0.01, 0.1
"""A kept response is delivered this long before the deadline, or this share of it. Timers are late, and it must still reach the client."""


def find_delivery_at_s(request: DeviceRequest) -> float:
    """When a request stops waiting for the full model, if it has kept its first response."""
    return request.due_at_s - max(MIN_DELIVERY_S, DELIVERY_SHARE * request.deadline_s)


def keep_first_response(request: DeviceRequest, pipeline: Pipeline) -> None:
    """Put a request's response aside, and let the request time out when that response must be delivered."""
    request.first_round = copy(request)
    request.expires_at_s = request.due_at_s = find_delivery_at_s(request)
    pipeline.schedule_timeout(request)


def escalate(request: DeviceRequest) -> None:
    """Forget a request's first step. From now on it accepts only an exact response."""
    request.computed = request.response = request.answer = None
    request.losses = ""
    request.options = []
    request.hedge_at_s = math.inf
    request.wants_exact = True


def restore_first_round(request: DeviceRequest, at_s: float) -> Response | None:
    """Give a failed request the response that it has kept; None if it has none, or if its own timeout has passed."""
    kept = request.first_round
    if kept is None or at_s >= kept.expires_at_s:
        return None
    for name in ("first", "computed", "response", "answer", "losses"):
        setattr(request, name, getattr(kept, name))
    return request.response
