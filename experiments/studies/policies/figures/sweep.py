"""The cost of policies against the swept key."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from drlctl.experiments.output.palette import choose_policy_colour
from drlctl.experiments.output.style import COLUMN_INCHES, Figure, add_legend_below
from drlctl.experiments.studies.policies.summary import Summary

MARKERS = "os^Dv<"
"""One for each curve, so that they differ without colour too."""
LOG_FROM_RATIO = 20
"""Values that span this factor get a logarithmic axis."""


def draw_sweep(key: str, summaries: Mapping[str, Summary], names: Sequence[str]) -> Figure:
    """A curve with 95 % intervals for the trained policies and the first others of `names`."""
    figure = Figure(figsize=(COLUMN_INCHES, 2.9))
    axes = figure.subplots()
    positions, scale = _place(list(summaries))
    axes.set(xlabel=key, ylabel="mean cost of a request", xscale=scale)
    axes.set_xticks(positions, labels=list(summaries))
    axes.minorticks_off()

    first = next(iter(summaries.values()))
    trained = {
        first.learned,
        *(name for name, policy in first.policies.items() if policy.trainings > 1),
    }
    drawn = sorted(names, key=lambda name: name not in trained)[: len(MARKERS)]
    points = sorted(zip(positions, summaries.values(), strict=True), key=lambda point: point[0])
    for name, marker in zip(drawn, MARKERS, strict=False):
        found = [
            (position, summary.policies[name])
            for position, summary in points
            if name in summary.policies
        ]
        x, mean, low, high = np.array(
            [(position, policy.cost_mean, *policy.cost_ci95) for position, policy in found]
        ).T
        colour = choose_policy_colour(name, names, first.learned)
        axes.plot(x, mean, color=colour, marker=marker, markersize=3.5, linewidth=1.2, label=name)
        axes.fill_between(x, low, high, color=colour, alpha=0.15, linewidth=0)
    add_legend_below(figure, *axes.get_legend_handles_labels())
    return figure


def _place(values: Sequence[str]) -> tuple[list[float], str]:
    """The position of each value, and the scale of their axis.

    Values that are not plain numbers are evenly spaced.
    """
    try:
        numbers = [float(value) for value in values]
    except ValueError:
        return list(map(float, range(len(values)))), "linear"
    return numbers, "log" if 0 < LOG_FROM_RATIO * min(numbers) <= max(numbers) else "linear"
