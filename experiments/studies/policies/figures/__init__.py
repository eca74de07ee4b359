"""The figures of a report.  Importing this needs matplotlib, the `[report]` extra; MissingExtra says so otherwise."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import msgspec

from drlctl.agents.learned.bundle import MANIFEST_NAME
from drlctl.agents.training.folder import BUNDLE_NAME, CURVE_NAME, read_curve
from drlctl.experiments.output.report import Plot
from drlctl.experiments.output.style import Figure
from drlctl.experiments.results.records import Record
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.policies.figures.agreement import BAND, draw_against_measured
from drlctl.experiments.studies.policies.figures.cost import draw_cost_by_load, draw_cost_by_policy
from drlctl.experiments.studies.policies.figures.data import PlotData
from drlctl.experiments.studies.policies.figures.decisions import draw_cuts, draw_exits
from drlctl.experiments.studies.policies.figures.latency import draw_latency_breakdown, draw_latency_distribution
from drlctl.experiments.studies.policies.figures.learning import draw_learning_curve
from drlctl.experiments.studies.policies.summary import Summary
from drlctl.runtime.files import read_json


class _Scores(msgspec.Struct, frozen=True):
    """The field of a bundle's manifest that is the same in every schema."""

    scores: dict[str, float] = {}


def make_run_plots(folder: RunFolder, summary: Summary, live: Summary | None, records: Sequence[Record]) -> list[Plot]:
    """The figures of a run.  `records` are those of the live check `live`, if there is one.  Raises InvalidInput for corrupt files."""
    manifest = folder.training / BUNDLE_NAME / MANIFEST_NAME
    data = PlotData(
        summary=summary,
        records=records,
        curve=read_curve(folder.training / CURVE_NAME),
        scores=read_json(manifest, _Scores, "a bundle's manifest").scores if manifest.exists() else {},
    )
    of_records = msgspec.structs.replace(data, summary=live or summary)
    return [*make_summary_plots(data), *(make_live_plots(of_records) if records else ())]


def _plot(data: PlotData, draw: Callable[[PlotData], Figure | None], name: str, title: str, caption: str) -> Plot:
    return Plot(name=name, title=title, caption=caption, draw=partial(draw, data))


def make_summary_plots(data: PlotData) -> list[Plot]:
    """The figures that need no records."""
    plot = partial(_plot, data)
    return [
        plot(draw_cost_by_policy, "cost", "Cost by policy", "Mean cost per request. The parts of a bar are the terms of the cost."),
        plot(draw_cost_by_load, "load", "Cost by load", "The learned policy and the best heuristic. Bottom: learned minus heuristic."),
        plot(
            draw_learning_curve,
            "learning",
            "Learning curve",
            "Mean simulated cost per request during training. Lines: the heuristics on the same episodes, which are not trained on.",
        ),
    ]


def make_live_plots(data: PlotData) -> list[Plot]:
    """The figures of the records of a live run."""
    plot = partial(_plot, data)
    return [
        plot(
            draw_latency_distribution,
            "latency",
            "Latency distribution",
            "Share of the live requests that were answered within a time. A curve ends below 100 % if requests got no answer.",
        ),
        plot(
            draw_latency_breakdown,
            "breakdown",
            "Latency by place",
            "Mean latency of answered live requests, in the order of a request's path. The links' parts include waiting for the link.",
        ),
        plot(
            draw_exits,
            "exits",
            "Exits and variants",
            "Share of the live requests by the chosen exit and variant of the network. The last exit is the full network.",
        ),
        plot(
            draw_cuts,
            "cuts",
            "Partition points",
            "The area of a circle is the share of live requests cut at (p, q): the device runs the stages before p, the edge those up to q,"
            " the cloud the rest. Top right is device only, top left edge only, bottom left cloud only."
            " Early exits end lower on the diagonal.",
        ),
        plot(
            partial(draw_against_measured, kind="predicted"),
            "predicted",
            "Predicted latency",
            "A dot is an answered request. The cost model predicted its latency when the policy decided."
            f" The band holds predictions within {BAND - 1:.0%}. Requests that the device decided have no prediction.",
        ),
        plot(
            partial(draw_against_measured, kind="simulated"),
            "simulated",
            "Simulated latency",
            f"A dot is an answered request whose decision the simulator replayed. The band holds latencies within {BAND - 1:.0%}.",
        ),
    ]
