"""The figures of all levels of edge intelligence, for training and for inference."""

from __future__ import annotations

from collections.abc import Sequence

from drlctl.experiments.output import palette
from drlctl.experiments.output.style import COLUMN_INCHES, Axes, Figure
from drlctl.experiments.studies.levels.claims import PARTS, Finding, Part, values_of
from drlctl.experiments.studies.levels.measures import LevelSummary

_PANELS: tuple[tuple[str, str, dict[Part, tuple[float, str]]], ...] = (
    ("offloaded_bytes", "offloaded", {"training": (1e6, "MB"), "inference": (1e3, "kB")}),
    ("transfer_s", "transfer", {"training": (1.0, "s"), "inference": (1e-3, "ms")}),
    ("compute_s", "compute", {"training": (1.0, "s"), "inference": (1e-3, "ms")}),
    ("device_joules", "device energy", {"training": (1.0, "J"), "inference": (1e-3, "mJ")}),
    ("exposed", "exposed data", {"training": (1e6, "MB"), "inference": (1.0, "0 to 1")}),
    ("wan_bytes", "cloud link", {"training": (1e6, "MB"), "inference": (1e3, "kB")}),
    ("accuracy", "accuracy", {"training": (0.01, "%"), "inference": (0.01, "%")}),
)
"""(quantity, title, unit of each part)."""


def level_bars(summaries: Sequence[LevelSummary], findings: Sequence[Finding]) -> Figure:
    """A panel for each quantity and part, a bar for each level; hatched where it moved against its claim from the level before."""
    figure = Figure(figsize=(COLUMN_INCHES, 7.6))
    grid = figure.subplots(len(_PANELS), len(PARTS), squeeze=False)
    for row, (quantity, title, units) in zip(grid, _PANELS, strict=True):
        for axes, part in zip(row, PARTS, strict=True):
            against = {step.after for one in findings if (one.part, one.quantity) == (part, quantity) for step in one.breaches}
            scale, unit = units[part]
            values = [value / scale for value in values_of(summaries, part, quantity)]
            _panel(axes, [summary.key for summary in summaries], values, against)
            axes.set_title(f"{title}, {unit}", fontsize=7)
    for axes, part in zip(grid[-1], PARTS, strict=True):
        axes.set_xlabel(f"level ({part})")
    return figure


def _panel(axes: Axes, keys: Sequence[str], values: Sequence[float], against: set[str]) -> None:
    for place, (key, value) in enumerate(zip(keys, values, strict=True)):
        shade, hatch = (palette.PAPER, "//////") if key in against else (palette.SOFT, "")
        axes.bar(place, value, width=0.7, color=shade, hatch=hatch, edgecolor=palette.SOFT, linewidth=0.6)
    axes.set_xticks(range(len(keys)), ["C" if key == "cloud" else key for key in keys])
    axes.set_ylim(0, 1.12 * max([*values, 1e-9]))
    axes.grid(axis="x", visible=False)
