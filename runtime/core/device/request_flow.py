"""The life of a request on the device, written as one sequence.

`serve` is a generator. Each `yield` waits for a Signal, with which the device's state machine
resumes it, so it does no I/O either. If the request times out or its client cancels it, the state
machine drops the generator and cancels the attempts.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import CASCADE
from drlctl.runtime.core.device.cascade import (
    CascadeGates,
    escalate,
    find_delivery_at_s,
    keep_first_response,
)
from drlctl.runtime.core.device.decider import Decider
from drlctl.runtime.core.device.degradation import LossLimiter
from drlctl.runtime.core.device.dispatcher import Dispatcher
from drlctl.runtime.core.device.failover import Failover
from drlctl.runtime.core.device.intake import Intake
from drlctl.runtime.core.device.observer import Observer
from drlctl.runtime.core.device.outcomes import (
    ReadPrediction,
    is_well_formed,
    name_losses,
    read_objects,
    read_prediction,
)
from drlctl.runtime.core.device.request import DeviceRequest, Flow
from drlctl.runtime.core.events import Send
from drlctl.runtime.core.latency import OVERDUE_S
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import Plan
from drlctl.runtime.core.peers.connection import LARGE_PROBE
from drlctl.runtime.core.request import Attempt, Failed, Response
from drlctl.runtime.messages import Decision, Observation
from drlctl.runtime.transport.codecs import PACKED

NO_ROOM = Failed("overload", "no machine had capacity for the request before its deadline")
TOO_BUSY = Failed("overload", "the device gets more requests than its CPU can handle")
MAY_BE_LATE = ("deadline", "overload", "peer_lost")
"""The failures that more time may avoid."""
PROBE_WAIT_S, LONG_TRANSFER_S = 0.1, 0.3
"""How long a request waits for a large probe, and the expected transfer time from which that pays.
"""


@dataclass(slots=True)
class RequestFlow:
    """Serves the requests of a device with these parts."""

    node: NodeMachine
    intake: Intake
    dispatcher: Dispatcher
    observer: Observer
    decider: Decider
    failover: Failover
    limiter: LossLimiter
    gates: CascadeGates
    read: ReadPrediction
    now_s: float = 0.0
    """The time of the present event, which the state machine sets."""

    def serve(self, request: DeviceRequest) -> Flow[Response | Failed]:
        """Take a request from its arrival to its response."""
        pipeline = self.node.pipeline
        if pipeline.accept(request):
            yield
        if request.inspected is not None and request.inspected.error:
            return Failed("bad_input", request.inspected.error)
        if (
            pipeline.hooks.answering
            and (reused := pipeline.recall(request, None, self.now_s)) is not None
        ):
            return self._read(request, None, reused)
        if not self.dispatcher.admit(request, self.now_s):
            self.node.counters["refused_wait"] += 1
            if request.due_at_s == request.expires_at_s:
                return TOO_BUSY
            self._demote_to_late_work(request)
        if request.payload.codec == PACKED and not self.node.limits.goals.traffic_bytes:
            yield from self._measure_link(request)

        while True:
            decided = yield from self._decide(request)
            cascade = decided.plan if decided.plan.decision.first is not None else None
            if cascade is not None:
                decided.plan = request.hosted.plan(replace(cascade.decision, first=None))

            first = self.failover.fit_to_device(request, decided, self.now_s)
            if isinstance(first, Failed):
                return first

            request.first = first
            self.limiter.reserve(request, first.plan)
            if (
                pipeline.hooks.answering
                and (reused := pipeline.recall(request, first.plan.decision, self.now_s))
                is not None
            ):
                end = self._read(request, first.plan, reused)
            elif cascade is not None and not (request.wants_exact or first.plan.losses):
                end = yield from self._run_cascade(request, cascade, first)
            else:
                end = yield from self._attempt(request, first)
            if (
                isinstance(end, Response)
                or end.status not in MAY_BE_LATE
                or request.due_at_s == request.expires_at_s
            ):
                return end

            self._demote_to_late_work(request)
            self.dispatcher.forget(request)
            request.first = None

    def _demote_to_late_work(self, request: DeviceRequest) -> None:
        """An SLO is not a timeout.

        The request goes on, behind all work that can still be on time.
        """
        self.dispatcher.note_miss(self.now_s)
        request.is_late = True
        request.due_at_s = request.expires_at_s

    def _measure_link(self, request: DeviceRequest) -> Flow[None]:
        """Probe the link for a session's large tensors.

        The policy would avoid an underestimated link, and so never learn its rate.
        """
        num_bytes = (
            request.input_bytes
            + self.node.pipeline.estimator.sizes.estimate_response_bytes(request)
        )
        up = self.node.peers.up
        if up is not None and up.take_large_probe(num_bytes / LONG_TRANSFER_S, self.now_s):
            self.node.out.append(up.probe(self.now_s, LARGE_PROBE))
            self.dispatcher.timers[request] = self.now_s + min(
                PROBE_WAIT_S, request.deadline_s / 10
            )
            yield

    def _decide(self, request: DeviceRequest) -> Flow[Attempt]:
        """Wait until a machine has a credit, and get a decision: from the client of an episode, the
        policy, or the fallback.
        """
        routes = self.observer.routes
        if request.is_late and request.step_decision is not None:
            route = routes.choose_unseen(request, self.now_s)
            return routes.make_attempt(request, request.step_decision, route)

        decision = request.submit.decision
        if decision is not None:
            request.decided_by = "client"
            route = routes.choose_unseen(request, self.now_s)
        else:
            # A hit needs no credit.
            may_be_cached = (
                request.inspected is not None and request.inspected.fingerprint is not None
            )
            if not may_be_cached and self.dispatcher.hold_undecided(request, self.now_s):
                yield
                self.dispatcher.forget(request)
            request.max_similarity = self.intake.find_max_similarity(
                request.submit, with_budget=True
            )
            route, observation = self.observer.observe(
                request, self.now_s, self.limiter.find_max_loss(request)
            )
            request.observation = observation
            self.observer.trends = observation.trends
            if request.caller.decides:
                decision = self.decider.accept(
                    request, (yield from self._ask_client(request, observation))
                )
                request.step_decision = decision
            else:
                decision = self.decider.decide(request, observation)
        if decision.tau is not None and self.observer.job is not None:
            self.node.out += self.observer.job.set_tau(decision.tau, self.now_s)
        return routes.make_attempt(request, decision, route)

    def _ask_client(
        self, request: DeviceRequest, observation: Observation
    ) -> Flow[Decision | None]:
        asked_at_s = self.now_s
        self.node.out.append(Send(target="down", peer=request.sender, message=observation))
        self.dispatcher.timers[request] = asked_at_s + self.decider.budget_s
        request.caller.questions.add(request.request_id)
        signal = yield
        request.caller.questions.remove(request.request_id)
        self.dispatcher.forget(request)
        request.deciding_s = self.now_s - asked_at_s
        return signal if isinstance(signal, Decision) else None

    def _run_cascade(
        self, request: DeviceRequest, cascade: Plan, escalation: Attempt
    ) -> Flow[Response | Failed]:
        """Try the cheap step on the device.

        If it fails, or its response is too risky, make the attempt with the full model.
        """
        assert cascade.decision.first is not None
        hosted = request.hosted
        plan = hosted.plan(hosted.manifest.decide_on_device(*cascade.decision.first))
        if self.failover.can_compute(request, plan.decision.variant):
            self.limiter.reserve(request, cascade)
            request.first = Attempt(request, plan, is_first_step=True)
            end = yield from self._attempt(request, request.first)
            self.dispatcher.forget(request)

            if isinstance(end, Response) and self.gates.judge(
                request, cascade.decision.first, self.now_s
            ):
                request.cascade = cascade.decision
                request.losses += f", {CASCADE}"
                return end
            if isinstance(end, Response) and self._may_keep(request, plan):
                self.limiter.reserve(request, plan)
                if self.now_s >= find_delivery_at_s(request):
                    return end
                keep_first_response(request, self.node.pipeline)

        escalate(request)
        request.first = escalation
        end = yield from self._attempt(request, escalation)
        if request.prediction is not None and not request.losses:
            self.gates.add_check(request, request.prediction.prediction)
        return end

    def _may_keep(self, request: DeviceRequest, plan: Plan) -> bool:
        """Whether a risky response is better than a late one."""
        is_allowed = request.hosted.classify(plan.decision) <= self.limiter.find_max_loss(request)
        return is_allowed and request.submit.decision is None and not request.is_late

    def _attempt(self, request: DeviceRequest, first: Attempt) -> Flow[Response | Failed]:
        """Carry out the decision, and add attempts while it fails or is at risk.

        The first valid response wins.
        """
        failure = NO_ROOM
        num_before = len(request.attempts)
        if isinstance(first.end, Failed):  # its decision names an unknown route
            self.node.pipeline.end(first, first.end, self.now_s)
        else:
            self.dispatcher.submit(request, first, self.now_s)

        while True:
            signal = yield
            is_at_risk = self.now_s >= request.hedge_at_s
            if isinstance(signal, Attempt):
                end = self._judge(request, signal)
                # A bad input may have crashed a worker, so it ends its hedges too. Invalid outputs
                # may be their machine's fault.
                if isinstance(end, Response) or (
                    end.status == "bad_input" and not end.outputs.frames
                ):
                    return end
                failure = end
            elif is_at_risk:
                # A backup cannot start while the device computes its part of the first attempt, so
                # it is considered again soon.
                request.hedge_at_s = (
                    self.now_s + OVERDUE_S if first.state in ("queued", "computing") else math.inf
                )
                self.failover.suspect(request, self.now_s)

            tried = [first, *(each for each in request.attempts[num_before:] if each is not first)]
            wants_more = is_at_risk or isinstance(signal, Attempt)
            self.dispatcher.offer(
                request,
                self.failover.list_options(request, tried, self.now_s) if wants_more else (),
                self.now_s,
            )
            if not request.options and all(
                each.state == "ended" and each not in self.node.pipeline.ended
                for each in request.attempts
            ):
                self.node.counters["refused_wait"] += failure is NO_ROOM
                return failure

    def _judge(self, request: DeviceRequest, attempt: Attempt) -> Response | Failed:
        """The end of an attempt.

        Outputs that the model cannot have computed count as a failure of its machine.
        """
        end = attempt.end
        assert end is not None, "cancelled attempts signal nothing"
        if isinstance(end, Response):
            end = attempt.end = self._read(request, attempt.plan, end)
            self.failover.judge(request, attempt, self.now_s)
        if isinstance(end, Response):
            request.computed = attempt
        return end

    def _read(
        self, request: DeviceRequest, plan: Plan | None, response: Response
    ) -> Response | Failed:
        manifest = request.hosted.manifest
        variant = manifest.full_variant if plan is None else plan.decision.variant
        read = read_objects if request.wants_objects else self.read
        if request.omitted:
            read = partial(read_prediction, omitted=request.omitted)

        request.prediction = read(manifest, variant, response.exit, response.outputs)
        if request.prediction is not None:
            request.response = response
            request.losses = name_losses(manifest, plan, response)
            return response

        # Floats for a user's network are not checked on arrival, because NaN may stand for a
        # missing value.
        has_own_floats = manifest.own_inputs and any(
            spec.dtype.startswith("float") for spec in request.payload.specs
        )
        if has_own_floats and is_well_formed(
            manifest, variant, response.exit, response.outputs, request.omitted
        ):
            return Failed(
                "bad_input", "the model's output for this input is not finite", response.outputs
            )
        return Failed("internal", "the exit's output has the wrong type or shape, or is not finite")
