"""The starts of machines: their usual stages, frequent restarts, and two machines with one key.

Each report has the id of its process, called its instance. A new id means a restart. An earlier id
that comes back means that two processes run at once. `Holdings` keeps one Starts for each key.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from msgspec.structs import replace

from drlctl.monitoring.health import blame
from drlctl.runtime.host.advice import quote
from drlctl.runtime.messages import IDLE_PERIOD_S, NodeReport
from drlctl.runtime.messages.health import Problem

NOT_LOADED = "does not yet run release"
"""The start of a fault of the kind `release`, after the node's name."""
RESTARTS_S, MAX_RESTARTS = 900.0, 3
"""MAX_RESTARTS restarts within RESTARTS_S are a problem.

A restart that comes with another release, as after an update of the machine, does not count.
"""
OVERLAP_S = 5.0
"""The last report of an ended process may arrive so much later than the first of the next."""
MAX_KEPT = 8
LOADING_S = 60.0
"""Time for a machine to report and to load its release, from when the controller learns of it."""
CONNECTING_S = 10.0
"""Time after that for it to reach its servers."""


class StartingMachines:
    """Tells the stages of a start from faults. Only `mark` is for any thread."""

    def __init__(self) -> None:
        self._known_at_s: dict[str, float] = {}
        """Machine -> when it first reported or had a problem."""
        self._loaded_at_s: dict[str, float] = {}
        """Machine -> when it first ran a release."""

    def hear(self, report: NodeReport, at_s: float) -> None:
        """Take in a report."""
        if report.release.present:
            self._loaded_at_s.setdefault(report.name, at_s)

    def prolong(self, name: str, at_s: float) -> None:
        """The machine is still downloading, so its time to load begins only now."""
        if name in self._known_at_s:
            self._known_at_s[name] = at_s

    def follow(self, names: Collection[str], at_s: float) -> None:
        """These machines report or have a problem. All others are forgotten."""
        self._known_at_s = {name: self._known_at_s.get(name, at_s) for name in names}
        self._loaded_at_s = {
            name: since_s for name, since_s in self._loaded_at_s.items() if name in names
        }

    def mark(self, problem: Problem, at_s: float) -> Problem:
        """The problem, marked if every start has it."""
        name = problem.machine
        loaded_at_s = self._loaded_at_s.get(name)
        if loaded_at_s is None:
            until_s = self._known_at_s.get(name, at_s) + LOADING_S
        else:
            until_s = loaded_at_s + CONNECTING_S
        if at_s >= until_s:
            return problem

        # Silent machines are looked for once a second, so this may outlast a first report.
        if problem.kind == "down":
            return Problem("down", name, f"{name} has not reported yet", is_starting=True)
        is_loading = loaded_at_s is None and problem.text.startswith(f"{name} {NOT_LOADED}")
        return replace(problem, is_starting=is_loading or problem.kind == "link")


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
