"""A device's ended requests, collected into reports for its controller and its fallback."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from drlctl.runtime.messages import Ended, Observation, Outcome
from drlctl.runtime.messages.feedback import MAX_AMOUNT, MAX_ENDED

REPORT_PERIOD_S = 0.25


class Feedback:
    """Ended requests that wait for the next report."""

    def __init__(self) -> None:
        self._ended: list[tuple[Ended, Observation | None]] = []
        self.due_at_s = 0.0

    def add(self, request_id: int, outcome: Outcome, observation: Observation | None) -> None:
        """`request_id`: the local id. `observation`: None unless a policy decided the request, and only once."""
        self._ended.append((ended_of(request_id, outcome, is_decided_once=observation is not None), observation))
        if len(self._ended) >= MAX_ENDED:
            self.due_at_s = 0.0

    def take(self, at_s: float) -> tuple[tuple[Ended, ...], dict[int, Observation]]:
        """The requests of the next report, and their observations by request id."""
        taken = self._ended[:MAX_ENDED]
        self._ended = self._ended[MAX_ENDED:]
        self.due_at_s = at_s + REPORT_PERIOD_S
        return tuple(ended for ended, _ in taken), {ended.request_id: seen for ended, seen in taken if seen is not None}

    def is_due(self, at_s: float) -> bool:
        """Whether the period has passed, or a report is full."""
        return at_s >= self.due_at_s or len(self._ended) >= MAX_ENDED


def ended_of(request_id: int, outcome: Outcome, *, is_decided_once: bool = True) -> Ended:
    """The short form of an outcome."""
    parts = outcome.breakdown
    latency_s, deadline_s, energy_joules = _amounts((outcome.latency_s, outcome.deadline_s, outcome.energy_joules))
    is_special = outcome.reused != "no" or max(outcome.batch) > 1 or outcome.handed_over or any(parts.load_s)
    return Ended(
        request_id=request_id,
        status=outcome.status,
        decision=outcome.decision,
        decided_by=outcome.decided_by,
        exit=outcome.exit,
        latency_s=latency_s,
        deadline_s=deadline_s,
        queue_s=_amounts(map(sum, zip(parts.queue_s, parts.load_s, strict=True))),
        busy_s=_amounts(map(sum, zip(parts.compute_s, parts.codec_s, strict=True))),
        transfer_s=_amounts(parts.transfer_s),
        energy_joules=energy_joules,
        link_bytes=(outcome.link_bytes[0], max(0, outcome.link_bytes[1])),
        is_comparable=is_decided_once and not is_special,
    )


def _amounts(values: Iterable[float]) -> Any:
    """The values as a tuple, within the range that a controller accepts. Some of them come from clients and other nodes."""
    return tuple([min(max(0.0, value), MAX_AMOUNT) for value in values])
