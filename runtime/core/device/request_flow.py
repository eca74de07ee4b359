"""The life of a request on the device, written as one sequence. Start with `RequestFlow.serve`.

    inspect the input --> admit --> wait for a credit --> decide --> run --> response
                                            ^                         |
                                            +------- late work -------+

A *credit* is room for one more request on a machine. A *decision* chooses the model variant, the
exit and the partition points. An *attempt* carries out a decision on one route, and a request may
need several. A request that can no longer meet its SLO starts again as *late work*, which gives way
to all other work. An *insured* request is sure of a backup on the device (safety_net.py).

The flow is a generator, so it does no I/O. Each `yield` waits until the device's state machine
(machine.py) resumes it with a `Signal`. If the request times out or its client cancels it, the
state machine drops the generator and cancels the attempts.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import CASCADE
from drlctl.runtime.core.device.backups import Backups
from drlctl.runtime.core.device.cascade import (
    CascadeThresholds,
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
    name_losses,
    read_map,
    read_objects,
    read_prediction,
)
from drlctl.runtime.core.device.precedents import Precedents
from drlctl.runtime.core.device.request import ON_DEVICE, DeviceRequest, Flow, Signal, TakenDecision
from drlctl.runtime.core.device.safety_net import SafetyNet, find_last_delivery_s
from drlctl.runtime.core.device.shedder import TOO_BUSY
from drlctl.runtime.core.events import Send
from drlctl.runtime.core.latency import OVERDUE_S
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import Plan
from drlctl.runtime.core.peers.connection import LARGE_PROBE
from drlctl.runtime.core.request import Attempt, Failed, Response
from drlctl.runtime.inference.predictions import has_declared_types
from drlctl.runtime.messages import Decision, Observation
from drlctl.runtime.transport.codecs import PACKED
from drlctl.runtime.transport.codecs.payload import try_unpack

NO_CAPACITY = Failed("overload", "no machine had capacity for the request before its deadline")
RETRYABLE_STATUSES = ("deadline", "overload", "peer_lost")
"""The failures that more time may avoid."""

# The tuning constants are judgements, and do not come from measurements.
LONG_TRANSFER_S = 0.3
"""The expected transfer time above which a request first probes the bandwidth.

It is three times the longest wait for the probe, so that a faster link can repay that wait.
"""
PROBE_WAIT_S = 0.1
"""The longest wait for that probe. A request also waits at most a tenth of its deadline.

A large probe crosses a link of about 10 Mbit/s in this time. So it is back in time from the fast
links that it is meant to find.
"""


@dataclass(slots=True)
class RequestFlow:
    """Serves the requests of one device."""

    node: NodeMachine
    intake: Intake
    """Knows the privacy limit of each request."""
    dispatcher: Dispatcher
    """Lets requests wait for credits, starts their attempts, and keeps their timers."""
    precedents: Precedents
    """Has the decisions that a calm device repeats."""
    observer: Observer
    """Builds the observation on which the policy decides."""
    decider: Decider
    """Asks the policy, and replaces a missing or invalid decision with the fallback's."""
    failover: Failover
    """Proposes further attempts when one has failed or is at risk."""
    backups: Backups
    """Knows what the device can compute itself."""
    net: SafetyNet
    """Keeps the time for the backups of insured requests."""
    limiter: LossLimiter
    """Enforces the owner's cap on degraded responses."""
    thresholds: CascadeThresholds
    """Judges whether the cheap step of a cascade is confident enough."""
    read: ReadPrediction
    """Turns the outputs of an exit into a prediction."""
    now_s: float = 0.0
    """The time of the current event, set by the state machine."""

    def serve(self, request: DeviceRequest) -> Flow[Response | Failed]:
        """Take a request from its arrival to its response."""
        failure = yield from self._inspect_input(request)
        if failure is not None:
            return failure

        reused = self._try_reuse(request, plan=None)
        if reused is not None:
            return reused

        if not self.dispatcher.admit(request, self.now_s):
            self.node.counters["refused_wait"] += 1
            if _has_hard_deadline(request):
                return TOO_BUSY
            self._demote_to_late_work(request)

        if request.payload.codec == PACKED:  # the tensors of an `InferenceSession`
            yield from self._probe_bandwidth(request)

        self.net.insure(request, self.now_s)
        while True:
            decided = yield from self._decide(request)
            self._note_decision(request, decided)
            cascade = _split_off_cascade(decided)
            attempt = self.failover.fit_to_device(request, decided, self.now_s)
            if isinstance(attempt, Failed):
                return attempt

            result = yield from self._run(request, attempt, cascade)
            if not _may_finish_late(request, result):
                return result

            self._demote_to_late_work(request)
            self.dispatcher.forget(request)
            request.first = None  # it is undecided again

    def _demote_to_late_work(self, request: DeviceRequest) -> None:
        """Let a request go on until its timeout, behind all work that can still be on time.

        A frame whose response is carried to other frames first gets a little more time instead.
        """
        self.net.release(request)
        request.decisions = request.decisions[:1]  # reports have the first and the last
        if self.limiter.extend_deadline(request, self.now_s):
            return

        self.dispatcher.note_miss(self.now_s)
        request.is_late = True
        request.due_at_s = request.expires_at_s

    # ------------------------------------------------------------ before the decision

    def _inspect_input(self, request: DeviceRequest) -> Flow[Failed | None]:
        """Accept a request, and wait for its fingerprint or thumbnail if a hook needs one."""
        needs_inspection = self.node.pipeline.accept(request)
        if needs_inspection:
            yield  # until the input has been inspected

        if request.inspected is not None and request.inspected.error:
            return Failed("bad_input", request.inspected.error)
        return None

    def _try_reuse(self, request: DeviceRequest, plan: Plan | None) -> Response | Failed | None:
        """Return an earlier response from the cache or the frame filter, if they have one.

        They are asked twice: before the decision, when `plan` is None, and again after it.
        """
        decision = None if plan is None else plan.decision
        response = self.node.pipeline.recall(request, decision, self.now_s)
        if response is None:
            return None
        return self._read_outputs(request, plan, response)

    def _probe_bandwidth(self, request: DeviceRequest) -> Flow[None]:
        """Measure the uplink before a large transfer, if it may be faster than its estimate.

        The policy avoids a link that seems slow, so requests alone would never correct the
        estimate.
        """
        uplink = self.node.peers.up
        has_traffic_budget = bool(self.node.limits.goals.traffic_bytes)
        if uplink is None or has_traffic_budget:
            return

        response_bytes = self.node.pipeline.estimator.sizes.estimate_response_bytes(request)
        wanted_bytes_per_s = (request.input_bytes + response_bytes) / LONG_TRANSFER_S
        if uplink.take_large_probe(wanted_bytes_per_s, self.now_s):
            self.node.out.append(uplink.probe(self.now_s, LARGE_PROBE))
            wait_s = min(PROBE_WAIT_S, request.deadline_s / 10)
            self.dispatcher.timers[request] = self.now_s + wait_s
            yield  # until the timer fires

    # ------------------------------------------------------------ the decision

    def _decide(self, request: DeviceRequest) -> Flow[Attempt]:
        """Get a decision from the client, a precedent or the policy, and return its attempt."""
        routes = self.observer.routes
        if request.is_late and request.step_decision is not None:
            # An episode has one step for each request, so its agent is not asked again.
            route = routes.choose_unseen(request, self.now_s)
            return routes.make_attempt(request, request.step_decision, route)

        if request.submit.decision is not None:
            request.decided_by = "client"
            route = routes.choose_unseen(request, self.now_s)
            decision = request.submit.decision
        else:
            if self._hold_for_credit(request):
                yield  # until a machine has a credit, or the deadline or the backup is near
                self.dispatcher.forget(request)

            limit = self.intake.find_max_similarity(request.submit, with_budget=True)
            request.max_similarity = limit
            if (repeated := self.precedents.follow(request, self.now_s)) is not None:
                return repeated

            route, observation = self._observe(request)
            if request.caller.decides:
                decision = yield from self._ask_agent(request, observation)
            else:
                decision = self.decider.decide(request, observation)

        # A decision may also set the aggregation frequency of a training job.
        if decision.tau is not None and self.observer.job is not None:
            self.node.out += self.observer.job.set_tau(decision.tau, self.now_s)
        return routes.make_attempt(request, decision, route)

    def _note_decision(self, request: DeviceRequest, attempt: Attempt) -> None:
        """Keep who has decided what, so that the dashboard can explain a miss."""
        taken = TakenDecision(
            self.now_s,
            attempt.plan.decision,
            attempt,
            request.decided_by,
            request.reason,
            request.is_late,
        )
        request.decisions += (taken,)

    def _hold_for_credit(self, request: DeviceRequest) -> bool:
        """Queue a request that cannot be decided yet, and return whether it has to wait."""
        may_be_cached = request.inspected is not None and request.inspected.fingerprint is not None
        if may_be_cached:
            return False  # a cache hit needs no credit
        return self.dispatcher.hold_undecided(request, self.now_s)

    def _observe(self, request: DeviceRequest) -> tuple[bytes | None, Observation]:
        """Choose a route, and observe it under the current limit on losses."""
        max_loss = self.limiter.find_max_loss(request)
        route, observation = self.observer.observe(request, self.now_s, max_loss)

        request.observation = observation
        self.observer.trends = observation.trends
        return route, observation

    def _ask_agent(self, request: DeviceRequest, observation: Observation) -> Flow[Decision]:
        """Let the client decide, which is the agent of a Gymnasium episode.

        If its reply is late or invalid, the fallback decides.
        """
        asked_at_s = self.now_s
        self.node.out.append(Send(target="down", peer=request.sender, message=observation))
        self.dispatcher.timers[request] = asked_at_s + self.decider.budget_s
        request.caller.questions.add(request.request_id)

        signal = yield  # until the client replies, or the timer fires

        request.caller.questions.remove(request.request_id)
        self.dispatcher.forget(request)
        request.deciding_s = self.now_s - asked_at_s

        reply = signal if isinstance(signal, Decision) else None
        request.step_decision = self.decider.accept(request, reply)
        return request.step_decision

    # ------------------------------------------------------------ attempts

    def _run(
        self, request: DeviceRequest, attempt: Attempt, cascade: Plan | None
    ) -> Flow[Response | Failed]:
        """Carry out a decision: reuse a response, run a cascade, or else run the attempt."""
        request.first = attempt
        self.limiter.reserve(request, attempt.plan)

        reused = self._try_reuse(request, attempt.plan)
        if reused is not None:
            return reused

        if cascade is not None or attempt.plan.decision.pin is not None:
            self.net.release(request)

        # A cascade is lossy itself, and can escalate only to an exact attempt.
        if cascade is not None and not request.wants_exact and not attempt.plan.losses:
            return (yield from self._run_cascade(request, cascade, attempt))
        return (yield from self._run_with_failover(request, attempt))

    def _run_with_failover(self, request: DeviceRequest, first: Attempt) -> Flow[Response | Failed]:
        """Run an attempt, and add others while it fails or is at risk of missing the deadline.

        The best valid response that is on time wins. Without one, the last failure is returned.
        """
        num_earlier = len(request.attempts)
        if isinstance(first.end, Failed):  # its decision names an unknown route
            self.node.pipeline.end(first, first.end, self.now_s)
        else:
            self.dispatcher.submit(request, first, self.now_s)

        failure = NO_CAPACITY
        while True:
            signal = yield  # until an attempt ends, the backup is due, or the timer fires

            is_at_risk = False
            if not isinstance(signal, Attempt):
                is_at_risk = self._wake(request, first, signal)
            elif _is_final(request, signal, result := self._validate(request, signal)):
                return result
            elif isinstance(result, Response):
                self._keep_best(request, signal)
            else:
                failure, is_at_risk = result, True

            options = self._list_failovers(request, first, num_earlier) if is_at_risk else []
            may_respond = self._go_on(request, options, is_at_risk=is_at_risk)
            if (response := self._take_kept(request)) is not None:
                return response
            if not may_respond:
                break

        was_shed = failure is NO_CAPACITY
        self.node.counters["refused_wait"] += 1 if was_shed else 0
        return failure

    def _wake(self, request: DeviceRequest, first: Attempt, signal: Signal) -> bool:
        """Handle the net's signal or the timer, and return whether the request is now at risk."""
        if signal == "backup":
            self.dispatcher.start_backup(request, self.now_s)
            return False
        if self.now_s < request.risk_at_s or request.kept is not None:
            return False
        self._mark_at_risk(request, first)
        return True

    def _go_on(self, request: DeviceRequest, options: list[Attempt], *, is_at_risk: bool) -> bool:
        """Offer further attempts, and return whether the request may still get a response."""
        self.dispatcher.offer(request, options, self.now_s)
        has_attempt = self._has_pending_attempt(request)
        if is_at_risk or not has_attempt:
            self.net.want_backup(request, self.now_s)
        return has_attempt or request.claim is not None

    def _keep_best(self, request: DeviceRequest, answered: Attempt) -> None:
        """Put a response aside, unless the request has a better one."""
        request.kept = self.net.choose_response(request, answered)
        request.risk_at_s = find_last_delivery_s(request)

    def _take_kept(self, request: DeviceRequest) -> Response | Failed | None:
        """Return a request's best response, unless it has none or waits for a better one."""
        kept = request.kept
        if kept is None:
            return None
        if self.net.awaits_better(request, kept, self.now_s):
            request.computed = request.response = request.prediction = None
            request.losses = ""
            return None

        request.kept = None
        assert isinstance(kept.end, Response)
        if request.computed is kept:  # it has just been read
            return kept.end
        request.computed = kept
        return self._read_outputs(request, kept.plan, kept.end)

    def _mark_at_risk(self, request: DeviceRequest, first: Attempt) -> None:
        """Ping the server of a request that is at risk, and set when to look at it again."""
        if first.state in ON_DEVICE:
            # No backup can start while the device computes its own stages, so check again soon.
            request.risk_at_s = self.now_s + OVERDUE_S
        else:
            request.risk_at_s = math.inf
        self.failover.suspect(request, self.now_s)

    def _list_failovers(
        self, request: DeviceRequest, first: Attempt, num_earlier: int
    ) -> list[Attempt]:
        """List further attempts. The `num_earlier` that came before `first` are ignored."""
        others = [attempt for attempt in request.attempts[num_earlier:] if attempt is not first]
        return self.failover.list_options(request, [first, *others], self.now_s)

    def _has_pending_attempt(self, request: DeviceRequest) -> bool:
        """Return whether an attempt waits for a credit, is running, or has an unread result."""
        if request.options:
            return True
        unread = self.node.pipeline.ended
        return any(attempt.state != "ended" or attempt in unread for attempt in request.attempts)

    # ------------------------------------------------------------ cascades

    def _run_cascade(
        self, request: DeviceRequest, cascade: Plan, escalation: Attempt
    ) -> Flow[Response | Failed]:
        """Try a cheap step on the device, and escalate to the full model if that is not enough."""
        response = yield from self._run_first_step(request, cascade)
        if response is not None:
            return response

        escalate(request)
        request.first = escalation
        result = yield from self._run_with_failover(request, escalation)

        # The exact prediction shows whether the first step was correct. It calibrates the cascade.
        if request.prediction is not None and not request.losses:
            self.thresholds.add_check(request, request.prediction.prediction)
        return result

    def _run_first_step(self, request: DeviceRequest, cascade: Plan) -> Flow[Response | None]:
        """Run the cheap step of a cascade. Return its response, or None to escalate."""
        step = cascade.decision.first
        assert step is not None
        hosted = request.hosted
        plan = hosted.plan(hosted.manifest.decide_on_device(*step))
        if not self.backups.can_compute(request, plan.decision.variant):
            return None

        self.limiter.reserve(request, cascade)
        request.first = Attempt(request, plan, is_first_step=True)
        result = yield from self._run_with_failover(request, request.first)
        self.dispatcher.forget(request)
        if isinstance(result, Failed):
            return None

        is_confident = self.thresholds.judge(request, step, self.now_s)
        if is_confident:
            request.cascade = cascade.decision
            request.losses += f", {CASCADE}"
            return result

        if self._prefers_risky_to_late(request, plan):
            self.limiter.reserve(request, plan)
            if self.now_s >= find_delivery_at_s(request):
                return result  # no time is left for the full model
            keep_first_response(request, self.node.pipeline)  # in case the full model is late
        return None

    def _prefers_risky_to_late(self, request: DeviceRequest, plan: Plan) -> bool:
        """Return whether an unconfident response of this plan is better than a missed deadline."""
        is_allowed = request.hosted.classify(plan.decision) <= self.limiter.find_max_loss(request)
        return is_allowed and request.submit.decision is None and not request.is_late

    # ------------------------------------------------------------ outputs

    def _validate(self, request: DeviceRequest, attempt: Attempt) -> Response | Failed:
        """Return the result of an attempt. Invalid outputs count as a failure of its machine."""
        assert attempt.end is not None, "cancelled attempts signal nothing"
        if isinstance(attempt.end, Failed):
            return attempt.end

        result = self._read_outputs(request, attempt.plan, attempt.end)
        attempt.end = result
        self.failover.judge(request, attempt, self.now_s)
        if isinstance(result, Response):
            request.computed = attempt
        return result

    def _read_outputs(
        self, request: DeviceRequest, plan: Plan | None, response: Response
    ) -> Response | Failed:
        """Store a response and its prediction in the request, or explain why it is invalid."""
        if request.omitted:
            read: ReadPrediction = partial(read_prediction, omitted=request.omitted)
        elif request.wants_objects:
            read = read_objects
        elif request.wants_map:
            read = read_map
        else:
            read = self.read

        manifest = request.hosted.manifest
        variant = manifest.full_variant if plan is None else plan.decision.variant
        request.prediction = read(manifest, variant, response.exit, response.outputs)
        if request.prediction is None:
            return _explain_invalid_outputs(request, variant, response)

        request.response = response
        request.losses = name_losses(manifest, plan, response)
        return response


def _has_hard_deadline(request: DeviceRequest) -> bool:
    """Return whether the request times out at its deadline, as late work does too."""
    return request.due_at_s == request.expires_at_s


def _may_finish_late(request: DeviceRequest, result: Response | Failed) -> bool:
    """Return whether the request has only missed its SLO, and may succeed before its timeout."""
    if isinstance(result, Response) or _has_hard_deadline(request):
        return False
    return result.status in RETRYABLE_STATUSES


def _split_off_cascade(attempt: Attempt) -> Plan | None:
    """Return the attempt's plan if that is a cascade, or else None.

    The attempt keeps the plan without its cheap first step, and so becomes the escalation.
    """
    plan = attempt.plan
    if plan.decision.first is None:
        return None
    attempt.plan = attempt.request.hosted.plan(replace(plan.decision, first=None))
    return plan


def _is_final(request: DeviceRequest, attempt: Attempt, result: Response | Failed) -> bool:
    """Return whether no other attempt can do better than this one, which has ended."""
    if isinstance(result, Failed):
        return _is_rejected_input(result)
    return request.kept is None and not attempt.plan.losses


def _is_rejected_input(failure: Failed) -> bool:
    """Return whether a bad input gave no outputs at all.

    It may have crashed a worker, so no other machine should compute it. Outputs that are not
    finite, in contrast, may be the fault of their machine.
    """
    return failure.status == "bad_input" and not failure.outputs.frames


def _explain_invalid_outputs(request: DeviceRequest, variant: str, response: Response) -> Failed:
    """Blame the input if it may have made the outputs NaN or infinite, or else the machine."""
    manifest = request.hosted.manifest
    # Floats for a user's model are not checked on arrival, because NaN may mean a missing value.
    has_floats = any(spec.dtype.startswith("float") for spec in request.payload.specs)
    if manifest.own_inputs and has_floats:
        outputs = try_unpack(response.outputs)
        if has_declared_types(manifest, variant, response.exit, outputs, request.omitted):
            message = "the model's output for this input is not finite"
            return Failed("bad_input", message, response.outputs)

    return Failed("internal", "the exit's output has the wrong type or shape, or is not finite")
