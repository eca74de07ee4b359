"""Starts the processes of a running system again when they end, with growing pauses."""

from __future__ import annotations

import time
from collections.abc import Callable

from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.node.launch import Process, RunningNodes

FIRST_PAUSE_S, LONGEST_PAUSE_S = 1.0, 60.0
"""The first restart is immediate.  Later pauses double, from the first to the longest one."""
STEADY_S = 60.0
"""A process that has run for this long starts again without a pause."""


class Restarter:
    """Starts one process again whenever it has ended.  Ends and starts are logged."""

    def __init__(
        self, name: str, process: Callable[[], Process], restart: Callable[[], None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        """`process` returns the present process.  `restart` starts it again at the same address, or raises SystemFailure."""
        self._name = name
        self._process = process
        self._restart = restart
        self._clock = clock
        self._pause_s = 0.0
        self._started_at_s = clock()
        self._due_at_s: float | None = None
        """When the ended process starts again; None while it runs."""

    def check(self) -> None:
        """Start the process if it has ended and its pause has passed."""
        if self._due_at_s is None and not self._process().alive:
            if self._clock() - self._started_at_s > STEADY_S:
                self._pause_s = 0.0
            self._schedule("a process ended", self._process().exit_reason)
        if self._due_at_s is None or self._clock() < self._due_at_s:
            return
        try:
            self._restart()
        except SystemFailure as exc:
            self._schedule("a process does not start", str(exc))
        else:
            self._started_at_s = self._clock()
            self._due_at_s = None
            log_state("a process runs again", {"process": self._name, "pid": self._process().pid})

    def _schedule(self, event: str, reason: str) -> None:
        """Set the time of the next start, and lengthen the pause after it."""
        self._due_at_s = self._clock() + self._pause_s
        log_state(event, {"process": self._name, "reason": reason, "restart_in_s": self._pause_s}, "error")
        self._pause_s = min(max(2 * self._pause_s, FIRST_PAUSE_S), LONGEST_PAUSE_S)


def restarters_of(nodes: RunningNodes, controller: Process | None) -> list[Restarter]:
    """One for each node, and one for the controller if there is one."""

    def of_node(name: str) -> Restarter:
        return Restarter(name, lambda: nodes.processes[name], lambda: nodes.restart(name))

    restarters = [of_node(name) for name in nodes.processes]
    if controller is not None:
        address = str(controller.ready["address"])
        http = str(controller.ready.get("http") or "").partition("://")[2]
        restarters.append(Restarter("controller", lambda: controller, lambda: controller.restart("--listen", address, "--http", http)))
    return restarters
