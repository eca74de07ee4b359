"""Admission control for the device's event loop, when requests come faster than it handles them.

Every request passes the loop several times. Once the loop has a standing queue, all of them are
late, although the servers may be idle. A shed request needs no decision or transfer, so shedding
some keeps the others on time. A burst or a stall sheds nothing, because its queue soon drains.

Source: Nichols and Jacobson, Controlling queue delay, CACM 2012.
"""

from __future__ import annotations

import math

from drlctl.runtime.core.admission import STALL_S

# The tuning constants are judgements, and do not come from measurements.
TARGET_SHARE = 0.1
"""The share of its deadline for which a request may wait for the loop, each time that it passes.

It passes several times, and these waits together must leave most of the deadline for the work.
"""
MIN_TARGET_S = 0.01
"""A shorter wait never counts as too long, because it is usual on a busy host at any load."""
STANDING_SHARE = 0.7
"""A queue is a standing one if requests have waited in it for this share of the recent time.

Bursts that use half of the loop's capacity stay below it, and a loop that never catches up passes
it in little more than that time.
"""
MIN_MEMORY_S = 0.5
"""The recent time is this long, or one deadline if that is longer.

It is many times `STALL_S`, so that a few pauses of the host do not look like a standing queue.
"""
SATURATED_S = 2.0
"""The loop counts as saturated for this long after a request was shed, and late work waits.

Otherwise late work would take the CPU time that shedding has just freed. The time bridges the gaps
between shed requests, and is short beside the usual timeout.
"""


def is_long_lag(lag_s: float, deadline_s: float) -> bool:
    """Whether a request has waited too long for the event loop."""
    return lag_s > max(TARGET_SHARE * deadline_s, MIN_TARGET_S)


class LagGuard:
    """Follows the time for which new requests have waited for the event loop."""

    def __init__(self) -> None:
        self.saturated_until_s = -math.inf
        """Until then, the loop has no spare capacity for late work."""
        self._queued_share = 0.0
        """The share of the recent time in which requests have waited. It fades exponentially."""
        self._last_at_s = -math.inf

    def admit(self, lag_s: float, deadline_s: float, at_s: float) -> bool:
        """Whether the loop has time for a request that has waited `lag_s` for it."""
        is_shed = self.sheds(lag_s, deadline_s, at_s)
        self._queued_share = self._add_to_share(lag_s, deadline_s, at_s)
        self._last_at_s = at_s
        if is_shed:
            self.saturated_until_s = at_s + SATURATED_S
        return not is_shed

    def sheds(self, lag_s: float, deadline_s: float, at_s: float) -> bool:
        """Whether `admit` would refuse such a request. It changes nothing."""
        if not is_long_lag(lag_s, deadline_s):
            return False
        return self._add_to_share(lag_s, deadline_s, at_s) >= STANDING_SHARE

    def _add_to_share(self, lag_s: float, deadline_s: float, at_s: float) -> float:
        """The share of the recent time in which requests have waited, with one more request."""
        memory_s = max(MIN_MEMORY_S, deadline_s)
        gap_s = at_s - self._last_at_s
        queued_s = min(lag_s, gap_s, STALL_S)  # one long pause is no queue
        return self._queued_share * math.exp(-gap_s / memory_s) + queued_s / memory_s
