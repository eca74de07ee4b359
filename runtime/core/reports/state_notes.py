"""Notes for a node's log: errors, overload, failed requests, and whether the fallback decides.

NodeMachine calls `check` periodically. The log thus gets a line for a change in the counters, and
not one for each request.
"""

from __future__ import annotations

import traceback
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

from drlctl.runtime.core.events import Note, Received

# The tuning constants are judgements, and do not come from measurements.
FAILURES_S = 10.0
"""The shortest time between two lines about failed requests.

An outage thus adds six lines a minute, which still show when the requests failed.
"""
CALM_S = 5.0
"""The time without a refusal after which an overload is over.

It spans several checks, so that an overload that comes in bursts is logged as one.
"""
FALLBACK_REASONS = ("drift", "no_decision", "bad_decisions", "decision_timeouts")
"""Counters that say why the fallback decided."""


class StateNotes:
    """Compares the counters of a node with those of the last call."""

    def __init__(self) -> None:
        self._before = Counter[str]()
        """The counters at the last call."""
        self._before_failures = Counter[str]()
        """The counters at the last look at the failures."""
        self._failures_at_s = 0.0
        self._falls_back = False
        self._refused_at_s: float | None = None
        """When a request was last refused because of overload; None without an overload."""

    def check(self, counters: Mapping[str, int], at_s: float) -> list[Note]:
        """The notes about the changes in the counters since the last call."""
        now = Counter(counters)
        new = now - self._before
        notes = [
            *self._check_overload(new["failed_overload"], at_s),
            *self._check_failures(now, at_s),
            *self._check_fallback(new),
        ]
        if new["decided_again"]:
            details = {"requests": new["decided_again"]}
            notes.append(Note(text="requests were tried elsewhere", details=details))
        if new["over_max_similarity"] and not self._before["over_max_similarity"]:
            text = "decisions that exceed max_similarity are not carried out"
            notes.append(Note(text=text, level="warning"))

        self._before = now
        return notes

    def _check_overload(self, num_refused: int, at_s: float) -> list[Note]:
        was_overloaded = self._refused_at_s is not None
        if num_refused:
            self._refused_at_s = at_s
            if was_overloaded:
                return []
            details = {"refused": num_refused}
            return [Note(text="overload: requests are refused", details=details, level="warning")]
        if self._refused_at_s is not None and at_s - self._refused_at_s > CALM_S:
            self._refused_at_s = None
            return [Note(text="the overload is over")]
        return []

    def _check_failures(self, now: Counter[str], at_s: float) -> list[Note]:
        if at_s - self._failures_at_s < FAILURES_S:
            return []
        failures = {
            name: count
            for name, count in (now - self._before_failures).items()
            if name.startswith(("failed_", "refused_")) and name != "failed_late"
        }
        self._before_failures = now

        # A refused request may still have got its response.
        if not any(name.startswith("failed_") for name in failures):
            return []

        self._failures_at_s = at_s
        return [Note(text="requests failed", details=failures, level="warning")]

    def _check_fallback(self, new: Counter[str]) -> list[Note]:
        if not self._falls_back and 2 * new["fallbacks"] > new["requests"]:
            self._falls_back = True
            reasons = {name: new[name] for name in FALLBACK_REASONS if new[name]}
            details: Mapping[str, str | float] = reasons or {"reason": "there is no policy"}
            return [Note(text="the fallback decides", details=details, level="warning")]
        if self._falls_back and new["requests"] and not new["fallbacks"]:
            self._falls_back = False
            return [Note(text="the fallback no longer decides")]
        return []


def make_fault_note(event: object, exc: Exception) -> Note:
    """The note about a programming error that an event, a message or a hook revealed."""
    where = traceback.extract_tb(exc.__traceback__)[-1]
    named = type(event.message if isinstance(event, Received) else event).__name__
    details = {
        "event": named,
        "error": f"{type(exc).__name__}: {exc}",
        "at": f"{Path(where.filename).name}:{where.lineno}",
    }
    return Note(text="an event caused an error and is dropped", details=details, level="error")
