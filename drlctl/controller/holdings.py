"""The controller's record of the releases that each node holds.

It tells when enough nodes are ready for a new release.

A release is a numbered set of model versions, policies and settings. The present one is in use, and
the candidate should replace it. Each node reports the numbers of the releases that it holds. The
Supervisor passes these reports to `read`, and asks `are_ready` before it starts the candidate's
canary or use. Servers are the edges and clouds.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.controller.starts import Starts
from drlctl.runtime.messages import TIERS, NodeReport, Tier
from drlctl.runtime.messages.health import Condition, Problem
from drlctl.runtime.messages.releases import KILLS, is_behind

MAX_NODES = 4000
"""Further nodes get the releases, but nobody waits for them."""
MAX_SHOWN = 16
"""Most nodes that a RolloutView lists, so that they fit on a screen."""
GATHER_S = 3.0
"""Time after the controller's start in which the nodes connect. They try four times a second."""
PATIENCE_S = 30.0
"""Longest wait for the last devices, from the time when all servers and most devices are ready.

The others catch up later.
"""
BACK_S = 5.0
"""Longest wait before a rollback. Nodes have its files, so this is the time to load them."""


class _Heard(NamedTuple):
    report: NodeReport
    connection: bytes
    at_s: float
    forget_at_s: float


class Holdings:
    """The last report of each connected node.

    One thread calls the methods. Others may read `reports`.
    """

    def __init__(self) -> None:
        self._nodes: dict[tuple[str, Tier], _Heard] = {}
        """(Id of a node, its tier) -> its last report."""
        self._starts = defaultdict[str, Starts](Starts)
        """The process starts of each node, by its id.

        They are kept when a silent node is forgotten.
        """
        self.ahead: Collection[str] = ()
        """The names of the nodes that do not follow a restored controller.

        No release waits for them.
        """
        self._started_at_s = math.inf
        """Since when the controller runs. Like the next two times, it is infinite until then."""
        self._awaited_since_s = math.inf
        """Since when the candidate is awaited."""
        self._most_ready_since_s = math.inf
        """Since when all servers and most devices hold the candidate."""

    def read(
        self, node_id: str, connection: bytes, report: NodeReport, at_s: float, forget_at_s: float
    ) -> bool:
        """Take in a report; False if there is no room for its node.

        `node_id` is the same for all connections of a key. The node is forgotten at `forget_at_s`,
        unless it reports again.
        """
        key = (node_id, report.tier)
        if key in self._nodes or len(self._nodes) < MAX_NODES:
            self._nodes[key] = _Heard(report, connection, at_s, forget_at_s)
            self._starts[node_id].hear(report, at_s)
        return key in self._nodes

    def tick(self, at_s: float) -> None:
        """Forget silent nodes."""
        self._started_at_s = min(self._started_at_s, at_s)
        self._nodes = {
            key: heard for key, heard in self._nodes.items() if at_s <= heard.forget_at_s
        }

    def forget(self, node_ids: Collection[str]) -> None:
        """Forget these nodes now."""
        self._nodes = {key: heard for key, heard in self._nodes.items() if key[0] not in node_ids}
        for node_id in self._starts.keys() & node_ids:
            del self._starts[node_id]

    def find_problems(self, at_s: float) -> Iterator[Problem]:
        """Restarts and doubled keys. Any thread may call it."""
        for (node_id, _), heard in self._nodes.copy().items():
            yield from self._starts[node_id].find_problems(heard.report.name, at_s)

    @property
    def reports(self) -> list[NodeReport]:
        """The last report of each node, sorted by tier from device to cloud, and then by name."""
        reports = (heard.report for heard in self._nodes.copy().values())
        return sorted(reports, key=lambda report: (TIERS.index(report.tier), report.name))

    def choose_shown(self, present: int, candidate: int) -> tuple[tuple[NodeReport, ...], int]:
        """The reports for a RolloutView, and the number of other nodes that are behind.

        If they are too many, those of nodes that have an error or are behind come first, and then
        the servers.
        """
        reports = self.reports
        if len(reports) > MAX_SHOWN:
            reports.sort(
                key=lambda node: (
                    not node.release.error,
                    not is_behind(node, present, candidate),
                    node.tier == "device",
                )
            )

        nodes = tuple(
            replace(node, condition=Condition(), utilisation=0.0) for node in reports[:MAX_SHOWN]
        )
        return nodes, sum(is_behind(node, present, candidate) for node in reports[MAX_SHOWN:])

    def list_heard(self, since_s: float = -math.inf) -> set[str]:
        """The names of the nodes that have reported since this time."""
        return {heard.report.name for heard in self._nodes.values() if heard.at_s >= since_s}

    def list_servers(self) -> Iterator[tuple[str, bytes]]:
        """The ids and connections of edges and clouds."""
        return (
            (node_id, heard.connection)
            for (node_id, tier), heard in self._nodes.items()
            if tier != "device"
        )

    def find_killed(self, number: int) -> list[str]:
        """The names of the nodes that have crashed twice with this release.

        Empty unless they include a server or half of the devices.
        """
        killed = [report for report in self.reports if report.release.error == KILLS.format(number)]
        if self._are_essential(killed):
            return [report.name for report in killed]
        return []

    def _are_essential(self, nodes: list[NodeReport]) -> bool:
        """Whether these nodes include a server, or at least half of the devices."""
        num_devices = sum(tier == "device" for _, tier in self._nodes)
        return any(report.tier != "device" for report in nodes) or 2 * len(nodes) >= num_devices

    def list_lacking(self, number: int) -> list[NodeReport]:
        """The nodes that do not hold this release."""
        return [
            report
            for report in self.reports
            if number not in report.release.held and report.name not in self.ahead
        ]

    def begin_waiting(self) -> None:
        """Restart the waiting times for a new candidate."""
        self._awaited_since_s = self._most_ready_since_s = math.inf

    def are_ready(self, number: int, at_s: float, *, is_rollback: bool) -> bool:
        """Whether enough nodes hold this release for its canary or its use to begin.

        All servers and more than half of the devices must hold it. The other devices get
        PATIENCE_S. A rollback waits only BACK_S.
        """
        self._awaited_since_s = min(self._awaited_since_s, at_s)
        if at_s - self._started_at_s < GATHER_S:
            return False
        late = self.list_lacking(number)
        if not late or (is_rollback and at_s - self._awaited_since_s >= BACK_S):
            return True
        self._most_ready_since_s = (
            math.inf if self._are_essential(late) else min(self._most_ready_since_s, at_s)
        )
        return at_s - self._most_ready_since_s >= PATIENCE_S
