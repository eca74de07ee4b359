"""Starts the processes of a running system again when they end, with growing pauses."""

from __future__ import annotations

import contextlib
import queue
import time
from collections.abc import Callable, Iterable

from drlctl.runtime.console.output import pause_progress
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.host.child import Process
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.host.signals import stop_on_signals

FIRST_PAUSE_S, LONGEST_PAUSE_S = 1.0, 60.0
"""The first restart is immediate. Later pauses double, from the first to the longest one."""
CHECK_PERIOD_S = 0.5
STEADY_S = 60.0
"""A process that has run for this long starts again without a pause."""


class Restarter:
    """Starts one process again whenever it has ended. Ends and starts are logged."""

    def __init__(self, process: Process, clock: Callable[[], float] = time.monotonic) -> None:
        self._process = process
        self._clock = clock
        self._pause_s = 0.0
        self._started_at_s = clock()
        self._due_at_s: float | None = None
        """When the ended process starts again; None while it runs."""

    def check(self) -> None:
        """Start the process if it has ended and its pause has passed."""
        if self._due_at_s is None and not self._process.alive:
            if self._clock() - self._started_at_s > STEADY_S:
                self._pause_s = 0.0
            self._schedule("a process ended", self._process.exit_reason)
        if self._due_at_s is None or self._clock() < self._due_at_s:
            return

        try:
            self._process.restart()
        except SystemFailure as exc:
            self._schedule("a process does not start", str(exc))
        else:
            self._started_at_s = self._clock()
            self._due_at_s = None
            log_state(
                "a process runs again", {"process": self._process.name, "pid": self._process.pid}
            )

    def _schedule(self, event: str, reason: str) -> None:
        """Set the time of the next start, and lengthen the pause after it."""
        self._due_at_s = self._clock() + self._pause_s
        log_state(
            event,
            {"process": self._process.name, "reason": reason, "restart_in_s": self._pause_s},
            "error",
        )
        self._pause_s = min(max(2 * self._pause_s, FIRST_PAUSE_S), LONGEST_PAUSE_S)


def keep_running(processes: Iterable[Process], on_ready: Callable[[], None]) -> None:
    """Call `on_ready`, and then start each process again that ends, until SIGINT or SIGTERM."""
    restarters = [Restarter(process) for process in processes]
    # An Event has a lock, which a signal handler must not take.
    stops: queue.SimpleQueue[None] = queue.SimpleQueue()
    with stop_on_signals(lambda: stops.put(None)), pause_progress():
        on_ready()
        while True:
            with contextlib.suppress(queue.Empty):
                return stops.get(timeout=CHECK_PERIOD_S)
            for restarter in restarters:
                restarter.check()
