"""Plots of the runs in a work folder."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from matplotlib.figure import Figure

from benchmarks.serving.busy_site.results import SiteRun, compute_margin
from benchmarks.serving.busy_site.situations import CAPACITY_PER_S, SITUATIONS

LOAD_ROWS = ("quiet", "near", "over", "2x", "3x")
"""The rows that differ only in their load."""
LINES = {
    "drlctl-degrade": ("drlctl --degrade", "C0o-"),
    "haproxy-overflow": ("HAProxy, overflow to the same variants", "C1o-"),
    "drlctl": ("drlctl, full model only", "C0s--"),
    "haproxy-tuned": ("HAProxy, full model only", "C1s--"),
}
"""System -> its label and style."""


def plot_goodput(runs: Sequence[SiteRun], path: Path) -> None:
    """Draw goodput against load with 95 % intervals.

    It shows the systems that have played all LOAD_ROWS. Without any, it writes nothing.
    """
    figure = Figure((7.2, 3.2), layout="constrained")
    axes = figure.add_subplot(
        xlabel="load, relative to the capacity with the full model",
        ylabel="correct and on time, %",
        ylim=(0, 100),
    )
    loads = [SITUATIONS[row].rate_per_s / CAPACITY_PER_S for row in LOAD_ROWS]
    for system, (label, style) in LINES.items():
        rows = [
            [run.find_goodput() for run in runs if (run.system, run.situation) == (system, row)]
            for row in LOAD_ROWS
        ]
        if all(rows):
            axes.errorbar(
                loads,
                list(map(fmean, rows)),
                list(map(compute_margin, rows)),
                fmt=style,
                label=label,
                capsize=3,
            )

    if axes.has_data():
        axes.legend(loc="lower left", frameon=False)
        axes.spines[["top", "right"]].set_visible(False)
        figure.savefig(path, dpi=150)
