"""Durations of jobs: estimates for repeated jobs, and the time in which any job runs."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Hashable

WARM_TIMES, WARM_S = 20, 5e-3
"""Limits for the repetition of a new job: number of runs, and their total duration."""


class ShortestDurations:
    """The shortest duration of each job, without the noise of the host. Emulated tiers multiply it.

    A new job is repeated, because with cold caches it takes up to six times as long as in the loops
    of a profile (thumbnails of 64 x 64 pixels on two shared x86 cores: 31 us in a loop, 195 us
    after 20 ms without work).
    """

    def __init__(self) -> None:
        self._seconds: dict[Hashable, float] = {}

    def add(self, key: Hashable, took_s: float, again: Callable[[], float] | None = None) -> float:
        """Add a duration, and return the shortest so far.

        `again` repeats the job and returns its duration. It is used for new jobs.
        """
        if again is not None and key not in self._seconds:
            runs_s: list[float] = []
            while len(runs_s) < WARM_TIMES and sum(runs_s) < WARM_S:
                runs_s.append(again())
            took_s = min(took_s, *runs_s)
        self._seconds[key] = least = min(took_s, self._seconds.get(key, took_s))
        return least


class BusyTime:
    """A stopwatch that one thread starts and stops, and any thread reads."""

    def __init__(self) -> None:
        self._state = (0.0, math.inf)
        """The earlier busy time, and the start of the present one."""

    def set(self, *, is_busy: bool) -> None:
        """Start or stop."""
        self._state = (self.measure_total_s(), time.perf_counter() if is_busy else math.inf)

    def measure_total_s(self) -> float:
        """The busy time so far."""
        earlier_s, since_s = self._state
        return earlier_s + max(0.0, time.perf_counter() - since_s)
