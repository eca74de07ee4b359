"""A request on the device, with what only the device knows about it."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Generator
from typing import Literal

import msgspec

from drlctl.runtime.core.clients import KnownClient
from drlctl.runtime.core.node_spec import HostedModel, Plan
from drlctl.runtime.core.policy import DevicePolicy
from drlctl.runtime.core.request import Attempt, Failed, Request, Response
from drlctl.runtime.core.reserve import Claim
from drlctl.runtime.errors import InvalidDecision
from drlctl.runtime.inference.calibration import FirstStep
from drlctl.runtime.messages import DecidedBy, Decision, Observation, Reason, Submit

Signal = Attempt | Decision | Literal["inspected", "credit", "timer", "backup"]
"""What resumes a request's flow (request_flow.py).

It is an attempt that has ended, a client's decision, or one of the named events.
"""
type Flow[T] = Generator[None, Signal, T]
"""A part of a request's flow. It waits for a `Signal` at each `yield`, and returns a `T`."""
ON_DEVICE = ("queued", "computing")
"""The states of an attempt while the device works on it."""


class DeviceRequest(Request, kw_only=True):
    """An unfinished request on the device."""

    submit: Submit
    """The message with which the client sent it."""
    caller: KnownClient
    release: int = 0
    """The number of the release that gives it its model and policy; 0 outside a site."""
    slo_s: float = 0.0
    """The device's SLO at its arrival."""
    policy: DevicePolicy | None = None
    """The policy of the request's release; None if the release has none for its model."""
    turn: int | None = None
    """The number of its turn in a canary, where the candidate and the release in use alternate."""
    gap_s: float = 0.0
    """Time since the arrival of the previous request."""
    lag_s: float | None = None
    """The time for which it has waited for the event loop; None if that was not measured."""
    max_similarity: float = 1.0
    """The privacy limit: the largest SSIM with which the sent data may reveal the image.

    It is the strictest of the limits of the device, the tenant and the request, and 0 while the
    traffic budget is used up.
    """
    wants_exact: bool = False
    """Whether only exact decisions are allowed."""
    flow: Flow[Response | Failed] | None = None
    """None once the request has ended."""

    observation: Observation | None = None
    """None if the request came with its client's decision."""
    is_follower: bool = False
    """Whether it has the decision of a precedent, and its view of the machines (precedents.py)."""
    reason: Reason = "no_policy"
    """`policy`, or why a heuristic decided in its place."""
    decided_by: DecidedBy = "nobody"
    step_decision: Decision | None = None
    """The decision of its step in an episode, which its late work follows too."""
    deciding_s: float = 0.0
    """Time that the decision took."""
    decisions: tuple[TakenDecision, ...] = ()
    """Its decision, and a second one if it has begun again as late work."""
    first: Attempt | None = None
    """The attempt that follows the decision; None while the request is undecided."""
    options: list[Attempt] = msgspec.field(default_factory=list)
    """Attempts that wait for a credit. The first to get one starts, and the others are dropped."""
    risk_at_s: float = math.inf
    """When it counts as at risk, unless it has a response by then."""
    claim: Claim | None = None
    """Its part of the device's reserve, while it is insured (safety_net.py)."""
    kept: Attempt | None = None
    """The attempt with its best response so far, while a better one may still be on time."""
    computed: Attempt | None = None
    """The attempt whose response the client gets."""
    response: Response | None = None
    prediction: ExitPrediction | None = None
    losses: str = ""
    """The lossy techniques that produced the response; empty if it is exact."""
    first_round: DeviceRequest | None = None
    """A copy of the request with the first response of its cascade, while that escalates.

    It is None unless the client may get that response.
    """
    cascade: Decision | None = None
    """Its decision, if the first step of a cascade has answered with a risk that is low enough."""
    first_prediction: FirstPrediction | None = None
    """In a cascade, once its first step has answered."""

    heartbeat_joules: float = 0.0
    """Energy of the heartbeats since the previous request.

    The device's accounts were charged with it when they were sent.
    """

    def measure_age_s(self, at_s: float) -> float:
        """The time for which its client has waited."""
        return self.submit.waited_s + at_s - self.arrived_at_s


class TakenDecision(msgspec.Struct, frozen=True):
    """A decision for a request, which failover may have overruled since."""

    at_s: float
    decision: Decision
    attempt: Attempt
    """The attempt that follows it, whether or not that has started."""
    decided_by: DecidedBy
    reason: Reason
    is_late: bool


class FirstPrediction(msgspec.Struct, frozen=True):
    """The class that the first step of a cascade predicts."""

    step: FirstStep
    prediction: int
    margin: float
    """The gap between the two largest logits."""


class ExitPrediction(msgspec.Struct, frozen=True, kw_only=True):
    """The meaning of an exit's outputs. Only a classifier has a prediction."""

    prediction: int | None
    confidence: float | None
    exit: int


def check_decision(
    hosted: HostedModel, decision: Decision, max_similarity: float, counters: Counter[str]
) -> Plan:
    """The plan of a decision.

    Raises InvalidInput if the model cannot carry it out, or if it sends more than the request
    allows.
    """
    plan = hosted.plan(decision)
    similarity = hosted.manifest.get_similarity(decision) if max_similarity < 1 else 0.0
    if similarity > max_similarity:
        counters["over_max_similarity"] += 1
        raise InvalidDecision(
            f"decision {decision.label()} sends data from which the image can be reconstructed with"
            f" an SSIM of {similarity:.2f}; this request allows at most {max_similarity:.2f}"
            " (max_similarity): compute more stages on the device"
        )
    return plan
