"""Predicted and simulated latency against the measured one."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import numpy as np

from drlctl.experiments.output import palette
from drlctl.experiments.output.style import COLUMN_INCHES, Axes, Figure, legend_below, plain_log
from drlctl.experiments.results.records import Record, by_policy
from drlctl.experiments.studies.policies.figures.data import PlotData, colour

BAND = 1.25
"""The grey band holds expectations within this factor of the measured latency."""


def predicted_latency(data: PlotData) -> Figure | None:
    """A dot for each answered request whose latency the cost model predicted when the policy decided."""
    return _scatter(data, lambda record: record.predicted_latency_s, "predicted latency, ms")


def simulated_latency(data: PlotData) -> Figure | None:
    """A dot for each answered request whose decision was replayed in the simulator."""
    return _scatter(data, lambda record: record.simulated_latency_s, "simulated latency, ms")


def _scatter(data: PlotData, expected: Callable[[Record], float | None], label: str) -> Figure | None:
    everything = np.array(_pairs(data.records, expected))
    if not len(everything):
        return None
    figure = Figure(figsize=(COLUMN_INCHES, 3.5))
    axes = figure.subplots()
    low, high = everything.min() * 0.8, everything.max() * 1.25
    axes.fill_between([low, high], [low / BAND, high / BAND], [low * BAND, high * BAND], color=palette.GRID, linewidth=0)
    axes.plot([low, high], [low, high], color=palette.SOFT, linewidth=1)
    _dots(axes, data, expected)
    error = np.median(np.abs(everything[:, 0] / everything[:, 1] - 1))
    axes.annotate(f"median error {error:.0%}", (0.03, 0.97), xycoords="axes fraction", va="top")
    axes.set(xscale="log", yscale="log", xlim=(low, high), ylim=(low, high), box_aspect=1, xlabel="measured latency, ms", ylabel=label)
    for axis in (axes.xaxis, axes.yaxis):
        plain_log(axis)
    legend_below(figure, *axes.get_legend_handles_labels(), markerscale=2.5, handletextpad=0.1)
    return figure


def _dots(axes: Axes, data: PlotData, expected: Callable[[Record], float | None]) -> None:
    groups = by_policy(data.records)
    for name in data.policies:
        pairs = np.array(_pairs(groups[name], expected)).reshape(-1, 2)
        if len(pairs):  # as pixels in PDF and SVG too, because there are thousands
            axes.scatter(pairs[:, 1], pairs[:, 0], s=4, alpha=0.5, linewidths=0, color=colour(data, name), label=name, rasterized=True)


def _pairs(records: Iterable[Record], expected: Callable[[Record], float | None]) -> list[tuple[float, float]]:
    """(expected, measured) latency in ms of the answered requests that have both."""
    pairs = []
    for record in records:
        value = expected(record)
        if value is not None and value > 0 and record.latency_s > 0 and not record.failed:
            pairs.append((1e3 * value, 1e3 * record.latency_s))
    return pairs
