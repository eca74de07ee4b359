"""The picture of the comparison with and without drlctl: one bar for each request of an episode."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from itertools import groupby

import numpy as np

from drlctl.experiments.compare.report.figures.data import PlotData, find_uplink_rates
from drlctl.experiments.compare.report.gains import DRLCTL, format_shares, name_correct_column
from drlctl.experiments.compare.report.summary import Summary
from drlctl.experiments.output import palette
from drlctl.experiments.output.style import PAGE_INCHES, Axes, Figure, Patch, add_legend_below
from drlctl.experiments.results.records import Record
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S, GRID_S

EXACT, DEGRADED, MISSED = "#14776f", "#9bd4c9", "#e0603c"
LEGEND = {
    EXACT: "on time, full model",
    DEGRADED: "on time, smaller model or image",
    MISSED: "late or lost",
}
WEAK_SHARE = 0.1
"""Below this share of its median rate, a link counts as weak."""
LEAST_NAMED_SHARE = 0.08
"""A shorter share of the episode has no room for the name of the link's state."""
COLUMNS_X = (0.18, 0.7)
"""The centres of the two columns of percentages, in widths of their area."""
HEADER_Y = -0.75
NARROW_NAME_CHARS = 13
CHARS_PER_INCH = 17
"""Of the title."""


def draw_gains(
    data: PlotData, records: Sequence[Record], width_inches: float = PAGE_INCHES
) -> Figure | None:
    """The first device's requests in the first live episode, and the figures of all episodes.

    A narrower figure has no room for those figures.
    """
    summary = data.summary
    rows = summary.with_and_without
    shown = [each for each in records if each.seed == summary.seeds[0] and each.device == 0]
    if not rows or not shown:
        return None

    figure = Figure(figsize=(width_inches, 1.5 + 0.32 * len(rows)))
    is_narrow = width_inches < PAGE_INCHES
    if is_narrow:
        axes = figure.subplots()
    else:
        axes, columns = figure.subplots(1, 2, sharey=True, width_ratios=(3.3, 1))
        _write_shares(columns, summary)
    for y, row in enumerate(rows):
        _draw_requests(axes, y, [each for each in shown if each.policy == row.policy])

    axes.margins(x=0.005)
    axes.autoscale_view()
    axes.set(xlim=axes.get_xlim(), ylim=(len(rows) - 0.5, -1.1), xlabel="arrival time, s")
    _shade_link(axes, data, until_s=max(each.arrival_s for each in shown), is_narrow=is_narrow)

    names = [textwrap.fill(row.name, NARROW_NAME_CHARS) if is_narrow else row.name for row in rows]
    labels = axes.set_yticks(range(len(rows)), names, fontsize=8)
    labels[[row.name for row in rows].index(DRLCTL)].label1.set_fontweight("bold")
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)
    axes.grid(visible=False)

    figure.suptitle(
        textwrap.fill(
            _write_title(data, has_shares=not is_narrow), int(CHARS_PER_INCH * width_inches)
        )
    )
    add_legend_below(figure, [Patch(color=colour) for colour in LEGEND], list(LEGEND.values()))
    return figure


def _draw_requests(axes: Axes, y: int, records: Sequence[Record]) -> None:
    """A bar for each request, from its arrival to just before the next one."""
    if not records:  # the episode has failed
        return
    arrivals_s = np.array([record.arrival_s for record in records])
    mean_gap_s = arrivals_s[-1] / len(records)
    gaps_s = np.minimum(np.diff(arrivals_s, append=np.inf), mean_gap_s)
    bars = list(zip(arrivals_s, 0.8 * gaps_s, strict=True))
    axes.broken_barh(bars, (y - 0.3, 0.6), facecolors=list(map(_choose_colour, records)))


def _choose_colour(record: Record) -> str:
    if record.missed:
        return MISSED
    return DEGRADED if record.losses else EXACT


def _write_shares(axes: Axes, summary: Summary) -> None:
    axes.set_axis_off()
    for y, row in enumerate(summary.with_and_without):
        _write_columns(axes, y, format_shares(row), is_bold=row.name == DRLCTL)
    _write_columns(axes, HEADER_Y, ("on time", name_correct_column(summary)), is_bold=False)


def _write_columns(axes: Axes, y: float, texts: Sequence[str], *, is_bold: bool) -> None:
    weight = "bold" if is_bold else "normal"
    for x, text in zip(COLUMNS_X, texts, strict=True):
        axes.text(x, y, text, ha="center", va="center", weight=weight)


def _shade_link(axes: Axes, data: PlotData, until_s: float, *, is_narrow: bool) -> None:
    """Shade and name the times in which an emulated uplink is weak or down."""
    trace = find_uplink_rates(data, data.summary.seeds[0])
    if trace is None:
        return
    rates = np.resize(trace, int(until_s / GRID_S) + 1)
    is_down = rates <= FLOOR_BYTES_PER_S
    is_weak = rates < WEAK_SHARE * np.median(rates)

    names = ["outage", "weak" if is_narrow else "weak link"]
    start_s = 0.0
    for state, steps in groupby(np.select([is_down, is_weak], names, "")):
        length_s = GRID_S * len(list(steps))
        if state:
            axes.axvspan(start_s, start_s + length_s, color=palette.GRID, linewidth=0, zorder=0)
        if length_s >= LEAST_NAMED_SHARE * until_s:
            axes.text(start_s + length_s / 2, HEADER_Y, state, ha="center", va="center", size=7)
        start_s += length_s


def _write_title(data: PlotData, *, has_shares: bool) -> str:
    scenario = data.scenario
    num_episodes = len(data.summary.seeds)
    title = (
        f"{scenario.model} on live nodes. Each bar is one request, with an SLO of"
        f" {1e3 * scenario.workload.deadline_s:g} ms."
    )
    if has_shares and num_episodes > 1:
        title += f" The percentages cover {num_episodes} episodes."

    conditions = []
    if data.summary.emulation:
        conditions.append("Speeds or links are emulated.")
    if scenario.topology.stretch != 1:
        conditions.append(f"All times are stretched by {scenario.topology.stretch:g}.")
    if data.summary.is_unlabelled:
        conditions.append("Agreeing means predicting the same as the full model.")
    return " ".join([title, *conditions])
