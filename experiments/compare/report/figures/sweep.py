"""The cost, misses, latency and energy of policies against the swept key."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from drlctl.experiments.compare.report.summary import PolicySummary, Summary
from drlctl.experiments.output.palette import choose_policy_colour
from drlctl.experiments.output.style import PAGE_INCHES, Axes, Figure, add_legend_below
from drlctl.experiments.results.metrics import METRICS, Metric

MARKERS = "os^Dv<"
"""One for each curve, so that they differ without colour too."""
LOG_FROM_RATIO = 20
"""Values that span this factor get a logarithmic axis."""
PANELS = {
    "cost_mean": "mean cost of a request",
    "miss_fraction": "missed deadlines (%)",
    "latency_p50_s": "median latency (ms)",
    "energy_joules_mean": "modelled device energy (mJ)",
}
"""The key of each metric that is drawn -> the label of its axis."""


def draw_sweep(
    key: str,
    summaries: Mapping[str, Summary],
    names: Sequence[str],
    width_inches: float = PAGE_INCHES,
) -> Figure:
    """The PANELS, with a curve for the trained policies and the first others of `names`."""
    num_columns = 2 if width_inches >= PAGE_INCHES else 1
    num_rows = len(PANELS) // num_columns
    figure = Figure(figsize=(width_inches, 2.2 * num_rows + 0.5))
    panels = figure.subplots(num_rows, num_columns).ravel()
    positions, scale = _place(list(summaries))
    points = sorted(zip(positions, summaries.values(), strict=True), key=lambda point: point[0])

    first = next(iter(summaries.values()))
    trained = {
        first.learned,
        *(name for name, policy in first.policies.items() if policy.trainings > 1),
    }
    drawn = sorted(names, key=lambda name: name not in trained)[: len(MARKERS)]
    metrics = {metric.key: metric for metric in METRICS}
    for axes, (metric_key, label) in zip(panels, PANELS.items(), strict=True):
        axes.set(xlabel=key, ylabel=label, xscale=scale)
        axes.set_xticks(positions, labels=list(summaries))
        axes.minorticks_off()
        for name, marker in zip(drawn, MARKERS, strict=False):
            found = [
                (x, summary.policies[name]) for x, summary in points if name in summary.policies
            ]
            colour = choose_policy_colour(name, names, first.learned)
            _draw_curve(axes, metrics[metric_key], found, colour, marker)

    add_legend_below(figure, panels[0].get_lines(), drawn)
    return figure


def _draw_curve(
    axes: Axes,
    metric: Metric,
    points: Sequence[tuple[float, PolicySummary]],
    colour: str,
    marker: str,
) -> None:
    """Draw one policy. An unknown value leaves a gap, and the cost has its 95 % intervals."""
    x = [position for position, _ in points]
    values = np.array([getattr(policy, metric.key) for _, policy in points], float)
    shown = metric.unit.per_si * values
    axes.plot(x, shown, color=colour, marker=marker, markersize=3.5, linewidth=1.2)
    if metric.key == "cost_mean":
        low, high = np.array([policy.cost_ci95 for _, policy in points]).T
        axes.fill_between(x, low, high, color=colour, alpha=0.15, linewidth=0)


def _place(values: Sequence[str]) -> tuple[list[float], str]:
    """The position of each value, and the scale of their axis.

    Values that are not plain numbers are evenly spaced.
    """
    try:
        numbers = [float(value) for value in values]
    except ValueError:
        return list(map(float, range(len(values)))), "linear"
    return numbers, "log" if 0 < LOG_FROM_RATIO * min(numbers) <= max(numbers) else "linear"
