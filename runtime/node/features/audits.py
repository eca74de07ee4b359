"""The auditor of a device, which recomputes a sample of the degraded responses exactly.

It withdraws a lossy choice whose agreement has collapsed.

An audit is a request of the device itself, with the privacy limit of the original. It is late work,
so every request overtakes or preempts it. What cannot be preempted, an upload or a job on an
accelerator, must be short. Usually an audit also waits until the machines are idle. But a site
degrades when it is busy, so after many unchecked responses the next audit is urgent, and takes any
spare capacity.

Episodes have audits too, for their load. Their results are not kept, because the inputs of an
experiment tell nothing about the application's.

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
from drlctl.runtime.core.device.baselines import decide_baseline
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.events import Inspect, Instruction, Tick
from drlctl.runtime.core.node_spec import DEVICE, Plan
from drlctl.runtime.core.plugins import Extension, Notice, RequestHook
from drlctl.runtime.core.queue.late_queue import QUIET_S, SLACK_SHARE, TRICKLE_SHARE
from drlctl.runtime.core.request import Attempt
from drlctl.runtime.errors import InvalidInput, MalformedMessage
from drlctl.runtime.inference.audit_log import AuditLog
from drlctl.runtime.inference.boxes import are_objects, drop_duplicates
from drlctl.runtime.inference.predictions import find_best_class
from drlctl.runtime.inference.quality import KINDS, make_prediction_kind
from drlctl.runtime.messages import TIERS, Decision, make_local_id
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
LONGEST_S = 30.0
"""An audit that would take longer does not begin."""
PATIENCE_FACTOR, PATIENCE_S = 2.0, 1.0
"""An audit is given up after this many times its expected duration, plus this time.

Each request preempts it, so between frequent ones it would begin again and again.
"""


class _Sample(NamedTuple):
    request: DeviceRequest
    """A copy of the request, with its input."""
    plan: Plan
    outputs: Payload

    @property
    def choice(self) -> str:
        return self.request.losses if self.request.cascade is not None else self.plan.losses

    @property
    def stream(self) -> tuple[str, bool]:
        """The model's version, and whether the request is part of an episode."""
        return self.request.hosted.version, self.request.caller.has_episode


class Auditor(Extension, RequestHook[DeviceRequest]):
    """Audits the degraded responses of a device."""

    handles = (Tick,)

    def __init__(self, device: DeviceMachine) -> None:
        self._device = device
        self._node = device.node
        self._ledger = device.ledger
        self.is_on = True
        self.random = random.Random(0)
        """Chooses the samples. It has a seed, so that simulated episodes repeat."""
        self._ids = itertools.count()
        self._waiting: deque[_Sample] = deque(maxlen=MAX_WAITING)
        self._unchecked = Counter[tuple[str, bool]]()
        """`_Sample.stream` -> the number of its degraded responses since its last audit."""
        self._quiet_at_s = -math.inf
        """From when the load counts as over, unless another request ends."""
        self._device_rests_until_s = -math.inf
        """Until when no audit runs on a busy device, because the last one has found no gap."""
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
            if request.response is None and any(one.plan.top == DEVICE for one in request.attempts):
                self._device_rests_until_s = at_s + (at_s - request.arrived_at_s) / TRICKLE_SHARE
            if request.response is not None:
                self._compare(self._audited, request.response.outputs)
            if request.prediction is not None:
                self._device.thresholds.add_check(
                    self._audited.request, request.prediction.prediction
                )
        else:
            self._quiet_at_s = at_s + QUIET_S
            if self.is_on and computed is not None and computed.plan.losses:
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
        has_decider = request.policy is not None or request.caller.has_episode
        if not has_decider or request.submit.decision is not None:
            return
        if request.response is None or request.response.reused != "no":
            return
        is_degraded = (
            request.hosted.classify(request.cascade or plan.decision) == LossLevel.DEGRADED
        )
        if not is_degraded and request.cascade is None:
            return

        sample = _Sample(replace(request), plan, request.response.outputs)
        self._unchecked[sample.stream] += 1
        if self._is_urgent(sample) or (is_degraded and self.random.random() < SAMPLED_SHARE):
            self._waiting.append(sample)

    def _is_urgent(self, sample: _Sample) -> bool:
        limit = URGENT_AFTER * min(1.0, math.exp(1 - self._find_log(sample).suspicion))
        return self._unchecked[sample.stream] >= limit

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
        hosted = original.hosted
        times_s = {
            one: self._expect_s(original, one, at_s, is_urgent=is_urgent)
            for one in _list_exact_decisions(original)
        }
        least_s = min(times_s.values(), default=math.inf)
        if least_s > LONGEST_S or hosted not in self._node.models.held.values():
            return

        decision = min(times_s, key=times_s.__getitem__)
        expires_at_s = at_s + PATIENCE_FACTOR * least_s + PATIENCE_S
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
            wants_map=original.wants_map,
            omitted=original.omitted,
            sender=b"",
            arrived_at_s=at_s,
            due_at_s=expires_at_s,
            expires_at_s=expires_at_s,
            is_late=True,
            submit=replace(original.submit, decision=decision),
            caller=caller,
        )
        self._device.own_requests.append(self._running)

    def _expect_s(
        self, original: DeviceRequest, decision: Decision, at_s: float, *, is_urgent: bool
    ) -> float:
        """The duration of an audit with this decision; infinite if it may not run now."""
        attempt = Attempt(original, original.hosted.plan(decision))
        estimate = self._node.pipeline.estimator.update(attempt, self._node.peers.upstream, at_s)
        is_quiet = at_s >= self._quiet_at_s and not self._device.requests
        # Requests would have to wait for what cannot be preempted.
        longest_block_s = math.inf if is_quiet else SLACK_SHARE * original.submit.deadline_s

        is_cpu = self._node.scheduler.capacities.find(original.hosted).is_cpu
        if not is_cpu and estimate.local_s > longest_block_s:
            return math.inf
        if attempt.plan.top == DEVICE:
            may_run = is_quiet or at_s >= self._device_rests_until_s
        else:
            may_run = estimate.link_s <= longest_block_s and self._may_offload(
                attempt, at_s, is_urgent=is_urgent
            )
        return estimate.expected_at_s - at_s if may_run else math.inf

    def _may_offload(self, attempt: Attempt, at_s: float, *, is_urgent: bool) -> bool:
        """Whether an audit's servers can be reached within the owner's limits.

        Unless it is urgent, no work may wait on them.
        """
        original = attempt.request
        assert isinstance(original, DeviceRequest)
        servers = self._node.collect_telemetry(at_s)[1:]  # the first entry is the device's own
        if self._node.peers.up is None or len(servers) < attempt.plan.top:
            return False

        similarity = original.hosted.manifest.get_similarity(attempt.plan.decision)
        if similarity > min(original.max_similarity, self._node.limits.max_similarity):
            return False
        if measure_debt(self._ledger.balance.traffic) > LOW_DEBT:
            return False
        return is_urgent or not any(server.num_waiting for server in servers)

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
        del self._unchecked[sample.stream]
        if sample.request.caller.has_episode:
            return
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
        num_unchecked = max(self._unchecked[version, False] for version in versions.values())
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


def _list_exact_decisions(request: DeviceRequest) -> list[Decision]:
    """Those of the request's policy. In an episode without one: the full model on each tier."""
    hosted = request.hosted
    if request.policy is None:
        return [decide_baseline(hosted.manifest, tier) for tier in range(len(TIERS))]
    return [one for one in request.policy.decisions if hosted.classify(one) == LossLevel.EXACT]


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
        tensors = unpack(outputs).tensors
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
    except InvalidInput, MalformedMessage:
        return None

    if manifest.prediction_type == BOXES:
        return _Summary(prediction, float(prediction[:, 5].max(initial=0)))
    _, confidence = find_best_class(manifest, tensors) or (None, None)
    return _Summary(prediction, confidence)
