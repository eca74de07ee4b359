"""The results of the video study, and their report."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np

from drlctl.experiments.output.report import Grid, Report, Section, Sheet, Text
from drlctl.experiments.results.columns import one_episode
from drlctl.experiments.results.metrics import METRIC
from drlctl.experiments.studies.video.geometry import CELL, Region
from drlctl.experiments.studies.video.measure import Cost, MeasuredSetting, cost_of, f1
from drlctl.experiments.studies.video.policy import Reprofiling
from drlctl.experiments.studies.video.strategies import StreamReport
from drlctl.runtime.messages import Tier

VIDEO_NAME = "video.json"


class StrategyRow(msgspec.Struct, frozen=True, kw_only=True):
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
    """Of a request, as in `METRICS`."""


class VideoRun(msgspec.Struct, frozen=True, kw_only=True):
    """The results of the study."""

    folder: str
    """Of the frames."""
    num_teaching: int
    """Number of training frames, at the beginning.  All settings are measured on them too."""
    num_played: int
    """Number of the other frames, on which the policies are compared."""
    grid: tuple[int, int]
    busy: Region
    tier: Tier
    """The tier on which every network ran."""
    policy: Reprofiling
    pseudo_label_f1: float
    """F1 of the golden setting against pseudo-labels, which are no ground truth either."""
    emulation: tuple[str, ...]
    learnt: tuple[MeasuredSetting, ...]
    """Measurements of all settings on the training frames."""
    rows: tuple[StrategyRow, ...]

    def notes(self) -> list[str]:
        """Lines of text about the conditions of the comparison."""
        rows, columns = self.grid
        return [
            f"policies are compared on {self.num_played} frames{' (FEW)' if self.num_played < 500 else ''} of one camera, after"
            f" {self.num_teaching} frames for training and for measuring all settings; there are no intervals",
            f"accuracy is agreement with the golden setting over {rows}x{columns} cells of {CELL} pixels, not with the truth; the golden"
            f" setting has F1 {self.pseudo_label_f1:.3f} against PSEUDO-LABELS (moving pixels)",
            f"busy region: {self.busy.rows} rows and {self.busy.columns} columns of cells from row {self.busy.top}, column"
            f" {self.busy.left}; every network runs on the {self.tier}",
            f"target: F1 {self.policy.target:g} at the least {self.policy.cost}; costs are means per frame of the camera and include"
            " measuring settings; energy is MODELLED; latency is that of one request",
            "fixed, as learnt: the cheapest setting on the training frames, where cheap settings may be more accurate than on new frames",
            "oracle: the best setting of each window in hindsight, a bound and not a policy",
            *self.emulation,
        ]


def row_of(report: StreamReport, reference: np.ndarray, target: float) -> StrategyRow:
    """The figures of a policy; `reference`, bool [N, rows, columns], is the golden report of the same frames."""
    accuracy = f1(reference, report.reports)
    latency_s = [each.latency_s for each in report.analyses]
    results = one_episode({"latency_s": latency_s, "failed": [each.occupied is None for each in report.analyses]})
    metrics: dict[str, Any] = {key: METRIC[key].compute(results) for key in ("failed", "latency_p50_s", "latency_p95_s")}
    return StrategyRow(
        name=report.name,
        settings=tuple(setting.label() for setting in report.settings),
        accuracy=accuracy,
        holds=accuracy >= target,
        cost=cost_of(report.analyses, len(report.reports)),
        looks=len(report.analyses),
        profiling_looks=report.num_profiling,
        **metrics,
    )


COLUMNS: dict[str, Callable[[StrategyRow], str]] = {
    "policy": lambda row: row.name,
    "F1 to golden": lambda row: f"{row.accuracy:.3f}",
    "reaches target": lambda row: "yes" if row.holds else "no",
    "energy mJ": lambda row: f"{row.cost.energy_joules * 1e3:.1f}",
    "uplink kB": lambda row: f"{row.cost.uplink_bytes / 1e3:.1f}",
    "compute ms": lambda row: f"{row.cost.compute_s * 1e3:.1f}",
    "requests": lambda row: str(row.looks),
    "to measure settings": lambda row: str(row.profiling_looks),
    "failed": lambda row: str(row.failed),
    "p50 ms": lambda row: f"{row.latency_p50_s * 1e3:.1f}",
    "p95 ms": lambda row: f"{row.latency_p95_s * 1e3:.1f}",
    "settings": lambda row: "; ".join(row.settings),
}


def video_report(run: VideoRun) -> Report:
    """The conditions, and a row for each policy."""
    rows = tuple(tuple(cell(row) for cell in COLUMNS.values()) for row in run.rows)
    grid = Grid(name="policies", header=tuple(COLUMNS), rows=rows, prose="settings")
    sections = [Section("Conditions", [Text(run.notes(), "list")]), Section("Policies", [grid, Sheet("policies", run.rows)])]
    return Report("A video application", sections)
