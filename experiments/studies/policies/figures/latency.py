"""The latency of requests: its distribution, and its parts along a request's path."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from matplotlib.patches import Patch

from drlctl.experiments.output import palette
from drlctl.experiments.output.style import COLUMN_INCHES, Figure, add_legend_below, label_log_axis
from drlctl.experiments.results.records import group_by_policy
from drlctl.experiments.studies.policies.figures.data import PlotData, choose_colour, choose_dash, make_policy_rows, write_beside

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


def draw_latency_distribution(data: PlotData) -> Figure:
    """Share of requests answered within a time; a curve that ends below 100 % has requests without an answer."""
    figure = Figure(figsize=(COLUMN_INCHES, 2.9))
    axes = figure.subplots()
    groups = group_by_policy(data.records)
    for name in reversed(data.policies):
        shade = choose_colour(data, name)
        width = 2.0 if name == data.summary.learned else 1.2
        answered_ms = np.sort([1e3 * record.latency_s for record in groups[name] if not record.failed])
        if len(answered_ms):
            share = 100 * np.arange(1, len(answered_ms) + 1) / len(groups[name])
            axes.step(answered_ms, share, where="post", color=shade, linestyle=choose_dash(data, name), linewidth=width, label=name)
            axes.plot(answered_ms[-1], share[-1], ".", markersize=4, color=shade)
        else:
            axes.plot([], [], color=shade, linestyle=choose_dash(data, name), label=f"{name} (no answers)")
    deadlines_s = {record.deadline_s for record in data.records if record.deadline_s > 0}
    if len(deadlines_s) == 1:
        deadline_ms = 1e3 * deadlines_s.pop()
        axes.axvline(deadline_ms, color=palette.SOFT, linewidth=1)
        axes.annotate("deadline", (deadline_ms, 1.0), (0, 2), ("data", "axes fraction"), "offset points", ha="center", fontsize=7)
    axes.set_xscale("log")
    label_log_axis(axes.xaxis)
    axes.set(xlabel="latency, ms", ylabel="requests answered within it, %", ylim=(0, 101))
    handles, labels = axes.get_legend_handles_labels()
    add_legend_below(figure, handles[::-1], labels[::-1], handlelength=3)
    return figure


def draw_latency_breakdown(data: PlotData) -> Figure | None:
    """Mean latency of answered requests by place and activity; the parts sum to the whole."""
    names = [name for name in data.policies if data.summary.policies[name].latency_parts_s]
    if not names:
        return None
    figure, axes = make_policy_rows(data, names, "mean latency of answered requests, ms", 1.05)
    start = np.zeros(len(names))
    for place, activity, parts in _PATH:
        mean_ms = np.array([1e3 * sum(data.summary.policies[name].latency_parts_s.get(part, 0.0) for part in parts) for name in names])
        if mean_ms.any():
            axes.barh(range(len(names)), mean_ms, left=start, height=0.7, **_make_style(palette.PLACES[place], activity))
        start += mean_ms
    for row, total in enumerate(start):
        write_beside(axes, f"{total:.0f}", total, row)
    axes.margins(x=0.1)
    places = [
        Patch(label="link to the cloud" if place == "wan" else place, **_make_style(shade)) for place, shade in palette.PLACES.items()
    ]
    activities = [Patch(label=activity, **_make_style(palette.PAPER, activity)) for activity in _ACTIVITIES]
    handles = [*places, *activities]
    add_legend_below(figure, handles, [str(handle.get_label()) for handle in handles])
    return figure


def _make_style(shade: str, activity: str = "computing, sending") -> dict[str, Any]:
    return {"facecolor": shade, "hatch": _ACTIVITIES[activity], "edgecolor": palette.choose_hatch_colour(shade), "linewidth": 0.3}
