"""The decider of a device, which gets a valid decision for each request.

It asks the request's policy and checks the decision. The fallback replaces one that is missing or
invalid.
"""

from __future__ import annotations

from msgspec.structs import replace

from drlctl.runtime.core.device.backups import decide_device_only
from drlctl.runtime.core.device.cascade import CascadeThresholds
from drlctl.runtime.core.device.degradation import LossLimiter
from drlctl.runtime.core.device.request import DeviceRequest, check_decision
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.policy import DevicePolicy, Fallback
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import Decision, NodeTelemetry, Observation, Reason

COUNTERS = {"late_decision": "decision_timeouts", "bad_decision": "bad_decisions"}
"""Name of the counter for each fallback reason whose counter is not named like the reason."""


class Decider:
    """Gives requests valid decisions, and notes in them who decided.

    Attributes:
        fallback: The fallback for the first model of a device without releases.
        budget_s: The longest wait for a client's decision.
    """

    def __init__(
        self,
        node: NodeMachine,
        limiter: LossLimiter,
        thresholds: CascadeThresholds,
        fallback: Fallback | None,
    ) -> None:
        self.fallback = fallback
        self.budget_s = 0.0
        self._node = node
        self._limiter = limiter
        self._thresholds = thresholds

    def decide(self, request: DeviceRequest, observation: Observation) -> Decision:
        """The decision of the request's policy, or else of the fallback."""
        policy = request.policy
        if policy is None:
            return self._fall_back(request, "no_policy")

        policy, speeds, observation = self._fit_to_route(policy, observation)
        self._restrict(policy, request)
        policy.fallback.follow(speeds)
        decision, reason, request.deciding_s = policy.decide(observation)
        if reason != "policy":
            self._node.counters[COUNTERS.get(reason, reason)] += 1

        if decision is None:
            return self._fall_back(request, reason)
        if not self._is_valid(request, decision):
            return self._fall_back(request, "bad_decision")

        # A policy may have passed the request on to its own fallback, for example after drift.
        used_fallback = reason != "policy"
        self._node.counters["fallbacks"] += 1 if used_fallback else 0
        request.reason = reason
        request.decided_by = "fallback" if used_fallback else "policy"
        return decision

    def _fit_to_route(
        self, policy: DevicePolicy, observation: Observation
    ) -> tuple[DevicePolicy, tuple[NodeTelemetry, ...], Observation]:
        """The policy that decides on the observed route, the speeds that it needs, and its view.

        An observation describes a neighbour as an edge that is slower by one factor. That is
        coarse, because int8 halves the time of a device and gains nothing on a GPU. So the policy's
        twin decides if it has one, with the neighbour's own time for each variant.
        """
        speeds = self._node.speeds
        for peer in self._node.peers.neighbours.values():
            if peer.label == observation.route and (twin := policy.find_twin(peer.label)):
                neighbour = peer.connection.last_telemetry[0]
                device, edge, cloud = observation.nodes
                nodes = device, replace(edge, time_factor=neighbour.time_factor), cloud
                return twin, (speeds[0], neighbour), replace(observation, nodes=nodes)
        return policy, speeds, observation

    def accept(self, request: DeviceRequest, decision: Decision | None) -> Decision:
        """The decision of an episode's client, or the fallback's if that is None or invalid."""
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

        fallback = self._find_fallback(request)
        if fallback is not None:
            decision = fallback(request.observation)
            if self._is_valid(request, decision):
                return decision
        return decide_device_only(request.hosted.manifest)

    def _find_fallback(self, request: DeviceRequest) -> Fallback | None:
        """The fallback of the request's policy, or else the device's own for its first model."""
        if request.policy is not None:
            self._restrict(request.policy, request)
            return request.policy.fallback
        if request.hosted.manifest.model == self._node.models.names[0]:
            return self.fallback
        return None

    def _restrict(self, policy: DevicePolicy, request: DeviceRequest) -> None:
        """Give a policy the losses that are allowed now, and the escalation rates of cascades."""
        hosted = request.hosted
        policy.keep_to(hosted.manifest, hosted.allowance, self._thresholds.read_rates(request))

    def _is_valid(self, request: DeviceRequest, decision: Decision) -> bool:
        """Whether a decision fits the model, the privacy limit and the allowed losses."""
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
