"""The waiting jobs of requests that have missed their SLO. They use only spare capacity.

On a CPU, a late job takes any idle worker, because it can be preempted. An accelerator finishes
what it was given. There a late job starts only if the requests that can be on time have the slack
for it. A job that needs more starts on an idle machine, at a low rate, so that it does not starve.
"""

from __future__ import annotations

import math

from drlctl.runtime.core.queue.fair_queue import Waiting
from drlctl.runtime.core.queue.worker_pool import WorkerPool

# The tuning constants are judgements, and do not come from measurements.
QUIET_S = 2.0
"""After this time without other work, late jobs have the machine to themselves.

A stream of a request a second or more never leaves such a gap, so it means that the load has ended.
Late jobs then still have most of the usual timeout left.
"""
SLACK_SHARE = 0.25
"""The share of the other jobs' slack that a late job may take.

They need the rest for each other, so with a share near 1 late work would make them late too. Near
0, it would hardly run beside them.
"""
TRICKLE_SHARE = 0.05
"""The share of the time that longer late jobs may take, once no job has been shed for QUIET_S.

It keeps them from starving under a steady, light load. It is small because a request that arrives
during such a job may miss its SLO.
"""
SLACK_RECOVERY = 0.05
"""The weight of a job with more slack than the recent ones. One with less counts at once.

It is small so that a few patient requests do not lift the protection of the urgent ones. At 0, one
urgent request would hold late work back until the node is quiet.
"""


class LateQueue:
    """Late jobs in the order of their arrival. The members of a site take turns."""

    def __init__(self) -> None:
        self.jobs: list[Waiting] = []
        self._quiet_at_s = -math.inf
        """From when any late job may start, unless other work arrives first."""
        self._trickle_at_s = -math.inf
        """From when any late job may start on an idle machine."""
        self._slack_s = 0.0
        """A low estimate of how long the recent jobs that can be on time may wait."""
        self._last_member = ""

    def protect(self, slack_s: float, at_s: float) -> None:
        """Take note of a job that can be on time if it waits no longer than this."""
        if at_s >= self._quiet_at_s or slack_s < self._slack_s:
            self._slack_s = slack_s
        else:
            self._slack_s += SLACK_RECOVERY * (slack_s - self._slack_s)
        self._quiet_at_s = at_s + QUIET_S

    def note_overload(self, at_s: float) -> None:
        """Record that a job was shed, so that the others have no slack to give away."""
        self._slack_s = 0.0
        self._trickle_at_s = max(self._trickle_at_s, at_s + QUIET_S)

    def find_next_start_s(self, pool: WorkerPool) -> float:
        """When a job may start that `take_next` holds back, if no other job comes or ends."""
        return self._quiet_at_s if pool.busy else min(self._quiet_at_s, self._trickle_at_s)

    def take_next(self, pool: WorkerPool, at_s: float) -> Waiting | None:
        """Remove and return a job that may start now."""
        harmless = [item for item in self.jobs if self._is_harmless(item, pool, at_s)]
        if not harmless:
            return None

        # Lent work has a deadline to meet, and waits only beside the device's audits.
        harmless = [item for item in harmless if item.is_lent] or harmless
        # Round robin: the next member in alphabetical order, and after the last one the first.
        item = min(harmless, key=lambda each: (each.member <= self._last_member, each.member))
        self._last_member = item.member
        self.jobs.remove(item)
        duration_s = item.capacity.slowdown.estimate(at_s) * item.work_s
        self._trickle_at_s = max(self._trickle_at_s, at_s + duration_s / TRICKLE_SHARE)
        return item

    def _is_harmless(self, item: Waiting, pool: WorkerPool, at_s: float) -> bool:
        """Whether a late job may start now, given how much it would delay the other jobs."""
        capacity = item.capacity
        if at_s >= self.find_next_start_s(pool):
            return True
        if capacity.is_cpu:  # it still takes threads and memory bandwidth from the others
            delay_s = pool.estimate_interference_s(capacity, item.work_s, at_s)
            return delay_s <= SLACK_SHARE * self._slack_s

        num_spare = capacity.parallelism - len(pool.busy)
        duration_s = capacity.slowdown.estimate(at_s) * item.work_s
        return num_spare > 1 or (num_spare == 1 and duration_s <= SLACK_SHARE * self._slack_s)
