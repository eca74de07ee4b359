"""Sheds the requests that need no closer look, before their inputs are read.

Such a request has timed out while it waited for the event loop, or the loop is saturated
(lag_guard.py) and the request cannot become late work. It needs no conversion, estimate or
decision, which leaves the CPU time to the requests that can be on time.
"""

from __future__ import annotations

from collections import Counter

from drlctl.runtime.core.device.lag_guard import LagGuard, is_long_lag
from drlctl.runtime.core.request import Failed
from drlctl.runtime.messages import Submit

TOO_BUSY = Failed("overload", "the device gets more requests than its CPU can handle")
EXPIRED = Failed("deadline", "timed out while queued on the device")


class Shedder:
    """Decides from a request's times alone whether a device sheds it."""

    def __init__(self, lag_guard: LagGuard, counters: Counter[str]) -> None:
        self._lag_guard = lag_guard
        self._counters = counters

    def find_failure(
        self, submit: Submit, lag_s: float, at_s: float, *, has_room: bool
    ) -> Failed | None:
        """Why a request that has waited `lag_s` for the event loop is shed; None if it is not.

        It changes nothing. Without `has_room`, a request with an SLO could only wait in the place
        of another late one.
        """
        if submit.waited_s >= submit.timeout_s:
            return EXPIRED
        if submit.grace_s and has_room:
            return None
        return TOO_BUSY if self._lag_guard.sheds(lag_s, submit.deadline_s, at_s) else None

    def shed(self, submit: Submit, lag_s: float, at_s: float) -> Failed:
        """Count a request for which `find_failure` has found one, and return that."""
        self._lag_guard.admit(lag_s, submit.deadline_s, at_s)
        if is_long_lag(lag_s, submit.deadline_s):
            self._counters["waited_for_cpu"] += 1
        if submit.waited_s >= submit.timeout_s:
            return EXPIRED
        self._counters["refused_wait"] += 1
        return TOO_BUSY
