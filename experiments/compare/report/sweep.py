"""The report of a sweep: simulated comparisons of the same policies for each value of a key."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from drlctl.experiments.compare.report.conclusions import write_headline
from drlctl.experiments.compare.report.cost_terms import describe_own_price
from drlctl.experiments.compare.report.episodes import make_row
from drlctl.experiments.compare.report.summary import Summary, load_summary
from drlctl.experiments.results.metrics import COST
from drlctl.experiments.results.runs import RunFolder
from drlctl.runtime.console.report import Block, Cell, Grid, Plot, Report, Section, Sheet, Text
from drlctl.runtime.storage.files import read_json

if TYPE_CHECKING:
    from matplotlib.figure import Figure

SWEEP_NAME = "sweep.json"
CAPTION = (
    "The cost has 95 % intervals over episodes and training seeds. The median latency has no value"
    " where most requests miss their deadline. Of many policies, only the cheapest are drawn."
)


class Sweep(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of sweep.json."""

    key: str
    runs: dict[str, str]
    """Value, as the user wrote it -> the subfolder with its comparison."""


def read_sweep(folder: RunFolder) -> tuple[str, dict[str, Summary]]:
    """The swept key, and the summary for each of its values. Raises InvalidInput."""
    sweep = read_json(folder.path / SWEEP_NAME, Sweep, "the description of a sweep")
    return sweep.key, {
        value: load_summary(RunFolder(folder.path / run).summary)
        for value, run in sweep.runs.items()
    }


def make_sweep_report(key: str, summaries: Mapping[str, Summary]) -> Report:
    """A table of the costs, a plot of four metrics, and all metrics as sweep.csv."""
    first = next(iter(summaries.values()))
    simulators = " or ".join(sorted({str(summary.simulator) for summary in summaries.values()}))
    setting = (
        f"{first.scenario}: {len(first.seeds)} episodes for each value of {key}, SIMULATED in the"
        f" {simulators} simulator"
    )
    legend = (
        f"mean cost of a request, and its difference from {first.reference}; * marks a difference"
        " whose 95 % interval excludes 0"
    )
    rows = [
        {key: value, "policy": name, **make_row(policy)}
        for value, summary in summaries.items()
        for name, policy in summary.policies.items()
    ]

    names = _rank_policies(summaries)
    grid = Grid(
        name="sweep",
        source="simulated",
        header=(key, *summaries),
        rows=tuple(
            (name, *(_make_cell(summary, name) for summary in summaries.values())) for name in names
        ),
    )
    plot = Plot(
        name="sweep",
        title=f"Cost, misses, latency and energy by {key}",
        caption=CAPTION,
        draw=partial(_draw, key, summaries, names),
        source="simulated",
        draw_narrow=partial(_draw, key, summaries, names, is_narrow=True),
    )
    blocks: list[Block] = [
        Text([setting, *describe_own_price(first.own_price)]),
        Text([write_headline(first)] if first.is_refuted else [], "headline"),
        grid,
        Text([] if first.is_refuted else [legend], "soft"),
        plot,
        Sheet("sweep", rows),
    ]
    return Report(f"Offloading policies on {first.scenario}, by {key}", [Section("", blocks)])


def _rank_policies(summaries: Mapping[str, Summary]) -> list[str]:
    """All policies by their mean rank, the cheapest first.

    A privacy limit may leave a policy out for some values.
    """
    ranks: dict[str, list[int]] = {}
    for summary in summaries.values():
        for rank, name in enumerate(summary.policies):
            ranks.setdefault(name, []).append(rank)
    return sorted(ranks, key=lambda name: sum(ranks[name]) / len(ranks[name]))


def _make_cell(summary: Summary, name: str) -> Cell:
    policy = summary.policies.get(name)
    if policy is None:
        return Cell("")
    text = COST.write(policy.cost_mean)
    if policy.difference is not None:
        mark = "" if policy.difference.verdict == "unclear" else "*"
        text += f" ({policy.difference.text}{mark})"
    least = next(iter(summary.policies.values())).cost_mean
    is_cheapest = COST.write(policy.cost_mean) == COST.write(least)
    return Cell(text, best=is_cheapest and not summary.is_refuted)


def _draw(
    key: str, summaries: Mapping[str, Summary], names: list[str], *, is_narrow: bool = False
) -> Figure:
    from drlctl.experiments.compare.report.figures.sweep import draw_sweep
    from drlctl.experiments.output.style import PAGE_INCHES, PHONE_INCHES

    return draw_sweep(key, summaries, names, PHONE_INCHES if is_narrow else PAGE_INCHES)
