"""The cascades of a device: is a cheap first response safe, or is the full model needed?

A *threshold* is the least margin between the two largest logits at which a first response counts as
safe. The thresholds start from the calibration of the build. They then follow the comparisons with
the full model that escalations and audits give.

If the owner allows a risky response as a degraded one, it is kept, and the client gets it when the
full model's would be late. Otherwise the request goes on like any exact one.
"""

from __future__ import annotations

import math
from copy import copy
from dataclasses import dataclass, field

from drlctl.runtime.artifacts.losses import DEFAULT_AGREEMENT
from drlctl.runtime.core.device.request import DeviceRequest, FirstPrediction
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.pipeline import Pipeline
from drlctl.runtime.core.request import Response
from drlctl.runtime.inference.calibration import (
    Calibration,
    EscalationRates,
    FirstStep,
    compute_margins,
    read_logits,
)
from drlctl.runtime.transport.codecs.payload import unpack

# The tuning constants are judgements, and do not come from measurements.
DELIVERY_SHARE = 0.1
"""A kept response is delivered when this share of the deadline is left.

Timers fire late, and the response must still reach the client. A larger share would take that time
from the full model.
"""
MIN_DELIVERY_S = 0.01
"""The least time that is left for that delivery, because a short deadline does not speed it up."""
RATE_STEP = 0.02
"""The policy gets escalation rates that are rounded to multiples of this.

Each change costs it some milliseconds, so noise should cause none. Rounding moves a rate by at most
one percentage point, which hardly affects the predicted cost of a cascade.
"""
MIN_UPDATE_S = 2.0
"""The least time between two updates of those rates, which keeps their cost small."""
MAX_AGE_S = 60.0
"""After so long without a cascade, the policy assumes the rates of the build again.

So it retries a cascade that it has given up, and notices easier inputs. If the cascade still does
not pay, that costs some first steps once a minute.
"""


@dataclass
class _Traffic:
    """What a device has seen of one tenant's requests for one model version."""

    calibrations: dict[FirstStep, Calibration] = field(default_factory=dict)
    rates: EscalationRates = ()
    updated_at_s: float = -math.inf


class CascadeThresholds:
    """Judges first responses.

    Episodes use the thresholds of the build, so that they do not affect each other.
    """

    def __init__(self, node: NodeMachine) -> None:
        self._node = node
        self._traffic: dict[tuple[str, str | None], _Traffic] = {}
        """By model version and tenant. Episodes have the tenant None."""

    def judge(self, request: DeviceRequest, step: FirstStep, at_s: float) -> bool:
        """Record the response of a first step, and return whether it is safe to deliver."""
        assert request.response is not None
        assert request.prediction is not None
        if request.prediction.prediction is None:  # a batch
            return False

        reading = request.hosted.manifest.reading
        scores = unpack(request.response.outputs).tensors[reading.outputs[0]]
        margin = float(compute_margins(read_logits(reading, scores.reshape(-1))))
        request.first_prediction = FirstPrediction(step, request.prediction.prediction, margin)

        target = request.hosted.allowance.agreement or DEFAULT_AGREEMENT
        calibration = self._find_calibration(request, step)
        is_safe = margin >= calibration.find_threshold(target).min_margin
        if not request.caller.has_episode:
            calibration.add_margin(margin)
            _update_rates(self._traffic[self._make_key(request)], target, at_s)
        return is_safe

    def add_check(self, request: DeviceRequest, exact_prediction: int | None) -> None:
        """Learn from the full model's class for a request that has had a first step."""
        first = request.first_prediction
        if first is None or exact_prediction is None or request.caller.has_episode:
            return
        agrees = first.prediction == exact_prediction
        signed_margin = first.margin if agrees else -first.margin
        self._find_calibration(request, first.step).add_check(signed_margin)

    def read_rates(self, request: DeviceRequest) -> EscalationRates:
        """The rates that the policy should assume for a request; empty for those of the build."""
        traffic = self._traffic.get(self._make_key(request)) if self._traffic else None
        if traffic is None or request.arrived_at_s > traffic.updated_at_s + MAX_AGE_S:
            return ()
        return traffic.rates

    def _make_key(self, request: DeviceRequest) -> tuple[str, str | None]:
        if request.caller.has_episode:
            return request.hosted.version, None
        return request.hosted.version, self._node.spec.tenancy.choose_lane(request.tenant)

    def _find_calibration(self, request: DeviceRequest, step: FirstStep) -> Calibration:
        """The calibration of a step for a request's tenant. A new one starts from the build's."""
        key = self._make_key(request)
        if key not in self._traffic:
            # Forget the versions that the node no longer holds.
            held = {hosted.version for hosted in self._node.models.held.values()}
            self._traffic = {
                known: traffic for known, traffic in self._traffic.items() if known[0] in held
            }
            self._traffic[key] = _Traffic()

        calibrations = self._traffic[key].calibrations
        if step not in calibrations:
            variant, exit = step
            calibrations[step] = Calibration(request.hosted.manifest.variants[variant].checks[exit])
        return calibrations[step]


def _update_rates(traffic: _Traffic, target: float, at_s: float) -> None:
    """Compute the rounded escalation rates anew, unless they are recent."""
    if at_s < traffic.updated_at_s + MIN_UPDATE_S:
        return
    rates = {
        step: calibration.find_threshold(target).escalation_rate
        for step, calibration in traffic.calibrations.items()
    }
    traffic.rates = tuple(
        (step, RATE_STEP * round(rates[step] / RATE_STEP)) for step in sorted(rates)
    )
    traffic.updated_at_s = at_s


def find_delivery_at_s(request: DeviceRequest) -> float:
    """When a request stops waiting for the full model, if it has kept its first response."""
    return request.due_at_s - max(MIN_DELIVERY_S, DELIVERY_SHARE * request.deadline_s)


def keep_first_response(request: DeviceRequest, pipeline: Pipeline) -> None:
    """Put a request's response aside, and let the request time out when that is due."""
    request.first_round = copy(request)
    request.expires_at_s = request.due_at_s = find_delivery_at_s(request)
    pipeline.schedule_timeout(request)


def escalate(request: DeviceRequest) -> None:
    """Forget a request's first step. From now on it accepts only an exact response."""
    request.computed = request.response = request.prediction = None
    request.losses = ""
    request.options = []
    request.risk_at_s = math.inf
    request.wants_exact = True


def restore_first_round(request: DeviceRequest, at_s: float) -> Response | None:
    """Give a failed request the response that it has kept.

    The result is None if it has none, or if its own timeout has passed.
    """
    kept = request.first_round
    if kept is None or at_s >= kept.expires_at_s:
        return None
    for name in ("first", "computed", "response", "prediction", "losses"):
        setattr(request, name, getattr(kept, name))
    return request.response
