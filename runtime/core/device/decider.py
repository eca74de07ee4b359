"""The decider of a device: it asks a request's policy, checks decisions, and lets the fallback
replace missing or invalid ones.
"""

from __future__ import annotations

from drlctl.runtime.core.device.cascade import CascadeGates
from drlctl.runtime.core.device.degradation import LossLimiter
from drlctl.runtime.core.device.failover import decide_device_only
from drlctl.runtime.core.device.request import DeviceRequest, check_decision
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.policy import Fallback
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import Decision, Observation, Reason

COUNTERS = {"late_decision": "decision_timeouts", "bad_decision": "bad_decisions"}
"""Name of the counter for each fallback reason whose counter is not named like the reason."""


class Decider:
    """Gives requests valid decisions, and notes in them who decided.

    `fallback`: the fallback for the first model of a device without releases. `budget_s`: the
    longest wait for a client's decision.
    """

    def __init__(
        self,
        node: NodeMachine,
        limiter: LossLimiter,
        gates: CascadeGates,
        fallback: Fallback | None,
        budget_s: float,
    ) -> None:
        self.fallback = fallback
        self.budget_s = budget_s
        self._node = node
        self._limiter = limiter
        self._gates = gates

    def decide(self, request: DeviceRequest, observation: Observation) -> Decision:
        """The decision of the request's policy, or else of the fallback."""
        policy = request.policy
        if policy is None:
            return self._fall_back(request, "no_policy")

        policy.keep_to(
            request.hosted.manifest, request.hosted.allowance, self._gates.read_rates(request)
        )
        policy.fallback.follow(self._node.speeds)
        decision, reason, request.deciding_s = policy.decide(observation)
        if reason != "policy":
            self._node.counters[COUNTERS.get(reason, reason)] += 1
        if decision is None or not self._is_valid(request, decision):
            return self._fall_back(request, reason if decision is None else "bad_decision")

        self._node.counters["fallbacks"] += reason != "policy"
        request.reason = reason
        request.decided_by = "policy" if reason == "policy" else "fallback"
        return decision

    def accept(self, request: DeviceRequest, decision: Decision | None) -> Decision:
        """The decision of an episode's client, or else of the fallback.

        `decision`: None if it has not come in time.
        """
        if decision is None:
            self._node.counters["decision_timeouts"] += 1
            return self._fall_back(request, "late_decision")
        if not self._is_valid(request, decision):
            return self._fall_back(request, "bad_decision")
        request.decided_by = "controller"
        return decision

    def _fall_back(self, request: DeviceRequest, reason: Reason) -> Decision:
        """The fallback's decision. Without a valid one, the device computes the full model."""
        assert request.observation is not None, "it was observed"
        self._node.counters["fallbacks"] += 1
        request.reason = reason
        request.decided_by = "fallback"
        manifest = request.hosted.manifest
        fallback = self.fallback if manifest.model == self._node.models.names[0] else None
        if request.policy is not None:
            request.policy.keep_to(
                manifest, request.hosted.allowance, self._gates.read_rates(request)
            )
            fallback = request.policy.fallback
        if fallback is not None and self._is_valid(
            request, decision := fallback(request.observation)
        ):
            return decision
        return decide_device_only(manifest)

    def _is_valid(self, request: DeviceRequest, decision: Decision) -> bool:
        try:
            plan = check_decision(
                request.hosted, decision, request.max_similarity, self._node.counters
            )
        except InvalidInput:
            self._node.counters["bad_decisions"] += 1
            return False

        if plan.losses and request.hosted.classify(decision) > self._limiter.find_max_loss(request):
            self._node.counters["loss_not_allowed"] += 1
            return False
        return True
