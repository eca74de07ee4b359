"""The outcomes of a device's requests: prediction, parts of the latency, energy, and totals.

A `Span` has the durations on a server. Its dwell is the time from the arrival of the work until the
reply left.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable
from itertools import compress
from operator import attrgetter

from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import find_techniques, name_choice
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core import accounts
from drlctl.runtime.core.device.deliveries import needs_confirmation
from drlctl.runtime.core.device.ledger import Ledger
from drlctl.runtime.core.device.request import DeviceRequest, ExitPrediction
from drlctl.runtime.core.events import Send
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import Plan
from drlctl.runtime.core.request import Attempt, Failed, Request, Response
from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.energy.radio import Radio, Transmission
from drlctl.runtime.inference.boxes import are_objects
from drlctl.runtime.inference.class_maps import has_class_map
from drlctl.runtime.inference.predictions import find_best_class, is_prediction
from drlctl.runtime.messages import (
    ANSWERED,
    LATENCY_BOUNDS_S,
    Breakdown,
    DecidedBy,
    Decision,
    DecisionCount,
    LatencyCounts,
    NodeTelemetry,
    Outcome,
    Ping,
    Reason,
    Span,
    Status,
    Submit,
)
from drlctl.runtime.messages.common import OmittedOutputs
from drlctl.runtime.transport import tcp_model
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload, try_unpack
from drlctl.runtime.transport.frames import count_frame_bytes

NO_SPAN = Span()
NO_SERVER = NodeTelemetry(tier="edge")
NO_RESPONSE = Response(NO_PAYLOAD, 0)
ReadPrediction = Callable[[Manifest, str, int, Payload], ExitPrediction | None]
_Kind = tuple[str, str, int, str, DecidedBy, Status]
"""Model, variant, exit, the tiers that compute, who decided, and how the request ended."""

# This value is a judgement, and does not come from a measurement.
MAX_KINDS = 300
"""Largest number of kinds of requests that are counted separately.

Clients may choose decisions, so without a limit they could fill memory, messages and the monitoring
system. Further kinds count as requests of the variant `other`, without a place. The decisions of a
policy usually need far fewer.
"""


def read_prediction(
    manifest: Manifest, variant: str, exit: int, logits: Payload, omitted: OmittedOutputs = ()
) -> ExitPrediction | None:
    """Read the prediction and the confidence from an exit's output.

    The result is None if the model cannot have computed this output.
    """
    tensors = try_unpack(logits)
    if not is_prediction(manifest, variant, exit, tensors, omitted):
        return None

    best_class = find_best_class(manifest, tensors)
    prediction, confidence = (None, None) if best_class is None else best_class
    return ExitPrediction(prediction=prediction, confidence=confidence, exit=exit)


def read_objects(
    manifest: Manifest, variant: str, exit: int, objects: Payload
) -> ExitPrediction | None:
    """Read the response to a request that wants a detector's objects.

    The result is None if the exit or the objects are invalid.
    """
    if 0 <= exit < len(manifest.exit_ends) and are_objects(try_unpack(objects)):
        return ExitPrediction(prediction=None, confidence=None, exit=exit)
    return None


def read_map(manifest: Manifest, variant: str, exit: int, found: Payload) -> ExitPrediction | None:
    """Read the response to a request that wants a class map; None if it is invalid."""
    if has_class_map(manifest, variant, exit, try_unpack(found)):
        return ExitPrediction(prediction=None, confidence=None, exit=exit)
    return None


def name_losses(manifest: Manifest, plan: Plan | None, response: Response) -> str:
    """The lossy techniques that produced a response; empty if it is exact.

    Of the exits, only the one that was taken counts.
    """
    used = {}
    if plan is not None and (plan.losses or response.exit != plan.decision.exit):
        taken = replace(plan.decision, exit=response.exit, early_exit=False)
        used = find_techniques(manifest, taken)
    if response.reused not in ("no", "cache-exact"):
        used[response.reused] = response.reused
    return name_choice(used) if used else ""


class Outcomes:
    """Accounts for the energy and traffic of requests, builds their outcomes, and counts them."""

    def __init__(self, node: NodeMachine, radio: Radio, ledger: Ledger) -> None:
        self.totals = EndedRequests()
        self.heartbeat_joules = 0.0
        """Radio energy of the heartbeats since the last accepted request.

        The next one gets it, whatever its decision.
        """
        self._node = node
        self._radio = radio
        self._ledger = ledger

    def configure(self, compute_power: ComputePower, radio_power: RadioPower) -> None:
        """Use these power models from now on."""
        self._computing_watts = compute_power.compute_above_idle_joules(1.0)
        self._radio.configure(radio_power)

    def restart(self) -> None:
        """Reset the radio to idle and forget the energy of heartbeats, for a new episode."""
        self._radio.restart()
        self.heartbeat_joules = 0.0

    def charge_sending(self, attempt: Attempt, send: Send) -> None:
        """Charge the traffic and the radio energy of an attempt's Work."""
        transmission = Transmission(
            at_s=attempt.sent_at_s, num_bytes=send.num_bytes, duration_s=send.sending_s
        )
        attempt.sending_joules += self._radio.transmit(transmission)
        if self._ledger.has_prices:
            self._ledger.charge_traffic(tcp_model.estimate_traffic(send.num_bytes))

    def charge_other(self, send: Send, at_s: float) -> None:
        """Charge another message to a server. A heartbeat wakes the radio, or keeps it awake."""
        is_ping = isinstance(send.message, Ping)
        if self._ledger.has_prices:
            if send.num_bytes:
                self._ledger.charge_traffic(tcp_model.estimate_traffic(send.num_bytes))
            elif is_ping:
                self._ledger.charge_traffic(accounts.HEARTBEAT_BYTES)

        if is_ping and self._radio.has_memory:
            joules = self._radio.transmit(Transmission(at_s=at_s, num_bytes=0))
            self.heartbeat_joules += joules
            accounts.spend(self._ledger.balance.energy, joules)

    def charge_lent(self, request: Request, end: Response | Failed | None, at_s: float) -> None:
        """Charge the budgets with what a neighbour's request has cost, once it has ended."""
        joules = sum(
            self._computing_watts * (each.computed_at_s - each.started_at_s) / max(1, each.batch)
            for each in request.attempts
            if each.started_at_s
        )
        sent_bytes = count_frame_bytes(end.outputs.frames) if end is not None else 0
        joules += self._radio.transmit(Transmission(at_s=at_s, num_bytes=sent_bytes))
        accounts.spend(self._ledger.balance.energy, joules)
        if not self._node.is_on_site:  # an experiment adds up the energy of all its requests
            self.heartbeat_joules += joules
        if self._ledger.has_prices:
            for num_bytes in (request.input_bytes, sent_bytes):
                self._ledger.charge_traffic(tcp_model.estimate_traffic(num_bytes))

    def measure_joules(self, request: DeviceRequest) -> float:
        """The energy of an ended request's inspection and attempts.

        Call it only once, because it tells the radio about the responses that were received.
        """
        joules = 0.0
        inspected = request.inspected
        if inspected is not None:
            joules += self._computing_watts * (inspected.finished_at_s - inspected.started_at_s)

        for attempt in request.attempts:
            # The requests of a batch share its energy.
            batch_joules = self._computing_watts * (attempt.computed_at_s - attempt.started_at_s)
            joules += attempt.sending_joules + batch_joules / max(1, attempt.batch)
            joules += self._computing_watts * attempt.wasted_s

            # For a radio without power states, receiving is free.
            if attempt.returned_bytes and self._radio.power.states:
                reception = Transmission(
                    at_s=attempt.answered_at_s, num_bytes=attempt.returned_bytes, direction="down"
                )
                joules += self._radio.transmit(reception)
        return joules

    def record_refusal(self, submit: Submit, failed: Failed, next_version: str) -> Outcome:
        """Count a refused request, and build its outcome.

        Args:
            submit: The client's message.
            failed: Why it is refused.
            next_version: The model's version for the client's next request; empty if it stays the
                same.
        """
        if next_version and failed.status == "bad_input":
            # This is no failure, because the client repeats the request with the new version.
            self._node.counters["outdated"] += 1
        else:
            self._node.counters[f"failed_{failed.status}"] += 1

        return Outcome(
            request_id=submit.request_id,
            status=failed.status,
            message=failed.message,
            latency_s=submit.waited_s,
            deadline_s=submit.deadline_s,
            breakdown=Breakdown(client_s=submit.waited_s),
            tenant=submit.tenant,
            next_version=next_version,
            next_deadline_s=self._node.limits.deadline_s,
            next_timeout_s=self._node.limits.timeout_s,
        )

    def record_end(
        self, request: DeviceRequest, end: Response | Failed, next_version: str, at_s: float
    ) -> Outcome:
        """Charge an accepted request that has ended, and build its outcome."""
        submit = request.submit
        latency_s = request.measure_age_s(at_s)
        status = _find_status(submit, end, latency_s)
        response = end if isinstance(end, Response) else NO_RESPONSE
        last = _find_last_attempt(request, has_failed=isinstance(end, Failed))
        replaced_decision = self._record_failover(request, last)

        joules = self.measure_joules(request)
        if self._ledger.has_prices:
            is_computed = request.prediction is not None and response.reused == "no"
            accounts.charge_energy(self._ledger.balance, joules, is_computed=is_computed)

        exit = predicted_class = confidence = None
        if request.prediction is not None:
            exit = request.prediction.exit
            predicted_class = request.prediction.prediction
            confidence = request.prediction.confidence

        edge, cloud = _get_spans(last)
        sent_bytes = sum(map(attrgetter("sent_bytes"), request.attempts))
        returned_bytes = sum(map(attrgetter("returned_bytes"), request.attempts))
        return Outcome(
            request_id=submit.request_id,
            status=status,
            message=end.message if isinstance(end, Failed) else "",
            decision=None if last is None else last.plan.decision,
            first_decision=replaced_decision,
            decided_by=request.decided_by,
            latency_s=latency_s,
            deadline_s=submit.deadline_s,
            breakdown=_break_down_latency(request, last, edge, cloud, at_s),
            exit=exit,
            prediction=predicted_class,
            confidence=confidence,
            correct=_is_correct(request, predicted_class),
            energy_joules=joules + request.heartbeat_joules,
            link_bytes=(sent_bytes, edge.sent_bytes),
            down_bytes=(returned_bytes, edge.returned_bytes),
            # envs/live/system.py replaces it by the profile's measurement.
            leakage=1.0 if sent_bytes else 0.0,
            memory_bytes=self._get_memory_bytes(last),
            losses=request.losses,
            reused=response.reused,
            reused_at=response.reused_at,
            tenant=request.tenant,
            batch=(0 if last is None else last.batch, edge.batch, cloud.batch),
            route="" if last is None else last.sent_to,
            is_on_neighbour=last is not None and last.is_on_neighbour,
            next_version=next_version,
            next_deadline_s=self._node.limits.deadline_s,
            next_timeout_s=self._node.limits.timeout_s,
            awaits_confirmation=needs_confirmation(request, end),
        )

    def count(self, request: DeviceRequest, outcome: Outcome) -> None:
        """Add a request to the totals, once its latency is final."""
        status = outcome.status
        self._node.counters["results" if status == "ok" else f"failed_{status}"] += 1

        last = _find_last_attempt(request, has_failed=status not in ANSWERED)
        plan = None if last is None else last.plan
        self.totals.add(plan, request.decided_by, status, outcome.latency_s, outcome.second_place)

    def _record_failover(self, request: DeviceRequest, last: Attempt | None) -> Decision | None:
        """If another attempt has replaced the decided one, note why and return the old decision."""
        first = request.first
        if first is None or first is last:
            return None

        request.decided_by = "fallback"
        request.reason = _explain_failover(first)
        self._node.counters["overdue" if request.reason == "overdue" else "decided_again"] += 1
        return first.plan.decision

    def _get_memory_bytes(self, last: Attempt | None) -> tuple[int, int, int]:
        """The memory that the device, and the servers on an attempt's route, have last reported."""
        peer = self._node.peers.find(None if last is None else last.route)
        servers = {} if peer is None else peer.connection.servers
        return (
            self._node.memory_bytes,
            servers.get("edge", NO_SERVER).memory_bytes,
            servers.get("cloud", NO_SERVER).memory_bytes,
        )


def _find_status(submit: Submit, end: Response | Failed, latency_s: float) -> Status:
    if isinstance(end, Failed):
        return end.status
    has_missed_slo = submit.grace_s > 0 and latency_s > submit.deadline_s
    return "late" if has_missed_slo else "ok"


def _find_last_attempt(request: DeviceRequest, *, has_failed: bool) -> Attempt | None:
    """The attempt that the outcome describes; None if the request is undecided.

    That is the one that computed the response, or the newest one of a failed request. For a reused
    response, and for late work that has failed, it is the decided one.
    """
    if request.computed is not None:
        return request.computed
    if has_failed and request.attempts and not request.is_late:
        return request.attempts[-1]
    return request.first


def _get_spans(attempt: Attempt | None) -> tuple[Span, Span]:
    """The spans of edge and cloud. A server that has reported none gets an empty one."""
    spans = () if attempt is None else attempt.upstream_spans
    edge = spans[0] if len(spans) > 0 else NO_SPAN
    cloud = spans[1] if len(spans) > 1 else NO_SPAN
    return edge, cloud


def _explain_failover(first: Attempt) -> Reason:
    if not isinstance(first.end, Failed):
        return "overdue"
    return "peer_lost" if first.end.status == "peer_lost" else "refused"


def _is_correct(request: DeviceRequest, predicted_class: int | None) -> bool | None:
    """Whether the predicted class is the request's label; None if either is missing."""
    label = request.submit.label
    if not label or predicted_class is None:
        return None

    names = request.hosted.manifest.classes
    if predicted_class < len(names):
        return label == names[predicted_class]
    return label == str(predicted_class)


def _break_down_latency(
    request: DeviceRequest, last: Attempt | None, edge: Span, cloud: Span, at_s: float
) -> Breakdown:
    """Divide the latency of a request into parts that do not overlap.

    All time before its last attempt began counts as queueing.

    Other hosts report only durations. The time on a link is the wait for the reply minus the dwell
    of the node that replied.
    """
    reuse_s = request.reuse_s
    decided_at_s = min(request.arrived_at_s + reuse_s + request.deciding_s, at_s)

    # The end of each part. The clock stands still during an event, so the policy's time may reach
    # into the parts after it.
    began_at_s = computed_at_s = sent_at_s = answered_at_s = at_s
    codec_s = 0.0
    if last is not None:
        began_at_s = max(decided_at_s, _find_begin_s(last, at_s))
        computed_at_s = max(began_at_s, last.computed_at_s)
        sent_at_s = max(computed_at_s, last.sent_at_s)
        answered_at_s = sent_at_s
        if last.sent_at_s:
            waited_until_s = last.answered_at_s if last.answered_at_s else at_s
            answered_at_s = max(sent_at_s, waited_until_s)
        codec_s = min(last.codec_s, computed_at_s - began_at_s)

    return Breakdown(
        client_s=request.submit.waited_s,
        decision_s=max(0.0, decided_at_s - request.arrived_at_s - reuse_s),
        queue_s=(began_at_s - decided_at_s, edge.queue_s, cloud.queue_s),
        compute_s=(computed_at_s - began_at_s - codec_s, edge.compute_s, cloud.compute_s),
        codec_s=(codec_s, edge.codec_s, cloud.codec_s),
        serialise_s=(sent_at_s - computed_at_s, _compute_other_s(edge), _compute_other_s(cloud)),
        transfer_s=(answered_at_s - sent_at_s - edge.dwell_s, edge.upstream_s - cloud.dwell_s),
        postprocess_s=at_s - answered_at_s,
        reuse_s=(reuse_s, edge.reuse_s, cloud.reuse_s),
    )


def _find_begin_s(attempt: Attempt, at_s: float) -> float:
    """When the device began to compute or send an attempt; `at_s` if it never did."""
    if attempt.started_at_s:
        return attempt.started_at_s
    if attempt.sent_at_s:
        return attempt.sent_at_s
    return at_s


def _compute_other_s(span: Span) -> float:
    """The time that a node spent on handling messages: its dwell minus all known parts."""
    known_s = span.queue_s + span.compute_s + span.codec_s + span.upstream_s + span.reuse_s
    return span.dwell_s - known_s


class EndedRequests:
    """Totals of the ended requests: by decision, and by latency."""

    def __init__(self) -> None:
        self._kinds: Counter[_Kind] = Counter()
        self._latencies = [0] * (len(LATENCY_BOUNDS_S) + 1)
        self._total_s = 0.0

    def add(
        self,
        plan: Plan | None,
        decided_by: DecidedBy,
        status: Status,
        latency_s: float,
        second_place: str = "edge",
    ) -> None:
        """Count a request that has ended. `second_place`: as in its Outcome."""
        if plan is not None:
            decision = plan.decision
            place = "+".join(compress(("device", second_place, "cloud"), plan.has_stages))
            kind = (decision.model, decision.variant, decision.exit, place, decided_by, status)
            if len(self._kinds) >= MAX_KINDS and kind not in self._kinds:
                kind = (decision.model, "other", 0, "", decided_by, status)
            self._kinds[kind] += 1
        if status in ANSWERED:
            self._latencies[bisect_left(LATENCY_BOUNDS_S, latency_s)] += 1
            self._total_s += latency_s

    def decisions(self) -> tuple[DecisionCount, ...]:
        """Count the requests by model, variant, exit, computing tiers, decider and status."""
        counts = []
        for kind, number in self._kinds.items():
            model, variant, exit, place, decided_by, status = kind
            counts.append(
                DecisionCount(
                    model=model,
                    variant=variant,
                    exit=exit,
                    place=place,
                    decided_by=decided_by,
                    status=status,
                    num_requests=number,
                )
            )
        return tuple(counts)

    def count_latencies(self) -> LatencyCounts:
        """The histogram and the sum of the latencies of successful requests."""
        return LatencyCounts(numbers=tuple(self._latencies), total_s=self._total_s)
