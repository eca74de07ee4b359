"""The variants and exits with which a device can compute a request itself."""

from __future__ import annotations

import math
from collections.abc import Container

from drlctl.runtime.artifacts.losses import DEFAULT_ALLOWANCE, Allowance, estimate_agreement
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.device.degradation import LossLimiter
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import Plan
from drlctl.runtime.core.request import Attempt
from drlctl.runtime.core.reserve import Rung
from drlctl.runtime.messages import Decision
from drlctl.runtime.messages.common import LossLevel

# The tuning constant is a judgement, and does not come from measurements.
LEAST_ACCURACY_SHARE = 0.8
"""A backup is at least this accurate, relative to the best variant.

That usually admits quantised variants and late exits, and rules out those that would trade a late
response for one that is often wrong. Graceful degradation has its own limit instead.
"""


def decide_device_only(manifest: Manifest) -> Decision:
    """The decision for the full variant on the device, with the last exit."""
    return manifest.decide_on_device(manifest.full_variant, len(manifest.exit_ends) - 1)


def list_backup_decisions(
    manifest: Manifest,
    allowance: Allowance = DEFAULT_ALLOWANCE,
    max_loss: LossLevel = LossLevel.DEGRADED,
    absent: Container[str] = (),
) -> tuple[Decision, ...]:
    """List the allowed variants and exits on the device, from the most accurate to the fastest.

    Each is faster than the one before. If none is allowed, the only backup is the full model.

    Args:
        manifest: The model.
        allowance: The lossy choices that the owner permits.
        max_loss: The highest level of loss that the request accepts.
        absent: The variants that do not fit the device's memory.
    """
    accuracies = _list_accuracies(manifest, allowance, max_loss, absent)
    times_s = {decision: manifest.expected_s(decision, "device") for decision in accuracies}
    usable = [decision for decision in accuracies if times_s[decision] < math.inf]
    if not usable:
        return (decide_device_only(manifest),)

    degraded = {each for each in usable if allowance.classify(manifest, each) == LossLevel.DEGRADED}
    best, *others = sorted(
        usable, key=lambda each: (each in degraded, -accuracies[each], times_s[each])
    )
    least_accuracy = LEAST_ACCURACY_SHARE * accuracies[best]

    backups = [best]
    for decision in others:
        is_accurate = decision in degraded or accuracies[decision] >= least_accuracy
        if is_accurate and times_s[decision] < times_s[backups[-1]]:
            backups.append(decision)
    return tuple(backups)


def _list_accuracies(
    manifest: Manifest, allowance: Allowance, max_loss: LossLevel, absent: Container[str]
) -> dict[Decision, float]:
    """The accuracy of each allowed decision on the device, as `rate_decision` gives it."""
    accuracies = {}
    for name, info in sorted(manifest.variants.items()):
        for exit in range(len(info.accuracy.get("validation", ()))):
            decision = manifest.decide_on_device(name, exit)
            if name not in absent and allowance.classify(manifest, decision) <= max_loss:
                accuracies[decision] = rate_decision(manifest, decision)
    return accuracies


def rate_decision(manifest: Manifest, decision: Decision) -> float:
    """A decision's agreement with the full model if the build has measured it.

    Otherwise it is the validation accuracy of its variant and exit, or 0 without one.
    """
    if agreement := estimate_agreement(manifest, decision):
        return agreement
    accuracies = manifest.variants[decision.variant].accuracy.get("validation")
    return accuracies[decision.exit] if accuracies else 0.0


class Backups:
    """Lists the backups of a device's requests, under the present limits on losses and memory."""

    def __init__(self, node: NodeMachine, limiter: LossLimiter) -> None:
        self._node = node
        self._limiter = limiter
        self._ladders: dict[
            tuple[str, Allowance, LossLevel, tuple[str, ...]], tuple[list[Plan], list[float]]
        ] = {}
        self._ratings: dict[tuple[str, str, int, bool, str], float] = {}

    def list_plans(self, request: DeviceRequest) -> list[Plan]:
        """The plans of a request's backups, from the most accurate to the fastest."""
        return self._find_ladder(request)[0]

    def list_rungs(self, request: DeviceRequest, at_s: float) -> list[Rung]:
        """The time and the agreement of each of these plans."""
        return [
            Rung(self._node.scheduler.estimate_s(request, plan, at_s), agreement)
            for plan, agreement in zip(*self._find_ladder(request), strict=True)
        ]

    def rate(self, attempt: Attempt) -> float:
        """The agreement of an attempt's response, as `rate_decision` gives it."""
        hosted = attempt.request.hosted
        decision = attempt.plan.decision
        key = hosted.key, decision.variant, decision.exit, decision.early_exit, decision.codec
        if key not in self._ratings:
            self._ratings[key] = rate_decision(hosted.manifest, decision)
        return self._ratings[key]

    def estimate_fastest_s(self, request: DeviceRequest, at_s: float) -> float:
        """The time of a request's fastest backup, without waiting."""
        return self._node.scheduler.estimate_s(request, self.list_plans(request)[-1], at_s)

    def _find_ladder(self, request: DeviceRequest) -> tuple[list[Plan], list[float]]:
        hosted = request.hosted
        max_loss = self._limiter.find_max_loss(request)
        absent = self.list_absent(request)
        key = hosted.key, hosted.allowance, max_loss, absent
        if key not in self._ladders:
            decisions = list_backup_decisions(hosted.manifest, hosted.allowance, max_loss, absent)
            agreements = [rate_decision(hosted.manifest, decision) for decision in decisions]
            self._ladders[key] = list(map(hosted.plan, decisions)), agreements
        return self._ladders[key]

    def has_any(self, request: DeviceRequest) -> bool:
        """Whether the device can compute a variant that may answer a request."""
        return self.can_compute(request, self.list_plans(request)[0].decision.variant)

    def can_compute(self, request: DeviceRequest, variant: str) -> bool:
        """Whether the device is healthy, and holds this variant of a request's model."""
        return not self._node.is_sick and variant not in self.list_absent(request)

    def list_absent(self, request: DeviceRequest) -> tuple[str, ...]:
        """The variants of a request's model that do not fit the device's memory."""
        return self._node.scheduler.capacities.find(request.hosted).speed.absent
