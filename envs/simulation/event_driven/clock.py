"""Virtual time, with a queue of scheduled calls."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Any


class Clock:
    """Scheduled calls, executed by rising time.

    Calls at the same time keep the order in which they were scheduled.
    """

    def __init__(self) -> None:
        self.now_s = 0.0
        self._due: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._count = 0

    def at(self, at_s: float, call: Callable[..., None], *arguments: Any) -> None:
        """Schedule a call at `at_s`, or now if that is in the past."""
        self._count += 1
        heapq.heappush(self._due, (at_s, self._count, call, arguments))

    def step(self) -> None:
        """Advance to the next call and execute it."""
        at_s, _, call, arguments = heapq.heappop(self._due)
        self.now_s = max(self.now_s, at_s)
        call(*arguments)
