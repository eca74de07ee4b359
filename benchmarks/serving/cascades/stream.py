"""A steady stream of requests.

It measures the share of lossy responses, their agreement with the untouched model, and the CPU
time.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import msgspec

from benchmarks.serving.busy_site.machines import Machines
from benchmarks.serving.busy_site.play import send_all
from benchmarks.serving.busy_site.situations import Arrival, Situation
from benchmarks.serving.cascades.inputs import MODEL
from benchmarks.serving.cascades.site import DEVICE, EDGE, Site

LOAD = 0.7
"""Requests arrive so often that the full model would take this share of one core."""
DEADLINE_S = 5.0


class StreamResult(msgspec.Struct):
    """A request without a response counts as a disagreement."""

    num_requests: int
    produced_by: dict[str, int]
    num_agreed: int
    cpu_ratio: float
    """The CPU time of all processes on both machines, over that of the untouched model alone."""

    def describe(self) -> str:
        shares = ", ".join(
            f"{count / self.num_requests:.0%} {name or 'exact'}"
            for name, count in self.produced_by.items()
        )
        return (
            f"{self.num_agreed / self.num_requests:.1%} agreement of {self.num_requests},"
            f" {self.cpu_ratio:.0%} CPU time; {shares}"
        )


def send_stream(
    machines: Machines, site: Site, full_s: float, files: Sequence[Path]
) -> StreamResult:
    """Send each file once. `full_s`: the CPU time of the untouched model for a file."""
    responses = json.loads((machines.work / f"{MODEL}.json").read_text())
    arrivals = [
        Arrival(index * full_s / LOAD, 0, file, DEADLINE_S) for index, file in enumerate(files)
    ]

    cpu_before_s = machines.read_cpu_s(EDGE, DEVICE)
    replies = asyncio.run(
        send_all(site, Situation(0, 0, inputs="photos"), arrivals, [], responses, stretch=1.0)
    )
    cpu_s = machines.read_cpu_s(EDGE, DEVICE) - cpu_before_s

    answered = [reply for reply in replies if reply.is_on_time]
    produced_by = Counter(reply.details["produced_by"] for reply in answered)
    num_agreed = sum(reply.is_same for reply in answered)
    return StreamResult(
        len(files), dict(produced_by.most_common()), num_agreed, cpu_s / (full_s * len(files))
    )
