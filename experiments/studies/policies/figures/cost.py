"""The cost of the policies by term, and by load."""

from __future__ import annotations

import numpy as np

from drlctl.envs.objective import TERMS, TRAINING_TERM
from drlctl.experiments.output import palette
from drlctl.experiments.output.style import COLUMN_INCHES, Figure, add_legend_below
from drlctl.experiments.studies.policies.cost_terms import get_term_label
from drlctl.experiments.studies.policies.figures.data import PlotData, choose_colour, make_policy_rows, write_beside

WIDEST = 2.0
"""Intervals of few seeds can be very long.  They end at this multiple of the largest cost, so that the rest stays visible."""


def draw_cost_by_policy(data: PlotData) -> Figure:
    """Stacked mean cost by term, with the 95 % interval of the sum."""
    names = data.policies
    figure, axes = make_policy_rows(data, names, f"{data.summary.system} cost, 95 % interval", 0.85)
    start = np.zeros(len(names))
    for term in (*TERMS, TRAINING_TERM):
        part = np.array([data.summary.policies[name].cost_terms.get(term, 0.0) for name in names])
        if part.any():
            gains = part < 0  # the value of a training job lowers the cost, and is drawn to the left of 0
            left = np.where(gains, 0.0, start)
            shade = palette.TERMS.get(term, palette.OTHER_TERM)
            bars = axes.barh(range(len(names)), part, left=left, height=0.7, color=shade, label=get_term_label(term))
            for bar in bars:
                bar.set(edgecolor=palette.SOFT, linewidth=0.3)
            start += np.where(gains, 0.0, part)
    widest = WIDEST * max(abs(data.summary.policies[name].cost_mean) for name in names)
    for place, name in enumerate(names):
        policy = data.summary.policies[name]
        low, high = np.clip(policy.cost_ci95, -widest, widest)
        spread = [[max(policy.cost_mean - low, 0.0)], [max(high - policy.cost_mean, 0.0)]]
        axes.errorbar([policy.cost_mean], [place], xerr=spread, fmt="o", markersize=3, color=palette.INK, capsize=2.5, linewidth=1.2)
        write_beside(axes, f"{policy.cost_mean:.3f}", max(high, policy.cost_mean, start[place]), place)
    axes.margins(x=0.17)
    add_legend_below(figure, *axes.get_legend_handles_labels())
    return figure


def draw_cost_by_load(data: PlotData) -> Figure | None:
    """The learned policy and the best heuristic at light, medium and heavy load, and their paired difference."""
    comparison = data.summary.comparison
    if comparison is None or not (rows := comparison.by_load):
        return None
    figure = Figure(figsize=(COLUMN_INCHES, 3.0))
    above, below = figure.subplots(2, 1, sharex=True, height_ratios=[1.5, 1])
    places = np.arange(len(rows))
    pairs = ((comparison.policy, [row.cost for row in rows]), (comparison.reference, [row.reference_cost for row in rows]))
    for shift, (name, costs) in zip((-0.19, 0.19), pairs, strict=True):
        above.bar(places + shift, costs, 0.36, color=choose_colour(data, name), label=name)
    above.set_ylabel("mean cost\nper request")
    above.legend(ncols=2, loc="upper left")
    above.margins(y=0.25)
    widest = WIDEST * max(max(costs) for _, costs in pairs)
    for place, row in zip(places, rows, strict=True):
        difference = row.difference.absolute
        low, high = np.clip((difference.low, difference.high), -widest, widest)
        spread = [[difference.mean - low], [high - difference.mean]]
        below.errorbar([place], [difference.mean], yerr=spread, fmt="o", markersize=3.5, color=palette.INK, capsize=3, linewidth=1.2)
    below.axhline(0, color=palette.SOFT, linewidth=1)
    below.set_ylabel("difference,\n95 % interval")
    below.set_xticks(places, [f"{row.load}\n{row.arrivals_low_per_s} to {row.arrivals_high_per_s}" for row in rows])
    below.set_xlabel("load: requests that arrived in the last second")
    for axes in (above, below):
        axes.grid(axis="x", visible=False)
    figure.align_ylabels()
    return figure
