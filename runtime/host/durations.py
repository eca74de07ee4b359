"""Durations of jobs: estimates for repeated jobs, and the time in which any thread is busy."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Hashable

SMOOTHING = 0.2
"""Weight of the latest duration in a smoothed one."""
WARM_TIMES, WARM_S = 20, 5e-3
"""Limits for the repetition of a new job: number of runs, and their total duration."""


class SmoothedDurations:
    """Exponentially smoothed durations by job."""

    def __init__(self) -> None:
        self._seconds: dict[Hashable, float] = {}

    def add(self, key: Hashable, took_s: float) -> None:
        """Add a duration."""
        known_s = self._seconds.get(key, took_s)
        self._seconds[key] = known_s + SMOOTHING * (took_s - known_s)

    def estimate_s(self, key: Hashable, default_s: float) -> float:
        """The smoothed duration; `default_s` for a new job."""
        return self._seconds.get(key, default_s)


class ShortestDurations:
    """The shortest duration of each job, without the noise of the host. Emulated tiers multiply it.

    A new job is repeated, because with cold caches it takes up to six times as long as in the loops of a profile (thumbnails of
    64 x 64 pixels on two shared x86 cores: 31 us in a loop, 195 us after 20 ms without work).
    """

    def __init__(self) -> None:
        self._seconds: dict[Hashable, float] = {}

    def add(self, key: Hashable, took_s: float, again: Callable[[], float] | None = None) -> float:
        """Add a duration, and return the shortest so far. `again` repeats the job and returns its duration. It is used for new jobs."""
        if again is not None and key not in self._seconds:
            took_s = min(took_s, measure_least_s(again))
        self._seconds[key] = least = min(took_s, self._seconds.get(key, took_s))
        return least


def measure_least_s(again: Callable[[], float]) -> float:
    """The shortest duration of up to WARM_TIMES runs. Stops after WARM_S in total, but not before the first run."""
    least = math.inf
    spent_s = 0.0
    for _ in range(WARM_TIMES):
        took_s = again()
        least = min(least, took_s)
        spent_s += took_s
        if spent_s >= WARM_S:
            break
    return least


class BusyTime:
    """The time in which at least one thread is inside a `with` block of this object."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._num_inside = 0
        self._since_s = 0.0
        self._earlier_s = 0.0

    def __enter__(self) -> None:
        with self._lock:
            if not self._num_inside:
                self._since_s = time.perf_counter()
            self._num_inside += 1

    def __exit__(self, *exc: object) -> None:
        with self._lock:
            self._num_inside -= 1
            if not self._num_inside:
                self._earlier_s += time.perf_counter() - self._since_s

    def measure_total_s(self) -> float:
        """The busy time so far, including a block that is still running."""
        with self._lock:
            return self._earlier_s + (time.perf_counter() - self._since_s if self._num_inside else 0.0)
