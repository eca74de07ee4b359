"""The course of a request, as a device reports it: its decisions and attempts, with their times."""

from __future__ import annotations

from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.request import Attempt, Failed
from drlctl.runtime.messages import MAX_NAME_CHARS, Outcome, Status
from drlctl.runtime.messages.feedback import (
    MAX_AMOUNT,
    MAX_ATTEMPTS,
    MAX_CAUSE_CHARS,
    NOTABLE_SHARE,
    AttemptReport,
    Course,
    DecisionReport,
)

CAUSED_BY_SYSTEM: tuple[Status, ...] = ("deadline", "overload", "peer_lost")
"""The failures whose messages are reported. Those of the others may quote the input."""


def trace_course(request: DeviceRequest | None, outcome: Outcome) -> Course | None:
    """The course of an ended request; None if its outcome tells it all.

    `request` is None if the device has refused it on arrival.
    """
    if request is not None and _is_plain(request, outcome):
        return None

    cause = _name_cause(outcome.status, outcome.message)
    if request is None:
        return Course(client_s=_limit_s(outcome.latency_s), cause=cause)

    sent_at_s = request.arrived_at_s - request.submit.waited_s
    decisions = [
        DecisionReport(
            at_s=_limit_s(each.at_s - sent_at_s),
            decision=each.decision,
            decided_by=each.decided_by,
            reason=each.reason,
            is_late=each.is_late,
        )
        for each in request.decisions
    ]

    attempts = [_report_attempt(request, each, sent_at_s) for each in _list_tried(request)]
    return Course(
        client_s=_limit_s(request.submit.waited_s),
        cause=cause,
        decisions=tuple(decisions),
        attempts=tuple(attempts[-MAX_ATTEMPTS:]),
    )


def _is_plain(request: DeviceRequest, outcome: Outcome) -> bool:
    """Whether it was on time, spent that time in drlctl, and had no attempt but the decided one."""
    if outcome.status != "ok" or outcome.breakdown.client_s > NOTABLE_SHARE * outcome.deadline_s:
        return False
    if not request.attempts:
        return True
    return len(request.attempts) == 1 and request.attempts[0] is request.decisions[0].attempt


def _list_tried(request: DeviceRequest) -> list[Attempt]:
    """The attempts that have started, after the decided ones that were refused before that."""
    ended = [each.attempt for each in request.decisions if each.attempt.end is not None]
    return [*(each for each in ended if each not in request.attempts), *request.attempts]


def _report_attempt(request: DeviceRequest, attempt: Attempt, sent_at_s: float) -> AttemptReport:
    status: Status | None = None if attempt.end is None else "ok"
    cause = ""
    if isinstance(attempt.end, Failed):
        status = attempt.end.status
        cause = _name_cause(status, attempt.end.message)

    is_decided = any(each.attempt is attempt for each in request.decisions)
    began_at_s = attempt.queued_at_s if attempt in request.attempts else attempt.ended_at_s
    return AttemptReport(
        began_s=_limit_s(began_at_s - sent_at_s),
        ended_s=_limit_s(attempt.ended_at_s - sent_at_s),
        decision=attempt.plan.decision,
        route=attempt.sent_to[:MAX_NAME_CHARS],
        is_failover=not is_decided and not attempt.is_first_step,
        status=status,
        cause=cause,
        is_delivered=attempt is request.computed,
        is_late=_is_late_work(request, attempt),
    )


def _is_late_work(request: DeviceRequest, attempt: Attempt) -> bool:
    """Whether an attempt belongs to a decision for late work. Times alone may be equal."""
    first, last = request.decisions[0], request.decisions[-1]
    if first is last or attempt is first.attempt:
        return first.is_late
    return attempt is last.attempt or attempt.queued_at_s >= last.at_s


def _name_cause(status: Status, message: str) -> str:
    return message[:MAX_CAUSE_CHARS] if status in CAUSED_BY_SYSTEM else ""


def _limit_s(duration_s: float) -> float:
    """A time within the range that a controller accepts. Clients choose a part of it."""
    return min(max(0.0, duration_s), MAX_AMOUNT)
