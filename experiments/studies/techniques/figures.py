"""The figure of how each technique changes latency, accuracy, energy and bytes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from drlctl.experiments.output import palette
from drlctl.experiments.output.style import COLUMN_INCHES, Axes, Figure
from drlctl.experiments.results.stats import Estimate
from drlctl.experiments.studies.techniques.effects import Effect

WIDEST_PERCENT = 150.0
"""Longer bars are cut off here; the number beside a bar is not."""
_PANELS: tuple[tuple[str, bool, Callable[[Effect], Estimate | None]], ...] = (
    ("latency, %", True, lambda effect: effect.change.latency),
    ("accuracy, points", False, lambda effect: effect.change.accuracy),
    ("device energy, %", True, lambda effect: effect.change.energy),
    ("bytes on the links, %", True, lambda effect: _to_estimate(effect.change.link_bytes)),
)
"""(title, whether less is better, value)."""


def draw_technique_changes(effects: Sequence[Effect]) -> Figure:
    """On minus off for each technique, with 95 % intervals where there are some.

    The bars of changes for the worse are hatched.
    """
    figure = Figure(figsize=(COLUMN_INCHES, 1.5 + 0.3 * len(effects)))
    grid = figure.subplots(2, 2, sharey=True)
    for axes, (title, less_is_better, value) in zip(grid.ravel(), _PANELS, strict=True):
        _draw_panel(axes, [value(effect) for effect in effects], less_is_better=less_is_better)
        axes.set_title(title)
    grid[0, 0].set_yticks(np.arange(len(effects)), [effect.technique for effect in effects])
    grid[0, 0].set_ylim(len(effects) - 0.4, -0.6)
    return figure


def _draw_panel(axes: Axes, changes: Sequence[Estimate | None], *, less_is_better: bool) -> None:
    shown = [
        abs(100 * value)
        for change in changes
        if change is not None
        for value in (change.mean, change.low, change.high)
    ]
    widest = min(max([*shown, 1.0]), WIDEST_PERCENT)
    for place, change in enumerate(changes):
        if change is None:
            continue
        middle, low, high = (
            float(np.clip(100 * value, -widest, widest))
            for value in (change.mean, change.low, change.high)
        )
        shade, hatch = (
            (palette.SOFT, "") if (middle < 0) == less_is_better else (palette.PAPER, "//////")
        )
        axes.barh(
            place,
            middle,
            height=0.62,
            color=shade,
            hatch=hatch,
            edgecolor=palette.SOFT,
            linewidth=0.6,
        )
        if high > low:
            axes.plot([low, high], [place, place], color=palette.INK, linewidth=1)

        beside = (max(middle, high, 0.0), place)
        axes.annotate(
            f"{100 * change.mean:+z.1f}",
            beside,
            (2, 0),
            textcoords="offset points",
            va="center",
            fontsize=6,
        )

    axes.axvline(0, color=palette.SOFT, linewidth=0.8)
    axes.set_xlim(-1.05 * widest, 1.8 * widest)
    axes.grid(axis="y", visible=False)
    axes.tick_params(axis="y", length=0)


def _to_estimate(change: float | None) -> Estimate | None:
    if change is None:
        return None
    return Estimate(mean=change, low=change, high=change)
