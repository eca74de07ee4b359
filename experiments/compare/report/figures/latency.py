"""The latency of requests: its distribution, and its parts along a request's path."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from drlctl.experiments.compare.report.figures.data import PlotData, choose_colour, choose_dash
from drlctl.experiments.output import palette
from drlctl.experiments.output.style import COLUMN_INCHES, Figure, Patch, add_legend_below

MAX_CURVES = 8
_ACTIVITIES = {"computing, sending": "", "waiting": "/////", "other work": "..."}
"""Activity -> its hatch pattern."""


class _Segment(NamedTuple):
    place: str
    activity: str
    parts: tuple[str, ...]
    """Keys of `PolicySummary.latency_parts_s`."""


def _list_segments(tier: str, *others: str) -> list[_Segment]:
    other = (*others, *(f"{part} {tier}" for part in ("reuse", "codec", "serialise")))
    return [
        _Segment(tier, "waiting", (f"queue {tier}",)),
        _Segment(tier, "computing, sending", (f"compute {tier}",)),
        _Segment(tier, "other work", other),
    ]


_PATH = (
    *_list_segments("device", "client", "preprocess", "decision", "postprocess"),
    _Segment("uplink", "computing, sending", ("transfer uplink",)),
    *_list_segments("edge"),
    _Segment("wan", "computing, sending", ("transfer wan",)),
    *_list_segments("cloud"),
)
"""All parts of a latency, in the order in which a request meets them."""


def draw_latency_cdf(data: PlotData) -> Figure:
    """The latency CDF up to the SLO, for the learned policy and the best others."""
    figure = Figure(figsize=(COLUMN_INCHES, 2.7))
    axes = figure.subplots()
    summary = data.summary
    for name in sorted(summary.policies, key=lambda name: name != summary.learned)[:MAX_CURVES]:
        latencies_ms = 1e3 * np.array(data.traces[name].quantiles_s)
        percent = np.linspace(
            0, 100 * (1 - summary.policies[name].miss_fraction), len(latencies_ms)
        )
        axes.plot(
            latencies_ms,
            percent,
            color=choose_colour(data, name),
            linestyle=choose_dash(data, name),
            label=name,
        )

    axes.axvline(
        1e3 * data.scenario.workload.deadline_s,
        color=palette.INK,
        linestyle="--",
        linewidth=0.8,
        label="SLO",
    )
    axes.set(xlabel="latency, ms", ylabel="requests, %", xlim=(0, None), ylim=(0, 101))
    add_legend_below(figure, *axes.get_legend_handles_labels(), handlelength=2.4)
    return figure


def draw_latency_breakdown(data: PlotData) -> Figure | None:
    """Mean latency of answered requests by place and activity; the parts sum to the whole."""
    names = [name for name, policy in data.summary.policies.items() if policy.latency_parts_s]
    if not names:
        return None

    figure = Figure(figsize=(COLUMN_INCHES, 1.05 + 0.2 * len(names)))
    axes = figure.subplots()
    axes.set_xlabel("mean latency, ms")
    axes.invert_yaxis()
    parts_by_policy = [data.summary.policies[name].latency_parts_s for name in names]
    start = np.zeros(len(names))
    for place, activity, parts in _PATH:
        means_s = [sum(own.get(part, 0.0) for part in parts) for own in parts_by_policy]
        mean_ms = 1e3 * np.array(means_s)
        if mean_ms.any():
            axes.barh(
                names,
                mean_ms,
                left=start,
                height=0.7,
                **_make_style(palette.PLACES[place], activity),
            )
        start += mean_ms

    places = [
        Patch(label="link to the cloud" if place == "wan" else place, **_make_style(shade))
        for place, shade in palette.PLACES.items()
    ]
    activities = [
        Patch(label=activity, **_make_style(palette.SOFT, activity)) for activity in _ACTIVITIES
    ]
    handles = [*places, *activities]
    add_legend_below(figure, handles, [str(handle.get_label()) for handle in handles])
    return figure


def _make_style(shade: str, activity: str = "computing, sending") -> dict[str, Any]:
    return {
        "facecolor": shade,
        "hatch": _ACTIVITIES[activity],
        "edgecolor": palette.choose_hatch_colour(shade),
        "linewidth": 0.3,
    }
