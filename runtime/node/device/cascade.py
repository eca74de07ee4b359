"""A cascade: a request whose lossy response has a low confidence is decided again, with only exact decisions allowed.

The second round times out just before the deadline. However it fails, the client gets the first response.
"""

from __future__ import annotations

import math
from copy import copy

from drlctl.runtime.node.device.request import DeviceRequest
from drlctl.runtime.node.pipeline import Pipeline
from drlctl.runtime.protocol.request import Response

DELIVERY_S = 0.01
"""Time before the deadline at which a cascade stops waiting. Timers are late, and the response must still reach the client."""


def should_escalate(request: DeviceRequest, min_confidence: float, at_s: float) -> bool:
    """Whether a request that has a response gets a second round. A client's own decision is final."""
    if not request.losses or request.wants_exact or request.is_late or request.submit.decision is not None:
        return False
    confidence = request.answer.confidence if request.answer else None
    return confidence is not None and confidence < min_confidence and at_s < request.due_at_s - DELIVERY_S


def escalate(request: DeviceRequest, pipeline: Pipeline, at_s: float) -> None:
    """Put a request's response aside, and stop its other attempts, which may be lossy too."""
    for attempt in request.attempts:
        if attempt in pipeline.ended:
            pipeline.ended.remove(attempt)
        pipeline.cancel(attempt, at_s)
    request.first_round = copy(request)
    request.computed = request.response = request.answer = None
    request.losses = ""
    request.options = []
    request.hedge_at_s = math.inf
    request.wants_exact = True
    request.expires_at_s = request.due_at_s = request.due_at_s - DELIVERY_S
    pipeline.schedule_timeout(request)


def restore_first_round(request: DeviceRequest, at_s: float) -> Response | None:
    """Give a failed request the response of its first round; None if it has none, or if its own timeout has passed."""
    kept = request.first_round
    if kept is None or at_s >= kept.expires_at_s:
        return None
    for name in ("first", "computed", "response", "answer", "losses", "observation", "reason", "decided_by"):
        setattr(request, name, getattr(kept, name))
    return request.response
