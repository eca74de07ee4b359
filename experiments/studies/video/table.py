"""The results of the policies of `drlctl video`, as figures and as a table."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from drlctl.experiments.output.report import Grid
from drlctl.experiments.studies.video.agreement import f1
from drlctl.experiments.studies.video.measure import Cost, cost_of
from drlctl.experiments.studies.video.strategies import StreamReport


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """One policy over all frames."""

    name: str
    settings: tuple[str, ...]
    """The setting of each window, in order; one if it is fixed."""
    accuracy: float
    """F1 against the golden setting."""
    holds: bool
    """Whether the accuracy reaches the target."""
    cost: Cost
    """Mean per frame of the camera, including the measurement of settings."""
    looks: int
    profiling_looks: int
    """Requests among them that measured settings."""
    failed: int
    latency_p50_s: float
    latency_p95_s: float
    """Of a request."""


def row_of(report: StreamReport, reference: np.ndarray, target: float) -> Row:
    """The figures of a policy; `reference`, bool [N, rows, columns], is the golden report of the same frames."""
    accuracy = f1(reference, report.reports)
    latency_s = [each.latency_s for each in report.analyses]
    return Row(
        name=report.name,
        settings=tuple(setting.label() for setting in report.settings),
        accuracy=accuracy,
        holds=accuracy >= target,
        cost=cost_of(report.analyses, len(report.reports)),
        looks=len(report.analyses),
        profiling_looks=report.num_profiling,
        failed=sum(each.occupied is None for each in report.analyses),
        latency_p50_s=float(np.median(latency_s)),
        latency_p95_s=float(np.quantile(latency_s, 0.95)),
    )


HEADER = (
    "policy",
    "F1 to golden",
    "reaches target",
    "energy mJ",
    "uplink kB",
    "compute ms",
    "requests",
    "to measure settings",
    "failed",
    "p50 ms",
    "p95 ms",
    "settings",
)


def grid_of(rows: Sequence[Row]) -> Grid:
    """A row for each policy.  Costs are means per frame of the camera, latencies are those of a request."""
    return Grid(header=HEADER, rows=tuple(_cells(row) for row in rows), prose="settings")


def _cells(row: Row) -> tuple[str, ...]:
    return (
        row.name,
        f"{row.accuracy:.3f}",
        "yes" if row.holds else "no",
        f"{row.cost.energy_joules * 1e3:.1f}",
        f"{row.cost.uplink_bytes / 1e3:.1f}",
        f"{row.cost.compute_s * 1e3:.1f}",
        str(row.looks),
        str(row.profiling_looks),
        str(row.failed),
        f"{row.latency_p50_s * 1e3:.1f}",
        f"{row.latency_p95_s * 1e3:.1f}",
        "; ".join(row.settings),
    )
