"""Notes for a node's log: errors, overload, failed requests, and whether the fallback decides.

NodeMachine calls `check` periodically. The log thus gets a line for a change in the counters, and
not one for each request.
"""

from __future__ import annotations

import traceback
from collections.abc import Mapping
from pathlib import Path

from drlctl.runtime.core.events import Note, Received

FAILURES_S = 10.0
"""Shortest time between two lines about failed requests."""
CALM_S = 5.0
"""Time without a refusal after which an overload is over."""
FALLBACK_REASONS = ("drift", "no_decision", "bad_decisions", "decision_timeouts")
"""Counters that say why the fallback decided."""


class StateNotes:
    """Compares the counters of a node with those of the last call."""

    def __init__(self) -> None:
        self._decisions: dict[str, int] = {}
        self._failures: dict[str, int] = {}
        self._failures_at_s = 0.0
        self._falls_back = False
        self._has_noted_limit = False
        self._num_refused = self._num_again = 0
        self._refused_at_s: float | None = None
        """When a request was last refused because of overload; None without an overload."""

    def check(self, counters: Mapping[str, int], at_s: float) -> list[Note]:
        """The notes about the changes in the counters since the last call."""
        notes = [
            *self._check_overload(counters, at_s),
            *self._check_failures(counters, at_s),
            *self._check_fallback(counters),
        ]
        if (num_again := counters.get("decided_again", 0)) > self._num_again:
            notes.append(
                Note(
                    text="requests were tried elsewhere",
                    details={"requests": num_again - self._num_again},
                )
            )
            self._num_again = num_again
        if counters.get("over_max_similarity") and not self._has_noted_limit:
            notes.append(
                Note(
                    text="decisions that exceed max_similarity are not carried out", level="warning"
                )
            )
            self._has_noted_limit = True
        return notes

    def _check_overload(self, counters: Mapping[str, int], at_s: float) -> list[Note]:
        was_overloaded = self._refused_at_s is not None
        num_refused = counters.get("failed_overload", 0)
        if num_refused > self._num_refused:
            details: dict[str, str | float] = {"refused": num_refused - self._num_refused}
            self._num_refused = num_refused
            self._refused_at_s = at_s
            if was_overloaded:
                return []
            return [Note(text="overload: requests are refused", details=details, level="warning")]
        if self._refused_at_s is not None and at_s - self._refused_at_s > CALM_S:
            self._refused_at_s = None
            return [Note(text="the overload is over")]
        return []

    def _check_failures(self, counters: Mapping[str, int], at_s: float) -> list[Note]:
        if at_s - self._failures_at_s < FAILURES_S:
            return []
        now = {
            name: count
            for name, count in counters.items()
            if name.startswith(("failed_", "refused_")) and name != "failed_late"
        }
        new = _count_growth(now, self._failures)
        self._failures = now

        # A refused request may still have got its response.
        if not any(name.startswith("failed_") for name in new):
            return []

        self._failures_at_s = at_s
        return [Note(text="requests failed", details=new, level="warning")]

    def _check_fallback(self, counters: Mapping[str, int]) -> list[Note]:
        now = {name: counters.get(name, 0) for name in ("requests", "fallbacks", *FALLBACK_REASONS)}
        new = _count_growth(now, self._decisions)
        self._decisions = now
        num_fallbacks = new.pop("fallbacks", 0)
        num_requests = new.pop("requests", 0)
        if not self._falls_back and 2 * num_fallbacks > num_requests:
            self._falls_back = True
            return [
                Note(
                    text="the fallback decides",
                    details=new or {"reason": "there is no policy"},
                    level="warning",
                )
            ]
        if self._falls_back and num_requests and not num_fallbacks:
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


def _count_growth(now: Mapping[str, int], before: Mapping[str, int]) -> dict[str, int]:
    """The counters that have grown, and by how much."""
    return {
        name: count - before.get(name, 0)
        for name, count in now.items()
        if count > before.get(name, 0)
    }
