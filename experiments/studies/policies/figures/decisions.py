"""The decisions of the policies: exits and variants, and cuts."""

from __future__ import annotations

from collections import Counter
from typing import Any

import numpy as np

from drlctl.experiments.output import palette
from drlctl.experiments.output.style import COLUMN_INCHES, Figure, add_legend_below
from drlctl.experiments.results.records import group_by_policy
from drlctl.experiments.studies.policies.figures.data import PlotData, choose_colour, make_policy_rows

_HATCHES = ("", "/////", ".....", "xxxx")
_PANELS_PER_ROW = 4
_AREA = 130.0
"""Area of a circle that stands for all requests, in square points."""


def draw_exits(data: PlotData) -> Figure | None:
    """Share of requests by exit and variant of the model."""
    kinds = {(share.exit, share.variant) for policy in data.summary.policies.values() for share in policy.decisions}
    last = max((exit for exit, _ in kinds), default=0)
    variants = sorted({variant for _, variant in kinds})
    styles = {
        _format_label(exit, variant): {
            "facecolor": (shade := palette.EXITS[(last - exit) % len(palette.EXITS)]),
            "edgecolor": palette.choose_hatch_colour(shade),
            "hatch": _HATCHES[variants.index(variant) % len(_HATCHES)],
        }
        for exit, variant in sorted(kinds)
    }
    return _draw_bars(data, styles)


def draw_cuts(data: PlotData) -> Figure | None:
    """One panel per policy: the share of requests at each pair of cuts (p, q) is the area of a circle."""
    groups = {
        name: [record.decision for record in rows if record.decision is not None] for name, rows in group_by_policy(data.records).items()
    }
    names = [name for name in data.policies if groups[name]]
    if not names:
        return None
    end = max(decision.cuts[1] for name in names for decision in groups[name])
    columns = min(_PANELS_PER_ROW, len(names))
    rows = -(-len(names) // columns)
    figure = Figure(figsize=(COLUMN_INCHES, 0.4 + 0.95 * rows))
    panels = figure.subplots(rows, columns, sharex=True, sharey=True, squeeze=False).ravel()
    for axes, name in zip(panels, names, strict=False):
        counts = Counter(decision.cuts for decision in groups[name])
        p, q = np.array(list(counts)).T
        share = np.array(list(counts.values())) / len(groups[name])
        axes.plot([0, end], [0, end], color=palette.GRID, linewidth=1, zorder=0)
        axes.scatter(p, q, s=_AREA * share, color=choose_colour(data, name), alpha=0.8, linewidths=0, clip_on=False)
        axes.set_title(name, fontsize=7, fontweight="bold" if name == data.summary.learned else "normal")
        axes.set(xlim=(-1, end + 1), ylim=(-1, end + 1), box_aspect=1)
    for axes in panels[len(names) :]:
        axes.set_axis_off()
    figure.supxlabel("p: stages on the device", fontsize=8)
    figure.supylabel("q: on device and edge", fontsize=8)
    return figure


def _format_label(exit: int, variant: str) -> str:
    return f"exit {exit}, {variant}"


def _draw_bars(data: PlotData, styles: dict[str, dict[str, Any]]) -> Figure | None:
    """A horizontal bar to 100 % for each policy, with a segment for each exit and variant in `styles`."""
    decisions = {name: policy.decisions for name, policy in data.summary.policies.items() if policy.decisions}
    if not decisions:
        return None
    figure, axes = make_policy_rows(data, list(decisions), "share of requests, %", 1.0)
    start = np.zeros(len(decisions))
    for key, style in styles.items():
        part = np.array(
            [
                100 * sum(share.fraction for share in shares if _format_label(share.exit, share.variant) == key)
                for shares in decisions.values()
            ]
        )
        axes.barh(range(len(decisions)), part, left=start, height=0.7, linewidth=0, label=key, **style)
        # A hatch has the colour of its bar's edge, so the outline is a second bar.
        axes.barh(range(len(decisions)), part, left=start, height=0.7, linewidth=0.4, color="none", edgecolor=palette.SOFT)
        start += part
    axes.set_xlim(0, 100)
    add_legend_below(figure, *axes.get_legend_handles_labels())
    return figure
