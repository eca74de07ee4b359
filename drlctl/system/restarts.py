"""Starts the processes of a running system again when they end, with growing pauses."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.node.launch import Process, RunningNodes

FIRST_PAUSE_S, LONGEST_PAUSE_S = 1.0, 60.0
"""The first restart is immediate.  Later pauses double, from the first to the longest one."""
STEADY_S = 60.0
"""A process that has run for this long starts again without a pause."""


class Service(NamedTuple):
    """A process that is to run always."""

    process: Callable[[], Process]
    restart: Callable[[], None]
    """Starts it again at the same address.  Raises SystemFailure."""


def services_of(nodes: RunningNodes, controller: Process | None) -> dict[str, Service]:
    """The nodes, and the controller if there is one."""

    def node(name: str) -> Service:
        return Service(lambda: nodes.processes[name], lambda: nodes.restart(name))

    services = {name: node(name) for name in nodes.processes}
    if controller is not None:
        address, http = str(controller.ready["address"]), str(controller.ready.get("http") or "").partition("://")[2]
        services["controller"] = Service(lambda: controller, lambda: controller.restart("--listen", address, "--http", http))
    return services


@dataclass(slots=True)
class _Attempts:
    pause_s: float = 0.0
    started_at_s: float = 0.0
    due_at_s: float | None = None
    """When the ended process starts again; None while it runs."""


class Restarts:
    """Checks services, and starts those again that have ended."""

    def __init__(self, services: Mapping[str, Service], clock: Callable[[], float] = time.monotonic) -> None:
        self._services, self._clock = services, clock
        self._attempts = {name: _Attempts(started_at_s=clock()) for name in services}

    def check(self) -> None:
        """Start all services whose pause has passed.  Ends and starts are logged."""
        for name, service in self._services.items():
            attempts = self._attempts[name]
            if attempts.due_at_s is None and not service.process().alive:
                self._ended(name, service, attempts)
            if attempts.due_at_s is not None and self._clock() >= attempts.due_at_s:
                self._start(name, service, attempts)

    def _ended(self, name: str, service: Service, attempts: _Attempts) -> None:
        now_s = self._clock()
        if now_s - attempts.started_at_s > STEADY_S:
            attempts.pause_s = 0.0
        attempts.due_at_s = now_s + attempts.pause_s
        reason = service.process().exit_reason
        log_state("a process ended", {"process": name, "reason": reason, "restart_in_s": attempts.pause_s}, "error")
        attempts.pause_s = min(max(2 * attempts.pause_s, FIRST_PAUSE_S), LONGEST_PAUSE_S)

    def _start(self, name: str, service: Service, attempts: _Attempts) -> None:
        try:
            service.restart()
        except SystemFailure as exc:
            attempts.due_at_s = self._clock() + attempts.pause_s
            log_state("a process does not start", {"process": name, "reason": str(exc), "restart_in_s": attempts.pause_s}, "error")
            attempts.pause_s = min(2 * attempts.pause_s, LONGEST_PAUSE_S)
        else:
            attempts.started_at_s, attempts.due_at_s = self._clock(), None
            log_state("a process runs again", {"process": name, "pid": service.process().pid})
