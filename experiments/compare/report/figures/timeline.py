"""The timeline of one episode: load and bandwidth, and two policies' actions and latencies.

The latencies are drawn against the SLO.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np

from drlctl.experiments.compare.report.figures.data import (
    PlotData,
    choose_colour,
    find_uplink_rates,
)
from drlctl.experiments.compare.report.traces import TracedRequest
from drlctl.experiments.output import palette
from drlctl.experiments.output.style import PAGE_INCHES, Axes, Figure, add_legend_below
from drlctl.experiments.results.columns import ChosenAction
from drlctl.runtime.transport.link_rates import GRID_S

NUM_LOAD_BINS = 24
LEAST_MBITS = 0.01
"""An outage is drawn at this bandwidth, because the axis is logarithmic."""
ROW_INCHES = 0.19
Episodes = Mapping[str, Sequence[TracedRequest]]
"""Policy -> its requests in the same episode."""


def _name_partition(action: ChosenAction) -> str:
    if "+" in action.placement:
        return f"{action.placement} at {action.decision.cuts[0] or action.decision.cuts[1]}"
    return f"{action.placement} only"


PANELS: dict[str, Callable[[ChosenAction], str | int | None]] = {
    "partition\npoint": _name_partition,
    "exit": lambda action: action.decision.exit,
    "variant": lambda action: action.decision.variant,
    "local steps\nper round": lambda action: action.decision.tau,
}
"""Title -> the row of an action in that panel; None if the action does not set it."""


def draw_timeline(data: PlotData, width_inches: float = PAGE_INCHES) -> Figure:
    """The first episode of the learned policy and the best baseline, or else of the best two."""
    summary = data.summary
    if summary.comparison is None:
        names = sorted(summary.policies, key=lambda name: name != summary.learned)[:2]
    else:
        names = [summary.comparison.policy, summary.comparison.reference]
    first = data.traces[names[0]]
    # A policy that has lost this episode has the trace of another one.
    episodes = {
        name: data.traces[name].requests for name in names if data.traces[name].seed == first.seed
    }
    actions = [
        request.action for requests in episodes.values() for request in requests if request.action
    ]
    chosen = {
        title: {row for row in map(find_row, actions) if row is not None}
        for title, find_row in PANELS.items()
    }
    panels = {title: sorted(rows) for title, rows in chosen.items() if rows}
    heights = [0.55, 0.55, *(ROW_INCHES * max(2, len(rows)) for rows in panels.values()), 1.1]
    figure = Figure(figsize=(width_inches, sum(heights) + 1.0))
    load, bandwidth, *action_axes, latency = figure.subplots(
        len(heights), sharex=True, height_ratios=heights
    )

    counts, edges_s = np.histogram([request.arrival_s for request in first.requests], NUM_LOAD_BINS)
    load.stairs(counts / np.diff(edges_s), edges_s, fill=True, color=palette.SOFT, alpha=0.5)
    _draw_bandwidth(bandwidth, data, first.seed, edges_s[-1])
    for axes, (title, rows) in zip(action_axes, panels.items(), strict=True):
        _draw_actions(axes, data, episodes, title, rows)
    _draw_latencies(latency, data, episodes)

    for axes, title in zip(
        figure.axes, ["load,\nrequests/s", "uplink,\nMbit/s", *panels, "latency,\nms"], strict=True
    ):
        axes.set_ylabel(title, rotation=0, ha="right", va="center", labelpad=6)
        axes.margins(x=0.01)
    latency.set_xlabel(f"arrival time in a {summary.system} episode, s")
    figure.align_ylabels()
    add_legend_below(figure, *latency.get_legend_handles_labels())
    return figure


def _draw_bandwidth(axes: Axes, data: PlotData, seed: int, until_s: float) -> None:
    rates = find_uplink_rates(data, seed)
    if rates is None:
        axes.set_yticks([])
        axes.annotate("not recorded", (0.5, 0.4), xycoords="axes fraction", ha="center")
        return

    times_s = np.arange(0, until_s, GRID_S)
    mbits = np.maximum(8e-6 * np.resize(rates, len(times_s)), LEAST_MBITS)
    axes.semilogy(times_s, mbits, color=palette.SOFT)

    # Includes a power of ten, also for a constant rate.
    axes.set_ylim(mbits.min() / 4, mbits.max() * 4)
    axes.minorticks_off()
    axes.yaxis.set_major_formatter("{x:g}")


def _draw_actions(
    axes: Axes, data: PlotData, episodes: Episodes, title: str, rows: Sequence[object]
) -> None:
    """A tick for each request. The first policy has the upper half of a row."""
    for shift, (name, requests) in zip((0.2, -0.2), episodes.items(), strict=False):
        for place, row in enumerate(rows):
            times_s = [
                request.arrival_s
                for request in requests
                if request.action and PANELS[title](request.action) == row
            ]
            axes.vlines(
                times_s,
                place + shift - 0.18,
                place + shift + 0.18,
                color=choose_colour(data, name),
                linewidth=1.2,
            )

    axes.set_yticks(range(len(rows)), map(str, rows))
    axes.set_ylim(-0.6, len(rows) - 0.4)


def _draw_latencies(axes: Axes, data: PlotData, episodes: Episodes) -> None:
    for name, requests in episodes.items():
        for missed, marker, label in ((False, ".", name), (True, "x", None)):
            points = [
                (request.arrival_s, 1e3 * request.latency_s)
                for request in requests
                if request.missed == missed
            ]
            axes.plot(
                *np.reshape(points, (-1, 2)).T,
                marker,
                markersize=4,
                alpha=0.8,
                color=choose_colour(data, name),
                label=label,
            )

    axes.axhline(
        1e3 * data.scenario.workload.deadline_s,
        color=palette.INK,
        linestyle="--",
        linewidth=0.8,
        label="SLO",
    )
    axes.plot([], [], "x", markersize=4, color=palette.INK, label="late or failed")
    axes.set_ylim(bottom=0)
