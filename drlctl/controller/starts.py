"""Detects a node that keeps restarting, and two machines that share one key.

Each report has the id of its process, called its instance. A new id means a restart. An earlier id
that comes back means that two processes run at once. `Holdings` keeps one Starts for each key.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field

from drlctl.monitoring.health import blame
from drlctl.runtime.host.advice import quote
from drlctl.runtime.messages import IDLE_PERIOD_S, NodeReport
from drlctl.runtime.messages.health import Problem

RESTARTS_S, MAX_RESTARTS = 900.0, 3
"""MAX_RESTARTS restarts within RESTARTS_S are a problem.

A restart that comes with another release, as after an update of the machine, does not count.
"""
OVERLAP_S = 5.0
"""The last report of an ended process may arrive so much later than the first of the next."""
MAX_KEPT = 8


@dataclass(slots=True)
class Starts:
    """The processes of one key."""

    _instances: list[str] = field(default_factory=list)
    """The ids of the last processes, the present one last."""
    _restarted_at_s: list[float] = field(default_factory=list)
    _release: int = 0
    _started_at_s: float = 0.0
    _doubled_at_s: float = -math.inf
    """When two processes were last seen to run at once."""

    def hear(self, report: NodeReport, at_s: float) -> None:
        """Take in a report."""
        instance = report.condition.instance
        if not instance:  # it is still starting
            return
        if instance not in self._instances:
            if report.release.present == self._release:
                self._restarted_at_s = [*self._restarted_at_s[-MAX_KEPT:], at_s]
            self._instances = [*self._instances[-MAX_KEPT:], instance]
            self._started_at_s = at_s
        elif instance != self._instances[-1] and at_s - self._started_at_s > OVERLAP_S:
            self._doubled_at_s = at_s
            # Moves it to the end, so that a report of the other process counts next.
            self._instances.sort(key=instance.__eq__)
        self._release = report.release.present

    def find_problems(self, name: str, at_s: float) -> Iterator[Problem]:
        """The problems of this machine: a key that two machines use, and frequent restarts."""
        if at_s - self._doubled_at_s < 2 * IDLE_PERIOD_S:
            yield blame(
                "key",
                name,
                "runs on two machines with one key; run"
                f" `drlctl token revoke --member {quote(name)}`, and give each a new token",
            )
        number = sum(at_s - each_s < RESTARTS_S for each_s in self._restarted_at_s)
        if number >= MAX_RESTARTS:
            yield blame(
                "restarts",
                name,
                f"has restarted {number} times in {RESTARTS_S / 60:g} minutes; check its log,"
                " memory and power",
            )
