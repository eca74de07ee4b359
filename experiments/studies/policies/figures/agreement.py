"""Predicted and simulated latency against the measured one."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

import numpy as np

from drlctl.experiments.output import palette
from drlctl.experiments.output.style import COLUMN_INCHES, Figure, add_legend_below, label_log_axis
from drlctl.experiments.results.records import Record, group_by_policy
from drlctl.experiments.studies.policies.figures.data import PlotData, choose_colour

BAND = 1.25
"""The grey band covers predicted or simulated latencies within this factor of the measured latency."""


def draw_against_measured(data: PlotData, kind: Literal["predicted", "simulated"]) -> Figure | None:
    """A dot for each answered request whose latency the cost model predicted, or whose decision the simulator replayed."""
    groups = group_by_policy(data.records)
    dots = {name: _pair_latencies(groups[name], f"{kind}_latency_s") for name in data.policies}
    everything = np.concatenate(list(dots.values()))
    if not len(everything):
        return None
    figure = Figure(figsize=(COLUMN_INCHES, 3.5))
    axes = figure.subplots()
    low = everything.min() / BAND
    high = everything.max() * BAND
    axes.fill_between([low, high], [low / BAND, high / BAND], [low * BAND, high * BAND], color=palette.GRID, linewidth=0)
    axes.plot([low, high], [low, high], color=palette.SOFT, linewidth=1)
    for name, pairs in dots.items():
        if len(pairs):  # as pixels in PDF and SVG too, because there are thousands
            axes.scatter(
                pairs[:, 1], pairs[:, 0], s=4, alpha=0.5, linewidths=0, color=choose_colour(data, name), label=name, rasterized=True
            )
    error = np.median(np.abs(everything[:, 0] / everything[:, 1] - 1))
    axes.annotate(f"median error {error:.0%}", (0.03, 0.97), xycoords="axes fraction", va="top")
    axes.set(xscale="log", yscale="log", xlim=(low, high), ylim=(low, high), box_aspect=1)
    axes.set(xlabel="measured latency, ms", ylabel=f"{kind} latency, ms")
    for axis in (axes.xaxis, axes.yaxis):
        label_log_axis(axis)
    add_legend_below(figure, *axes.get_legend_handles_labels(), markerscale=2.5, handletextpad=0.1)
    return figure


def _pair_latencies(records: Iterable[Record], field: str) -> np.ndarray:
    """Expected and measured latency in ms, [N, 2], of the answered requests for which both are above 0."""
    pairs = np.array([(getattr(record, field) or 0.0, record.latency_s) for record in records if not record.failed]).reshape(-1, 2)
    return 1e3 * pairs.compress((pairs > 0).all(axis=1), axis=0)
