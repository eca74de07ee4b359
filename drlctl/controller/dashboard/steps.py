"""The course of one request in sentences: its waits, its decisions and its attempts."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Literal

import msgspec

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.controller.decision_text import describe_decider, describe_reported
from drlctl.controller.history import Request
from drlctl.runtime.config.units import format_seconds
from drlctl.runtime.messages import ANSWERED, Decision, Ended, Status
from drlctl.runtime.messages.feedback import NOTABLE_SHARE, AttemptReport, Course, DecisionReport

QUEUED = "Waited in the device's queue"
QUEUED_LATE = f"{QUEUED}, where requests that can still be on time go first"
OUTSIDE = "Spent between client and device, as in sending a large input or response"
"""The device learns this time from its client, and cannot tell when it was."""
FAILURES: dict[Status, str] = {
    "deadline": "it ran out of time",
    "overload": "a machine was overloaded",
    "peer_lost": "the server was lost",
    "bad_input": "the model could not handle the input",
    "internal": "a machine had an error, which is in its log",
}
"""What a status means, if the device has not said more."""

StepKind = Literal["wait", "decision", "answered", "failed", "cancelled"]


class Step(msgspec.Struct, frozen=True):
    """A part of a request's course. Times are since its client sent it."""

    kind: StepKind
    began_s: float
    ended_s: float
    text: str


def find_course(request: Request) -> Course:
    """The course that the device has reported, or else the one that the outcome implies.

    A device leaves out a course with one decision and one attempt. Version 0.4 reports none, so
    its requests show only their last attempt.
    """
    ended = request.ended
    if ended.course is not None:
        return ended.course
    if ended.decision is None:
        return Course()

    origin = request.origin
    decided_s = 0.0 if origin is None else min(origin.observation.waited_s, ended.latency_s)
    decision = DecisionReport(
        at_s=decided_s,
        decision=ended.decision,
        decided_by=ended.decided_by,
        reason="no_policy" if origin is None else origin.reason,
    )
    is_answered = ended.status in ANSWERED
    attempt = AttemptReport(
        began_s=decided_s,
        ended_s=ended.latency_s,
        decision=ended.decision,
        route=ended.route,
        status="ok" if is_answered else None,
        is_delivered=is_answered,
    )
    is_reused = is_answered and not any(ended.busy_s) and not any(ended.transfer_s)
    return Course(decisions=(decision,), attempts=() if is_reused else (attempt,))


def list_steps(request: Request, policies: Mapping[str, ModelPolicy]) -> list[Step]:
    """All that has happened to a request, in the order in which it began."""
    ended = request.ended
    course = find_course(request)
    actions = []
    for report in course.decisions:
        actions.append(_describe_decision(request, report, policies))
        actions += [
            _describe_attempt(request, attempt, policies)
            for attempt in course.attempts
            if attempt.is_late == report.is_late
        ]

    if ended.status not in ANSWERED:
        verb = "Failed" if ended.decided_by != "nobody" else "Rejected before any decision"
        text = f"{verb}: {course.cause or FAILURES[ended.status]}"
        actions.append(Step("failed", ended.latency_s, ended.latency_s, text))
    elif not course.attempts:
        text = "Answered with an earlier response, from the cache or the frame filter"
        actions.append(Step("answered", ended.latency_s, ended.latency_s, text))
    return list(_add_waits(actions, course.client_s, ended))


def _add_waits(actions: list[Step], client_s: float, ended: Ended) -> Iterator[Step]:
    """The steps, and a wait wherever nothing was under way for long."""
    latency_s = ended.latency_s
    least_s = NOTABLE_SHARE * ended.deadline_s
    if client_s > least_s:
        yield Step("wait", 0.0, client_s, "Waited in the client, or on its way to the device")

    busy_until_s = client_s
    for step in actions:
        if step.began_s - busy_until_s > least_s:
            text = QUEUED_LATE if step.began_s > ended.deadline_s else QUEUED
            yield Step("wait", busy_until_s, step.began_s, text)
        yield step
        busy_until_s = max(busy_until_s, step.ended_s)

    if latency_s - busy_until_s > least_s:
        yield Step("wait", busy_until_s, latency_s, OUTSIDE)


def _describe_decision(
    request: Request, report: DecisionReport, policies: Mapping[str, ModelPolicy]
) -> Step:
    decider = describe_decider(
        report.decided_by, report.reason, request.find_policy_name(report.decision.model)
    )
    is_lent = request.has_seen_neighbour and not report.is_late
    text = f"{decider} chose {_name_action(report.decision, policies, is_on_neighbour=is_lent)}"
    if report.decision.pin is not None:
        text += ", without drlctl's failover"
    if report.is_late:
        text = f"it could no longer meet its SLO; {text}"
    return Step("decision", report.at_s, report.at_s, text[0].upper() + text[1:])


def _describe_attempt(
    request: Request, attempt: AttemptReport, policies: Mapping[str, ModelPolicy]
) -> Step:
    ended = request.ended
    kind: StepKind
    began_s = attempt.began_s
    if attempt.is_delivered:
        kind, result = "answered", f"answered{_describe_parts(request)}"
        began_s = max(began_s, min(measure_wait_s(ended), attempt.ended_s))  # after the queue
    elif attempt.status is None:
        kind, result = "cancelled", "cancelled without a response"
    elif attempt.status in ANSWERED:
        kind, result = "cancelled", "not confident enough"  # the first step of a cascade
    else:
        kind, result = "failed", f"failed ({attempt.cause or FAILURES[attempt.status]})"

    title = "Failover to" if attempt.is_failover else "Attempt on"
    is_lent = attempt.route in request.neighbours
    action = _name_action(attempt.decision, policies, attempt.route, is_on_neighbour=is_lent)
    return Step(kind, began_s, attempt.ended_s, f"{title} {action}: {result}")


def _name_action(
    decision: Decision,
    policies: Mapping[str, ModelPolicy],
    route: str = "",
    *,
    is_on_neighbour: bool,
) -> str:
    choice = describe_reported(decision, policies, is_on_neighbour=is_on_neighbour)
    via = f" via {route}" if route and route not in choice.place.split("+") else ""
    return f"{choice.place}{via} ({choice.detail})"


def _describe_parts(request: Request) -> str:
    """The large parts of the attempt that has answered, the longest first."""
    ended = request.ended
    server = "neighbour" if request.is_on_neighbour else "edge"
    _, edge_queue_s, cloud_queue_s = ended.queue_s
    device_s, edge_s, cloud_s = ended.busy_s
    uplink_s, wan_s = ended.transfer_s
    parts_s = {
        "computing on the device": device_s,
        "on the uplink": uplink_s,
        f"in the {server}'s queue": edge_queue_s,
        f"computing on the {server}": edge_s,
        "on the wan": wan_s,
        "in the cloud's queue": cloud_queue_s,
        "computing in the cloud": cloud_s,
    }
    texts = [
        f"{format_seconds(parts_s[name])} {name}"
        for name in sorted(parts_s, key=parts_s.__getitem__, reverse=True)
        if parts_s[name] > NOTABLE_SHARE * min(ended.deadline_s, ended.latency_s)
    ]
    return f" after {', '.join(texts)}" if texts else ""


def measure_wait_s(ended: Ended) -> float:
    """The time until the device began to compute or send a request's last attempt."""
    client_s = 0.0 if ended.course is None else ended.course.client_s
    return client_s + ended.queue_s[0]
