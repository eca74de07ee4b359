"""The lessons of a device: it passes exact responses to its worker process, which calibrates cascades and trains the learned exits.

The worker reports what it has measured (runtime/node/workers/learner.py). Each request takes those measurements to its policy.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from drlctl.runtime import accounts
from drlctl.runtime.artifacts.losses import LEARNED
from drlctl.runtime.messages import StatusReport
from drlctl.runtime.messages.learning import MAX_EXIT_VIEWS, MAX_PERIODS, PERIOD_RESPONSES, ExitPeriod, LearnedExitView
from drlctl.runtime.node.device.machine import DeviceMachine
from drlctl.runtime.node.device.request import DeviceRequest
from drlctl.runtime.node.features.audits import LOW_DEBT
from drlctl.runtime.node.plugins import Extension, Notice, RequestHook
from drlctl.runtime.protocol.events import Inspect, Instruction, Learned, Learning, Lesson
from drlctl.runtime.protocol.identity import HostedModel
from drlctl.runtime.protocol.request import Attempt
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD

NUM_AUDITS = 200
"""The latest audits that the status counts."""
MIN_UPDATE_S = 2.0
"""The policy follows new measurements at most this often, unless an option comes or goes."""


@dataclass
class _Progress:
    """What the node knows of one model version and tenant."""

    learning: Learning | None = None
    updated_at_s: float = -math.inf
    periods: deque[ExitPeriod] = field(default_factory=lambda: deque([ExitPeriod()], maxlen=MAX_PERIODS))
    audits: deque[bool] = field(default_factory=lambda: deque(maxlen=NUM_AUDITS))

    def count_response(self, risk: float | None) -> None:
        """`risk`: None unless the learned exit has answered."""
        if self.periods[-1].num_responses == PERIOD_RESPONSES:
            self.periods.append(ExitPeriod())
        last = self.periods[-1]
        self.periods[-1] = ExitPeriod(last.num_responses + 1, last.num_learned + (risk is not None), last.disagreements + (risk or 0.0))


class Lessons(Extension, RequestHook[DeviceRequest]):
    """Learns from the requests of applications, while the owner allows a cascade or the learned exit."""

    handles = (Learned,)

    def __init__(self, device: DeviceMachine) -> None:
        self._device = device
        self._node = device.node
        self._random = random.Random()
        self._progress: dict[tuple[str, str], _Progress] = {}
        """By model key and tenant."""
        self._busy_s = 0.0

    def prepare(self, request: DeviceRequest, inspection: Inspect) -> Inspect:
        """Give a request its tenant's measurements."""
        hosted = request.hosted
        may_learn = _may_learn(hosted)
        if request.caller.has_episode or request.policy is None or not (may_learn or hosted.allowance.agreement):
            return inspection
        tenant = request.learns_for = self._node.identity.tenancy.choose_lane(request.tenant)

        progress = self._progress.get((hosted.key, tenant))
        if progress is None:  # an empty lesson lets the worker read its file, and report
            self._progress[hosted.key, tenant] = _Progress()
            self._node.out.append(Lesson(model=hosted.key, tenant=tenant, agreement=hosted.allowance.agreement, may_learn=may_learn))
        elif progress.learning is not None:
            request.measured = progress.learning.options
            request.wants_audit = may_learn and self._random.random() < progress.learning.audit_share
            if self._is_on_trial(request):
                request.measured = tuple(each for each in request.measured if each.option[0] != LEARNED)
        return inspection

    def _is_on_trial(self, request: DeviceRequest) -> bool:
        """Whether a canary compares two versions of the request's model. The new one has learned nothing, so neither may use its exit."""
        model = request.hosted.manifest.model
        return request.turn is not None and sum(name == model for name, _ in self._node.models.held) > 1

    def on_end(self, request: DeviceRequest, computed: Attempt | None, at_s: float) -> None:
        """Send the lesson of a request or of an audit."""
        original = request.audited or request
        progress = self._progress.get((original.hosted.key, original.learns_for or ""))
        if original.learns_for is None or progress is None or computed is None or request.answer is None:
            return
        used_learned = original.losses.startswith(LEARNED)
        if request.audited is None:
            assert request.response is not None
            progress.count_response(request.response.risk if used_learned else None)
        elif used_learned and original.answer is not None:
            progress.audits.append(original.answer.prediction == request.answer.prediction)

        is_exact = not request.losses
        has_try = request.audited is not None or any(each.agreement for each in request.attempts)
        can_try = self._can_try_in_background(original)
        is_sampled = can_try and request.audited is None and self._is_sampled(progress)
        if original.fresh or request.answer.prediction is None or not (is_sampled or (is_exact and has_try)):
            return
        assert request.response is not None
        lesson = Lesson(
            model=request.hosted.key,
            tenant=original.learns_for,
            agreement=request.hosted.allowance.agreement,
            may_learn=_may_learn(request.hosted),
            request_id=original.request_id,
            payload=request.payload if is_sampled or (can_try and request.audited is not None) else NO_PAYLOAD,
            is_sampled=is_sampled,
            outputs=request.response.outputs if is_exact else NO_PAYLOAD,
        )
        self._node.out.append(lesson)

    def _can_try_in_background(self, request: DeviceRequest) -> bool:
        """Whether the learned exit has yet to see a request, and the device has the energy for that."""
        manifest = request.hosted.manifest
        has_tried = any(each.plan.decision.variant == LEARNED for each in request.attempts)
        if has_tried or not _may_learn(request.hosted) or not (request.is_file or manifest.fits_all_variants(request.payload.specs)):
            return False
        return not self._node.is_sick and accounts.measure_debt(self._device.ledger.balance.energy) <= LOW_DEBT

    def _is_sampled(self, progress: _Progress) -> bool:
        """Whether the learned exit tries the next request. A busy device has no CPU time for that."""
        if self._node.scheduler.queued or self._device.dispatcher.queues:
            return False
        return progress.learning is None or self._random.random() < progress.learning.lesson_share

    def handle(self, event: Notice) -> Sequence[Instruction]:
        """Take the worker's report, and charge the energy of its lessons."""
        assert isinstance(event, Learned)
        self._device.outcomes.charge_computing(max(0.0, event.busy_s - self._busy_s))
        self._busy_s = event.busy_s

        reported = {(each.model, each.tenant): each for each in event.models}
        held = {hosted.key for hosted in self._node.models.held.values()}
        for key, progress in list(self._progress.items()):
            learning = reported.get(key)
            if key[0] not in held or (learning is None and progress.learning is not None):  # a new worker must read its file first
                del self._progress[key]
            elif learning is not None:
                self._update(progress, learning, event.at_s)
        return ()

    def _update(self, progress: _Progress, learning: Learning, at_s: float) -> None:
        before = progress.learning
        has_same_options = before is not None and [each.option for each in before.options] == [each.option for each in learning.options]
        if before is not None and has_same_options and at_s < progress.updated_at_s + MIN_UPDATE_S:
            learning = replace(learning, options=before.options)
        else:
            progress.updated_at_s = at_s
        progress.learning = learning

    def view_exits(self) -> tuple[LearnedExitView, ...]:
        """The learned exits of the models in use, those with the most examples first."""
        names = {hosted.key: name for name, hosted in self._node.models.in_use.items() if _may_learn(hosted)}
        has_tenants = len(self._node.identity.tenancy.tenants) > 1
        views = [
            LearnedExitView(
                model=names[key],
                tenant=tenant if has_tenants else "",
                num_examples=learning.num_examples,
                is_used=any(each.option[0] == LEARNED for each in learning.options),
                agreement_alone=learning.agreement_alone,
                rival_agreement=learning.rival_agreement,
                num_audited=len(progress.audits),
                num_agreed=sum(progress.audits),
                periods=tuple(progress.periods),
            )
            for (key, tenant), progress in self._progress.items()
            if key in names and (learning := progress.learning) is not None and learning.num_examples
        ]
        return tuple(sorted(views, key=lambda view: -view.num_examples)[:MAX_EXIT_VIEWS])

    def describe(self, status: StatusReport, at_s: float) -> StatusReport:
        """Add the learned exits to the device's status."""
        return replace(status, learned_exits=self.view_exits())


def _may_learn(hosted: HostedModel) -> bool:
    return LEARNED in hosted.manifest.variants and LEARNED in hosted.list_allowed_variants()
