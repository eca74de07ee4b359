"""The limits of a controller's capacity: devices, time and open files.  The log, the status and a metric say when it reaches one."""

from __future__ import annotations

import math
from typing import Literal

from prometheus_client import CollectorRegistry, Counter

from drlctl.runtime.host.logs import log_state

Limit = Literal["devices", "time", "files"]
REASONS: dict[Limit, str] = {
    "devices": "more nodes report than it has room for; divide them among several sites",
    "time": "reports come faster than it reads them, so its figures are late; give it a faster core, or fewer devices",
    "files": "it closes connections, because it may not open more files; raise `ulimit -Hn`, or LimitNOFILE of its service",
}
NOT_FOLLOWED = "the controller does not follow all devices"
TOLD_S = 60.0
"""The status names a limit for this time after it was reached.  The log names it at most this often."""


class Limits:
    """One thread calls `reach`.  Any may call `sentences`."""

    def __init__(self, registry: CollectorRegistry) -> None:
        meaning = "Unread reports (`devices`), seconds of a long backlog (`time`) and closed connections (`files`)"
        counter = Counter("drlctl_unfollowed", meaning, ("limit",), registry=registry)
        self._counters = {limit: counter.labels(limit) for limit in REASONS}
        self._reached_at_s = dict.fromkeys(REASONS, -math.inf)
        self._logged_at_s = dict.fromkeys(REASONS, -math.inf)

    def reach(self, limit: Limit, at_s: float, number: int = 1) -> None:
        """So many reports, seconds or connections were beyond a limit."""
        self._counters[limit].inc(number)
        self._reached_at_s[limit] = at_s
        if at_s - self._logged_at_s[limit] >= TOLD_S:
            self._logged_at_s[limit] = at_s
            log_state(NOT_FOLLOWED, {"reason": REASONS[limit]}, "warning")

    def sentences(self, at_s: float) -> tuple[str, ...]:
        """One for each limit that was reached lately."""
        return tuple(f"{NOT_FOLLOWED}: {reason}" for limit, reason in REASONS.items() if at_s - self._reached_at_s[limit] < TOLD_S)
