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
from drlctl.experiments.studies.policies.figures.agreement import BAND, against_measured
from drlctl.experiments.studies.policies.figures.cost import cost_by_load, cost_by_policy
from drlctl.experiments.studies.policies.figures.data import PlotData
from drlctl.experiments.studies.policies.figures.decisions import cuts, exits
from drlctl.experiments.studies.policies.figures.latency import latency_breakdown, latency_distribution
from drlctl.experiments.studies.policies.figures.learning import learning_curve
from drlctl.experiments.studies.policies.summary import Summary
from drlctl.runtime.files import read_json


class _Scores(msgspec.Struct, frozen=True):
    """The field of a bundle's manifest that is the same in every schema."""

    scores: dict[str, float] = {}


def run_plots(folder: RunFolder, summary: Summary, live: Summary | None, records: Sequence[Record]) -> list[Plot]:
    """The figures of a run.  `records` are those of the live check `live`, if there is one.  Raises InvalidInput for corrupt files."""
    manifest = folder.training / BUNDLE_NAME / MANIFEST_NAME
    data = PlotData(
        summary=summary,
        records=records,
        curve=read_curve(folder.training / CURVE_NAME),
        scores=read_json(manifest, _Scores, "a bundle's manifest").scores if manifest.exists() else {},
    )
    of_records = msgspec.structs.replace(data, summary=live or summary)
    return [*summary_plots(data), *(live_plots(of_records) if records else ())]


def _plot(data: PlotData, draw: Callable[[PlotData], Figure | None], name: str, title: str, caption: str) -> Plot:
    return Plot(name=name, title=title, caption=caption, draw=partial(draw, data))


def summary_plots(data: PlotData) -> list[Plot]:
    """The figures that need no records."""
    plot = partial(_plot, data)
    return [
        plot(cost_by_policy, "cost", "Cost by policy", "Mean cost per request. The parts of a bar are the terms of the cost."),
        plot(cost_by_load, "load", "Cost by load", "The learned policy and the best heuristic. Bottom: learned minus heuristic."),
        plot(
            learning_curve,
            "learning",
            "Learning curve",
            "Mean simulated cost per request during training. Lines: the heuristics on the same episodes, which are not trained on.",
        ),
    ]


def live_plots(data: PlotData) -> list[Plot]:
    """The figures of the records of a live run."""
    plot = partial(_plot, data)
    return [
        plot(
            latency_distribution,
            "latency",
            "Latency distribution",
            "Share of the live requests that were answered within a time. A curve ends below 100 % if requests got no answer.",
        ),
        plot(
            latency_breakdown,
            "breakdown",
            "Latency by place",
            "Mean latency of answered live requests, in the order of a request's path. The links' parts include waiting for the link.",
        ),
        plot(
            exits,
            "exits",
            "Exits and variants",
            "Share of the live requests by the chosen exit and variant of the network. The last exit is the full network.",
        ),
        plot(
            cuts,
            "cuts",
            "Partition points",
            "The area of a circle is the share of live requests cut at (p, q): the device runs the stages before p, the edge those up to q,"
            " the cloud the rest. Top right is device only, top left edge only, bottom left cloud only."
            " Early exits end lower on the diagonal.",
        ),
        plot(
            partial(against_measured, kind="predicted"),
            "predicted",
            "Predicted latency",
            "A dot is an answered request. The cost model predicted its latency when the policy decided."
            f" The band holds predictions within {BAND - 1:.0%}. Requests that the device decided have no prediction.",
        ),
        plot(
            partial(against_measured, kind="simulated"),
            "simulated",
            "Simulated latency",
            f"A dot is an answered request whose decision the simulator replayed. The band holds latencies within {BAND - 1:.0%}.",
        ),
    ]
