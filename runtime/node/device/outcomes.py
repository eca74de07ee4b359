"""The outcomes of a device's requests: the answer, the parts of the latency, the energy, and their totals.

The times of a request and of its `Task` are 0 for steps that it has not reached. So `if task.handed_at_s` asks whether it was sent up.
A `Span` has the durations on a server. Its dwell is the time from the arrival of the work until the answer left.
`request.spent_joules` sums the energy of the radio and of given-up computations. `measure_joules` adds computing and inspection.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.energy.model import ComputePower
from drlctl.runtime.energy.radio import Radio, Transmission
from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.inference.answers import find_best_class, has_declared_types, is_answer
from drlctl.runtime.inference.boxes import are_objects
from drlctl.runtime.messages import (
    LATENCY_BOUNDS_S,
    TIERS,
    Breakdown,
    DecidedBy,
    DecisionCount,
    LatencyCounts,
    Outcome,
    Span,
    Status,
    Submit,
    extract_request_id,
)
from drlctl.runtime.node.device.request import DeviceRequest
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.events import Send
from drlctl.runtime.protocol.reuse.streams import ExitAnswer
from drlctl.runtime.protocol.task import Task
from drlctl.runtime.transport.codecs.payload import Payload, unpack

NO_SPAN = Span()
ReadAnswer = Callable[[Manifest, str, int, Payload], ExitAnswer | None]
_Kind = tuple[str, str, int, tuple[bool, bool, bool], DecidedBy, Status]
"""Model, variant, exit, the tiers that compute, who decided, and how the request ended."""
MAX_KINDS = 300
"""Largest number of kinds of requests that are counted separately. Clients may choose decisions, so without a limit they could fill memory,
messages and the monitoring system. Further kinds count as requests of the variant `other`, without a place."""


def read_answer(manifest: Manifest, variant: str, exit: int, logits: Payload) -> ExitAnswer | None:
    """Read the prediction and the confidence from an exit's output; None if the model cannot have computed this output."""
    try:
        tensors = unpack(logits).tensors
    except MalformedMessage:
        return None
    if not is_answer(manifest, variant, exit, tensors):
        return None
    prediction, confidence = find_best_class(manifest, tensors) or (None, None)
    return ExitAnswer(prediction=prediction, confidence=confidence, exit=exit)


def read_objects(manifest: Manifest, variant: str, exit: int, objects: Payload) -> ExitAnswer | None:
    """Read the answer to a request that wants a detector's objects; None if the exit or the objects are invalid."""
    try:
        is_valid = 0 <= exit < len(manifest.exit_ends) and are_objects(unpack(objects).tensors)
    except MalformedMessage:
        return None
    if is_valid:
        return ExitAnswer(prediction=None, confidence=None, exit=exit)
    return None


def is_well_formed(manifest: Manifest, variant: str, exit: int, logits: Payload) -> bool:
    """Whether an exit's output has the right types and shapes. If `read_answer` refuses such an output, it is not finite."""
    try:
        return has_declared_types(manifest, variant, exit, unpack(logits).tensors)
    except MalformedMessage:
        return False


class Outcomes:
    """Accounts for the energy of requests, builds their outcomes, and counts them."""

    def __init__(self, node: NodeMachine, power: ComputePower, radio: Radio) -> None:
        self.totals = EndedRequests()
        self._node = node
        self._power = power
        self._radio = radio
        self._heartbeat_joules = 0.0

    def charge_heartbeat(self, at_s: float) -> float:
        """Account for the radio energy of a heartbeat, which wakes the radio or keeps it awake. Returns its joules."""
        if not self._radio.power.radio_states.has_memory:
            return 0.0
        joules = self._radio.transmit(Transmission(at_s=at_s, num_bytes=0))
        self._heartbeat_joules += joules
        return joules

    def assign_heartbeats(self, request: DeviceRequest) -> None:
        """Charge an accepted request with the energy of the heartbeats since the previous request, whatever its decision."""
        request.spent_joules = request.heartbeat_joules = self._heartbeat_joules
        self._heartbeat_joules = 0.0

    def restart(self) -> None:
        """Reset the radio to idle and forget the energy of heartbeats, for a new episode."""
        self._radio.restart()
        self._heartbeat_joules = 0.0

    def charge_sending(self, request: DeviceRequest, send: Send, at_s: float) -> None:
        """Charge a request with the radio energy for sending its work, and note the server that gets it."""
        above = self._node.peers.find_peer(request.task)
        request.sent_to = above.label if above is not None else ""
        request.spent_joules += self._radio.transmit(Transmission(at_s=at_s, num_bytes=send.num_bytes, duration_s=send.sending_s))

    def charge_lost_work(self, request: DeviceRequest, at_s: float) -> None:
        """Charge a request with the energy that it has used so far, before it is decided again."""
        # The inspection is taken out, because `measure_joules` will add it again.
        request.spent_joules = self.measure_joules(request, at_s) - self._power.compute_above_idle_joules(request.task.inspect_s)

    def charge_backup(self, request: DeviceRequest, overdue: DeviceRequest, at_s: float) -> None:
        """Charge the `overdue` request with the energy of its backup, which has failed or is too late to give the answer."""
        overdue.spent_joules += self._power.compute_above_idle_joules(_measure_busy_s(request.task, at_s))

    def record_refusal(self, submit: Submit, status: Status, message: str, next_version: str) -> Outcome:
        """Count a refused request and build its outcome. A request for an outdated version is no failure, because its client repeats it.

        `next_version`: the model's version for the client's next request; empty if it stays the same.
        """
        self._node.counters["outdated" if next_version and status == "bad_input" else f"failed_{status}"] += 1
        return Outcome(
            request_id=submit.request_id,
            status=status,
            message=message,
            latency_s=submit.waited_s,
            deadline_s=submit.deadline_s,
            breakdown=Breakdown(client_s=submit.waited_s),
            tenant=submit.tenant,
            next_version=next_version,
            next_deadline_s=self._node.limits.deadline_s,
            next_timeout_s=self._node.limits.timeout_s,
        )

    def record_end(
        self, request: DeviceRequest, status: Status, message: str, answer: ExitAnswer | None, next_version: str, at_s: float
    ) -> Outcome:
        """Count an accepted request that has ended, and build its outcome."""
        node = self._node
        task = request.task
        if task.answered_at_s:
            request.spent_joules += self._radio.transmit(Transmission(at_s=at_s, num_bytes=task.returned_bytes, direction="down"))
        edge, cloud = (*task.upstream_spans, NO_SPAN, NO_SPAN)[:2]
        above = node.peers.find_peer(task)
        memory = above.connection.memory_bytes() if above is not None else {}
        latency_s = request.submit.waited_s + at_s - task.arrived_at_s
        node.counters["results" if status == "ok" else f"failed_{status}"] += 1
        self.totals.add(request, status, latency_s)
        return Outcome(
            request_id=extract_request_id(task.request_id),
            status=status,
            message=message,
            decision=task.decision,
            first_decision=request.first_decision,
            decided_by=request.decided_by,
            latency_s=latency_s,
            deadline_s=request.submit.deadline_s,
            breakdown=_break_down_latency(request, edge, cloud, at_s),
            exit=answer.exit if answer is not None else None,
            prediction=answer.prediction if answer is not None else None,
            confidence=answer.confidence if answer is not None else None,
            correct=_is_right(request, answer) if request.submit.label else None,
            energy_joules=self.measure_joules(request, at_s),
            link_bytes=(task.sent_bytes, edge.sent_bytes),
            down_bytes=(task.returned_bytes, edge.returned_bytes),
            leakage=1.0 if task.sent_bytes else 0.0,  # envs/live/system.py replaces it by the profile's measurement
            memory_bytes=(node.memory_bytes, memory.get("edge", 0), memory.get("cloud", 0)),
            reused=task.reused,
            reused_at=task.reused_at,
            tenant=task.tenant,
            batch=(task.batch, edge.batch, cloud.batch),
            route=request.sent_to if task.handed_at_s else "",
            next_version=next_version,
            next_deadline_s=self._node.limits.deadline_s,
            next_timeout_s=self._node.limits.timeout_s,
        )

    def measure_joules(self, request: DeviceRequest, at_s: float) -> float:
        """Energy for the request until `at_s`. A computation that continues after the deadline counts until the deadline."""
        task = request.task
        return self._power.compute_above_idle_joules(_measure_busy_s(task, at_s) + task.inspect_s) + request.spent_joules


def _measure_busy_s(task: Task, at_s: float) -> float:
    """Time of the task's computation on the device. The rows of a batch share its duration."""
    until_s = task.computed_at_s or min(at_s, task.expires_at_s)
    if task.started_at_s:
        return (until_s - task.started_at_s) / task.rows
    return 0.0


def _is_right(request: DeviceRequest, answer: ExitAnswer | None) -> bool | None:
    """Whether the answer is the class of the request's label; None for an answer that is no class."""
    if answer is None or answer.prediction is None:
        return None
    classes = request.task.hosted.manifest.classes
    return request.submit.label == (classes[answer.prediction] if answer.prediction < len(classes) else str(answer.prediction))


def _break_down_latency(request: DeviceRequest, edge: Span, cloud: Span, at_s: float) -> Breakdown:
    """Divide the latency of a request into parts that do not overlap.

    Other hosts report only durations. The time on a link is the wait for the answer minus the dwell of the node that answered.
    For a failed request, parts that it did not reach are 0.
    """
    task = request.task
    parts_s = _measure_device_parts(request, at_s)
    return Breakdown(
        client_s=request.submit.waited_s,
        preprocess_s=parts_s["preprocess"],
        decision_s=parts_s["decision"],
        queue_s=(parts_s["queue"], edge.queue_s, cloud.queue_s),
        compute_s=(max(0.0, parts_s["compute"] - task.codec_s), edge.compute_s, cloud.compute_s),
        codec_s=(task.codec_s, edge.codec_s, cloud.codec_s),
        serialise_s=(parts_s["serialise"], _compute_rest_s(edge), _compute_rest_s(cloud)),
        transfer_s=(parts_s["upstream"] - edge.dwell_s, edge.upstream_s - cloud.dwell_s),
        postprocess_s=parts_s["postprocess"],
        reuse_s=(task.reuse_s, edge.reuse_s, cloud.reuse_s),
    )


def _compute_rest_s(span: Span) -> float:
    """The time that a node spent on handling messages: its dwell time minus all other known parts."""
    known_s = span.queue_s + span.compute_s + span.codec_s + span.upstream_s + span.reuse_s
    return span.dwell_s - known_s


def _measure_device_parts(request: DeviceRequest, at_s: float) -> dict[str, float]:
    """Durations of the device's own parts of a request's latency, by name. Each part ends where the next one begins."""
    task = request.task
    # (part, the time at which it ended). `decided_at_s` is the time of the event, so the policy's computing time is added.
    instants = [("reuse", task.inspected_at_s)] if task.inspected_at_s else []
    instants += [
        ("preprocess", request.asked_at_s),
        ("decision", request.decided_at_s and min(request.decided_at_s + request.deciding_s, at_s)),
    ]
    if task.started_at_s:
        instants += [("queue", task.started_at_s), ("compute", task.computed_at_s)]
    elif task.state not in ("above", "overdue"):
        instants.append(("queue", 0.0))  # it ended while it waited
    if task.handed_at_s:
        instants += [("serialise", task.handed_at_s), ("upstream", task.answered_at_s)]
    instants.append(("postprocess", at_s))
    parts_s = dict.fromkeys(("reuse", "preprocess", "decision", "queue", "compute", "serialise", "upstream", "postprocess"), 0.0)
    previous_s = task.arrived_at_s
    for name, instant_s in instants:
        end_s = max(previous_s, instant_s) if instant_s else at_s  # without an instant, the request ended within this part
        parts_s[name] = end_s - previous_s
        previous_s = end_s
    return parts_s


class EndedRequests:
    """Totals of the ended requests: by decision, and by latency."""

    def __init__(self) -> None:
        self._kinds: Counter[_Kind] = Counter()
        self._latencies = [0] * (len(LATENCY_BOUNDS_S) + 1)
        self._total_s = 0.0

    def add(self, request: DeviceRequest, status: Status, latency_s: float) -> None:
        """Count a request that has ended."""
        if (decision := request.task.decision) is not None:
            kind = (decision.model, decision.variant, decision.exit, request.computes_on, request.decided_by, status)
            if len(self._kinds) >= MAX_KINDS and kind not in self._kinds:
                kind = (decision.model, "other", 0, (False, False, False), request.decided_by, status)
            self._kinds[kind] += 1
        if status == "ok":
            self._latencies[bisect_left(LATENCY_BOUNDS_S, latency_s)] += 1
            self._total_s += latency_s

    def decisions(self) -> tuple[DecisionCount, ...]:
        """Numbers of ended requests by model, variant, exit, computing tiers, decider and status."""
        return tuple(
            DecisionCount(
                model=model,
                variant=variant,
                exit=exit,
                place="+".join(tier for tier, computes in zip(TIERS, computes_on, strict=True) if computes),
                decided_by=decided_by,
                status=status,
                num_requests=number,
            )
            for (model, variant, exit, computes_on, decided_by, status), number in self._kinds.items()
        )

    def count_latencies(self) -> LatencyCounts:
        """The histogram and the sum of the latencies of successful requests."""
        return LatencyCounts(numbers=tuple(self._latencies), total_s=self._total_s)
