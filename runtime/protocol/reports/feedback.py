"""A device's ended requests, collected into reports for its controller and its fallback.

The device's decider (runtime/node/device/decider.py) builds the reports with these parts:

    summarise_outcome    shortens a request's Outcome to an `Ended`
    Feedback             collects those until a report is due, each with its origin: the observation and the reason behind its decision
    Outbox               holds the reports while the controller does not answer, and sends them later

The fallback, a rule on the device, compares the reported times with its predictions.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from drlctl.runtime.messages import IDLE_PERIOD_S, MAX_NAME_CHARS, DecisionOrigin, DeviceReport, Ended, Outcome
from drlctl.runtime.messages.feedback import MAX_AMOUNT, MAX_ENDED
from drlctl.runtime.protocol.peers.heartbeat import find_next_multiple

REPORT_PERIOD_S, ROLLOUT_PERIOD_S = 1.0, 0.25
"""Time between two reports: usually, and during a rollout if requests have ended. Each report costs a device as much as a decision."""
PINGS_PER_REPORT = 3
"""Pings per report on a device whose connection rests."""
MAX_ORIGINS_BYTES = 32 * 1024
"""Half of the largest header of a message. A usual origin has 800 bytes."""
MAX_HELD, MAX_AT_ONCE = 256, 4
"""Reports that a device holds while its controller is away, and how many of those it then sends at once."""
ANSWER_S = 0.9
"""The controller is away if it has not answered a report for this time."""


class _Waiting(NamedTuple):
    ended: Ended
    origin: DecisionOrigin | None
    observed_at_s: float


class Feedback:
    """Ended requests that wait for the next report."""

    def __init__(self) -> None:
        self._waiting: list[_Waiting] = []
        self.due_at_s = 0.0
        """When the next report is due; 0 means at once."""

    def add(self, ended: Ended, origin: DecisionOrigin | None, observed_at_s: float) -> None:
        """A request has ended. `origin`: the observation and the reason behind its decision; None if it had no observation."""
        self._waiting.append(_Waiting(ended, origin, observed_at_s))
        if len(self._waiting) >= MAX_ENDED:
            self.due_at_s = 0.0

    def take(self, at_s: float, period_s: float) -> tuple[tuple[Ended, ...], tuple[DecisionOrigin, ...]]:
        """Remove and return the requests of the next report, and their origins. `period_s`: the time until the report after it."""
        ended: list[Ended] = []
        origins: list[DecisionOrigin] = []
        num_bytes = 0
        for one in self._waiting[:MAX_ENDED]:
            num_bytes += len(msgspec.msgpack.encode(one.origin))
            if ended and num_bytes > MAX_ORIGINS_BYTES:
                break
            ended.append(one.ended)
            if one.origin is not None:
                origins.append(replace(one.origin, age_s=min(at_s - one.observed_at_s, MAX_AMOUNT)))
        del self._waiting[: len(ended)]
        self.due_at_s = find_next_multiple(IDLE_PERIOD_S, at_s) if period_s >= IDLE_PERIOD_S else at_s + period_s
        return tuple(ended), tuple(origins)

    def is_due(self, at_s: float) -> bool:
        """Whether the period has passed, or a report is full."""
        return at_s >= self.due_at_s or len(self._waiting) >= MAX_ENDED


class Outbox:
    """Keeps the reports of ended requests while the controller is away, so that its counts and records include the outage."""

    def __init__(self) -> None:
        self.held: deque[tuple[float, DeviceReport]] = deque(maxlen=MAX_HELD)
        self._asked_at_s = math.inf
        """When the first unanswered report was sent. inf: all are answered. -inf: the connection has ended, so the controller is away."""

    def on_answer(self) -> None:
        """The controller has answered."""
        self._asked_at_s = math.inf

    def on_closed(self) -> None:
        """The connection has ended."""
        self._asked_at_s = -math.inf

    def pass_on(self, report: DeviceReport, at_s: float) -> list[DeviceReport]:
        """The reports to send now. Each has the device's state from the new `report`, and no request is sent twice.

        While the controller is away, the result is one report without requests. Its answer shows that the controller is back.
        """
        self._asked_at_s = min(self._asked_at_s, at_s)
        if report.ended:
            self.held.append((at_s, report))
        reports: list[DeviceReport] = []
        while self.held and len(reports) < MAX_AT_ONCE and at_s - self._asked_at_s < ANSWER_S:
            made_at_s, held = self.held.popleft()
            origins = tuple(replace(one, age_s=min(one.age_s + (at_s - made_at_s), MAX_AMOUNT)) for one in held.origins)
            reports.append(replace(report, ended=held.ended, origins=origins, num_omitted=held.num_omitted))
        return reports or [replace(report, ended=(), origins=())]


def summarise_outcome(request_id: int, outcome: Outcome, *, is_decided_once: bool = True) -> Ended:
    """The short form of an outcome."""
    parts = outcome.breakdown
    latency_s, deadline_s, energy_joules = _clamp_amounts((outcome.latency_s, outcome.deadline_s, outcome.energy_joules))
    is_special = outcome.reused != "no" or max(outcome.batch) > 1
    return Ended(
        request_id=request_id,
        status=outcome.status,
        decision=outcome.decision,
        decided_by=outcome.decided_by,
        exit=outcome.exit,
        latency_s=latency_s,
        deadline_s=deadline_s,
        queue_s=_clamp_amounts(parts.queue_s),
        busy_s=_clamp_amounts(map(sum, zip(parts.compute_s, parts.codec_s, strict=True))),
        transfer_s=_clamp_amounts(parts.transfer_s),
        energy_joules=energy_joules,
        link_bytes=(outcome.link_bytes[0], max(0, outcome.link_bytes[1])),
        is_comparable=is_decided_once and not is_special,
        correct=outcome.correct,
        route=outcome.route[:MAX_NAME_CHARS],
    )


def _clamp_amounts(values: Iterable[float]) -> Any:
    """The values as a tuple, within the range that a controller accepts. Some of them come from clients and other nodes."""
    return tuple([min(max(0.0, value), MAX_AMOUNT) for value in values])
