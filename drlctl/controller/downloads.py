"""The downloads that nodes have under way, as their queries for chunks tell them."""

from __future__ import annotations

import math
from typing import NamedTuple

from drlctl.runtime.messages import ChunkQuery
from drlctl.runtime.messages.download import RATE_WINDOW_S, Download, DownloadMeter
from drlctl.runtime.messages.health import Problem


class _Asked(NamedTuple):
    meter: DownloadMeter
    download: Download
    at_s: float


class Downloads:
    """The progress of each node that fetches model files.

    One thread calls `read` and `tick`. Any may call the rest.
    """

    def __init__(self) -> None:
        self._nodes: dict[str, _Asked] = {}
        self.asked_at_s = -math.inf
        """When a node last asked for a chunk."""

    def read(self, name: str, query: ChunkQuery, at_s: float) -> None:
        """Take in a query of the node with this name."""
        self.asked_at_s = at_s
        if name and query.total_bytes:  # only queries for model files have a total
            meter = self._nodes[name].meter if name in self._nodes else DownloadMeter(name)
            done_bytes = min(query.done_bytes, query.total_bytes)
            download = meter.measure(done_bytes, query.total_bytes, at_s)
            self._nodes[name] = _Asked(meter, download, at_s)

    def tick(self, at_s: float) -> None:
        """Forget the downloads that have ended or stalled."""
        self._nodes = {
            name: asked for name, asked in self._nodes.items() if at_s - asked.at_s < RATE_WINDOW_S
        }

    def list_unfinished(self) -> list[Download]:
        """The downloads under way, the least complete first."""
        downloads = (asked.download for asked in self._nodes.copy().values())
        return sorted((one for one in downloads if one.share < 1), key=lambda one: one.share)

    def explain(self, problem: Problem) -> Problem:
        """The problem, or a node's progress if it is only silent or late because it downloads.

        A node does not report during its first download, and keeps the error of an interrupted one
        until it has the release.
        """
        asked = self._nodes.get(problem.machine)
        if asked is None or problem.kind not in ("down", "release"):
            return problem
        text = f"{problem.machine} is still getting a release: {asked.download.describe()}"
        return Problem("release", problem.machine, text, is_starting=True)
