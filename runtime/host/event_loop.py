"""The event loop of nodes and HTTP servers."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

BUSY_FACTOR = 4.0
"""An early timer stays if its time left is this multiple of the usual gap between two settings."""
SMOOTHING = 0.1


def make_event_loop() -> asyncio.AbstractEventLoop:
    """A new uvloop, which needs far less CPU time per event than asyncio's own loop.

    Its timers have a resolution of 1 ms.
    """
    import uvloop  # Windows has none, and runs neither nodes nor controllers

    return uvloop.new_event_loop()


class Alarm:
    """Calls a function by a time that changes with each event. The call may come too early.

    A new timer costs an iteration of the loop, and a needless call costs more. So a timer that is
    too early stays while events are frequent, since they will need an early one again.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, call: Callable[[], None]) -> None:
        self._loop = loop
        self._call = call
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = math.inf
        self._set_at_s = time.perf_counter()
        self._gap_s = 0.0

    def set(self, due_s: float) -> None:
        """Make the next call at this time of `perf_counter` at the latest, rounded up to 1 ms."""
        now_s = time.perf_counter()
        self._gap_s += SMOOTHING * (now_s - self._set_at_s - self._gap_s)
        self._set_at_s = now_s
        if self._timer is not None:
            is_busy = self._due_s - now_s > BUSY_FACTOR * self._gap_s
            if self._due_s == due_s or (self._due_s < due_s and is_busy):
                return
            self._timer.cancel()

        self._due_s = due_s
        wait_ms = math.ceil(max(0.0, due_s - now_s) * 1000)
        self._timer = self._loop.call_later(wait_ms / 1000, self._ring)

    def _ring(self) -> None:
        self._timer = None
        self._call()
