"""The auditor of a device, which recomputes a sample of the degraded responses exactly.

It withdraws a lossy choice whose agreement has collapsed.

An audit is a request of the device itself, with the privacy limit of the original. It waits until
the machines are idle, and gives way to requests. But a site degrades when it is busy, so after many
unchecked responses the next audit is urgent, and nothing overtakes it.

Responses of cascades are audited even if they are not degraded, but only the urgent share.
Such audits recalibrate the cascade, which is therefore never withdrawn.

Source: Dai et al., "Apparate", SOSP 2024, which watches early exits in this way.
"""

from __future__ import annotations

import itertools
import math
import random
from collections import Counter, deque
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import estimate_agreement
from drlctl.runtime.artifacts.reading import BOXES, LABELS
from drlctl.runtime.core.accounts import is_used_up, measure_debt
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.events import Inspect, Instruction, Tick
from drlctl.runtime.core.node_spec import DEVICE, Plan
from drlctl.runtime.core.plugins import Extension, Notice, RequestHook
from drlctl.runtime.core.request import Attempt
from drlctl.runtime.errors import InvalidInput, MalformedMessage
from drlctl.runtime.inference.audit_log import AuditLog
from drlctl.runtime.inference.boxes import are_objects, drop_duplicates
from drlctl.runtime.inference.predictions import find_best_class, omit_outputs
from drlctl.runtime.inference.quality import KINDS, make_prediction_kind
from drlctl.runtime.messages import Decision, make_local_id
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.messages.goals import MAX_AUDIT_VIEWS, AuditView, GoalState, GoalView
from drlctl.runtime.transport.codecs.payload import Payload, unpack

SAMPLED_SHARE = 0.2
MAX_WAITING = 4
URGENT_AFTER, BLIND_AFTER = 40, 200
"""Limits on the number of degraded responses without an audit.

After URGENT_AFTER, the next audit is urgent. That limit shrinks as the suspicion of a choice grows.
After BLIND_AFTER, the device reports a risk.
"""
MAX_DELAY = 10
"""The most degraded responses for which an urgent audit waits for a gap between requests.

Only an audit that needs the device waits.
"""
UNKNOWN_AGREEMENT = 0.5
"""Expected of a choice that the build has not measured."""
LOW_DEBT = 0.25
"""Limit of an account's debt.

Above it, audits stay on the device (traffic account), or only urgent ones run (energy account).
"""
MAX_VERSIONS = 32
"""Number of model versions whose audits the ledger keeps.

The least recently used one is dropped.
"""
DEADLINE_S = 30.0


class _Sample(NamedTuple):
    request: DeviceRequest
    """A copy of the request, with its input."""
    plan: Plan
    outputs: Payload

    @property
    def choice(self) -> str:
        return self.request.losses if self.request.cascade is not None else self.plan.losses


class Auditor(Extension, RequestHook[DeviceRequest]):
    """Audits the degraded responses to applications."""

    handles = (Tick,)

    def __init__(self, device: DeviceMachine) -> None:
        self._device = device
        self._node = device.node
        self._ledger = device.ledger
        self.random = random.Random()
        """Chooses the samples. A simulation may seed it."""
        self._ids = itertools.count()
        self._waiting: deque[_Sample] = deque(maxlen=MAX_WAITING)
        self._unchecked = Counter[str]()
        """Model version -> the number of its degraded responses since its last audit."""
        self._ticked_at_s = math.inf
        self._running: DeviceRequest | None = None

    def prepare(self, request: DeviceRequest, inspection: Inspect) -> Inspect:
        """Take the withdrawn choices from the allowance of a request's model."""
        if request.hosted.version in self._ledger.audits:
            allowance = self._node.limits.allowance
            withdrawn = [
                choice
                for choice, log in self._ledger.audits[request.hosted.version].items()
                if log.withdrawn_s
            ]
            request.hosted.allowance = replace(
                allowance, withdrawn=allowance.withdrawn.union(withdrawn)
            )
        return inspection

    def on_end(self, request: DeviceRequest, computed: Attempt | None, at_s: float) -> None:
        """Sample a request, or evaluate an audit, and begin the next audit if there is room."""
        if request is self._running:
            self._running = None
            if request.response is not None:
                self._compare(self._audited, request.response.outputs)
            if request.prediction is not None:
                self._device.thresholds.add_check(
                    self._audited.request, request.prediction.prediction
                )
        elif computed is not None and computed.plan.losses:
            self._sample(request, computed.plan)
        if self._waiting:
            self._begin_next(at_s)

    def handle(self, event: Notice) -> Sequence[Instruction]:
        """Let withdrawals expire, and begin an audit that has waited."""
        if (self._ledger.audits or self._waiting) and isinstance(event, Tick):
            for logs in self._ledger.audits.values():
                for log in logs.values():
                    log.withdrawn_s = max(
                        0.0, log.withdrawn_s - max(0.0, event.at_s - self._ticked_at_s)
                    )
            self._ticked_at_s = event.at_s
            if self._waiting:
                self._begin_next(event.at_s)
        return ()

    def _sample(self, request: DeviceRequest, plan: Plan) -> None:
        # An audit needs a policy's decisions to choose from. The inputs of an experiment tell
        # nothing about the application's.
        if (
            request.policy is None
            or request.caller.has_episode
            or request.submit.decision is not None
        ):
            return
        if request.response is None or request.response.reused != "no":
            return
        is_degraded = (
            request.hosted.classify(request.cascade or plan.decision) == LossLevel.DEGRADED
        )
        if not is_degraded and request.cascade is None:
            return

        self._unchecked[request.hosted.version] += 1
        sample = _Sample(replace(request), plan, request.response.outputs)
        if self._is_urgent(sample) or (is_degraded and self.random.random() < SAMPLED_SHARE):
            self._waiting.append(sample)

    def _is_urgent(self, sample: _Sample, delay: int = 0) -> bool:
        limit = URGENT_AFTER * min(1.0, math.exp(1 - self._find_log(sample).suspicion))
        return self._unchecked[sample.request.hosted.version] >= limit + delay

    def _find_log(self, sample: _Sample) -> AuditLog:
        """The log of a sample's choice, which is added if it is new."""
        audits = self._ledger.audits
        version = sample.request.hosted.version
        audits[version] = audits.pop(version, {})  # the most recently used version comes last
        if len(audits) > MAX_VERSIONS:
            del audits[next(iter(audits))]
        return audits[version].setdefault(sample.choice, AuditLog())

    def _begin_next(self, at_s: float) -> None:
        """Audit the newest sample.

        Unless it is urgent, it waits until the device has no requests and little energy debt.
        """
        if self._running is not None or self._node.is_stopping:
            return
        energy = self._ledger.balance.energy
        is_urgent = self._is_urgent(self._waiting[-1])
        if is_used_up(energy) or (
            not is_urgent and (self._device.requests or measure_debt(energy) > LOW_DEBT)
        ):
            return

        self._audited = self._waiting.pop()
        original = self._audited.request
        assert original.policy is not None
        hosted = original.hosted
        decisions = [
            one for one in original.policy.decisions if hosted.classify(one) == LossLevel.EXACT
        ]
        times_s = {
            one: self._expect_s(original, one, at_s, is_urgent=is_urgent) for one in decisions
        }
        if (
            min(times_s.values(), default=math.inf) > DEADLINE_S
            or hosted not in self._node.models.held.values()
        ):
            return

        decision = min(decisions, key=times_s.__getitem__)
        if (
            hosted.plan(decision).top == DEVICE
            and self._device.requests
            and not self._is_urgent(self._audited, MAX_DELAY)
        ):
            self._waiting.append(self._audited)
            return

        caller = self._node.clients.find(b"auditor", 0)
        self._running = DeviceRequest(
            request_id=make_local_id(caller.number, next(self._ids)),
            hosted=hosted,
            payload=original.payload,
            input_bytes=original.input_bytes,
            is_file=original.is_file,
            scale=original.scale,
            tenant=original.tenant,
            fresh=True,
            wants_objects=original.wants_objects,
            omitted=original.omitted,
            sender=b"",
            arrived_at_s=at_s,
            due_at_s=at_s + DEADLINE_S,
            expires_at_s=at_s + DEADLINE_S,
            is_late=not is_urgent,
            keeps_place=True,
            submit=replace(original.submit, decision=decision),
            caller=caller,
        )
        self._device.own_requests.append(self._running)

    def _expect_s(
        self, original: DeviceRequest, decision: Decision, at_s: float, *, is_urgent: bool
    ) -> float:
        """The duration of an audit with this decision; infinite if it may not use the servers."""
        attempt = Attempt(original, original.hosted.plan(decision))
        estimate = self._node.pipeline.estimator.update(attempt, self._node.peers.upstream, at_s)
        if attempt.plan.top > DEVICE:
            up = self._node.peers.up
            servers = self._node.collect_telemetry(at_s)[1:]  # the first entry is the device's own
            is_private = original.hosted.manifest.get_similarity(decision) > min(
                original.max_similarity, self._node.limits.max_similarity
            )
            if (
                up is None
                or len(servers) < attempt.plan.top
                or is_private
                or measure_debt(self._ledger.balance.traffic) > LOW_DEBT
            ):
                return math.inf
            sending_s = estimate.uplink_bytes / up.estimate.rate_bytes_per_s
            if not is_urgent and (
                sending_s > original.submit.deadline_s / 4
                or any(server.num_waiting for server in servers)
            ):
                return math.inf
        return estimate.expected_at_s - at_s

    def _compare(self, sample: _Sample, exact_outputs: Payload) -> None:
        """Record whether a response agrees with the exact one.

        An image in which neither finds anything is no agreement.
        """
        hosted = sample.request.hosted
        served = _summarise(sample.request, sample.outputs)
        exact = _summarise(sample.request, exact_outputs)
        if served is None or exact is None:
            return

        self._node.counters["audits"] += 1
        del self._unchecked[hosted.version]
        if hosted.manifest.prediction_type in (BOXES, LABELS) and not (
            served.prediction.any() or exact.prediction.any()
        ):
            return

        kind = KINDS[hosted.manifest.prediction_type]
        credit = kind.credit(kind.compare(served.prediction, exact.prediction))
        error = (
            None
            if served.confidence is None or exact.confidence is None
            else min(1.0, abs(served.confidence - exact.confidence))
        )
        log = self._find_log(sample)
        is_calibrated = sample.request.cascade is not None
        log.add(
            credit,
            error,
            None
            if is_calibrated
            else estimate_agreement(hosted.manifest, sample.plan.decision) or UNKNOWN_AGREEMENT,
        )
        self._ledger.has_news |= bool(log.withdrawn_s)

    def view_goal(self) -> list[GoalView]:
        """The share of degraded responses, and their audits.

        The result is empty if graceful degradation is off.
        """
        goals = self._node.limits.goals
        if not goals.degrade:
            return []

        versions = self._node.models.versions
        audits = [
            AuditView(
                model,
                choice,
                len(log.agreed),
                fmean(log.agreed),
                log.mean_confidence_error,
                bool(log.withdrawn_s),
            )
            for model, version in versions.items()
            for choice, log in self._ledger.audits.get(version, {}).items()
            if log.agreed
        ]
        audits.sort(key=lambda each: (not each.is_withdrawn, -each.num_audited))
        num_unchecked = max(self._unchecked[version] for version in versions.values())
        note = (
            f"the last {num_unchecked} could not be audited" if num_unchecked >= BLIND_AFTER else ""
        )
        balance = self._ledger.balance
        share = balance.degraded.total / max(1.0, balance.responses.total)
        state: GoalState = "at risk" if note or any(each.is_withdrawn for each in audits) else "met"
        if min(share, 1.0) > goals.max_degraded:
            state = "violated"

        return [
            GoalView(
                "max_degraded",
                state,
                goals.max_degraded,
                share,
                note=note,
                audits=tuple(audits[:MAX_AUDIT_VIEWS]),
            )
        ]


class _Summary(NamedTuple):
    prediction: np.ndarray
    confidence: float | None
    """Of the most likely class or object."""


def _summarise(request: DeviceRequest, outputs: Payload) -> _Summary | None:
    """The part of a response that is compared; None if it is not of the model's kind.

    Of a batch, one example is compared.
    """
    manifest = request.hosted.manifest
    if manifest.is_text_list(manifest.full_variant, 0, request.payload.specs):
        return None
    kind = (
        KINDS[manifest.prediction_type] if request.wants_objects else make_prediction_kind(manifest)
    )
    try:
        # An older server sends all.
        tensors = omit_outputs(unpack(outputs).tensors, request.omitted)
        if request.wants_objects == "all" and are_objects(tensors):
            tensors = [drop_duplicates(tensors[0], manifest.reading.max_overlap)]
        batch = request.payload.specs[0].shape[:1]  # (number of rows,), or () for a scalar
        if (
            manifest.input.shape[:1] == (1,)
            and batch > (1,)
            and not manifest.is_file(request.payload.specs)
        ):
            row = request.request_id % batch[0]
            tensors = [tensor[[row]] if tensor.shape[:1] == batch else tensor for tensor in tensors]
        prediction = kind.summarise(tensors)
    except (InvalidInput, MalformedMessage):
        return None

    if manifest.prediction_type == BOXES:
        return _Summary(prediction, float(prediction[:, 5].max(initial=0)))
    _, confidence = find_best_class(manifest, tensors) or (None, None)
    return _Summary(prediction, confidence)
