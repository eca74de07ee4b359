"""The figures of a report.

Importing this needs matplotlib, the `[report]` extra; MissingExtra says so otherwise.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from drlctl.agents.training.folder import CURVE_NAME, read_curve
from drlctl.experiments.compare.report.figures.data import PlotData
from drlctl.experiments.compare.report.figures.gains import draw_gains
from drlctl.experiments.compare.report.figures.latency import (
    draw_latency_breakdown,
    draw_latency_cdf,
)
from drlctl.experiments.compare.report.figures.learning import draw_learning_curve
from drlctl.experiments.compare.report.figures.timeline import draw_timeline
from drlctl.experiments.compare.report.summary import Summary
from drlctl.experiments.compare.report.traces import PolicyTrace, collect_traces
from drlctl.experiments.output.style import PHONE_INCHES
from drlctl.experiments.results.columns import tabulate_arms
from drlctl.experiments.results.records import Record
from drlctl.experiments.results.runs import RunFolder
from drlctl.runtime.console.report import Plot
from drlctl.runtime.storage.files import read_json


def make_run_plots(
    folder: RunFolder, summary: Summary, live: Summary | None, records: Sequence[Record]
) -> tuple[list[Plot], list[Plot]]:
    """The figures of a run: that of the comparison with and without drlctl, and the others.

    `records` are those of the demo's run `live`, if there is one. Raises InvalidInput for corrupt
    files.
    """
    if folder.traces.exists():
        traces = read_json(folder.traces, dict[str, PolicyTrace], "the traces of a simulated run")
    else:
        traces = collect_traces(tabulate_arms(records))

    data = PlotData(
        summary=live or summary,
        scenario=(RunFolder(folder.live) if live else folder).load_scenario(),
        traces=traces,
        curve=read_curve(folder.training / CURVE_NAME),
    )
    if not traces:  # simulated runs of version 0.2 have none
        return [], []

    picture = Plot(
        name="with-and-without",
        title="Request by request",
        caption="The first episode of the first device. All rows had the same requests and links.",
        draw=partial(draw_gains, data, records),
        source="live",
        draw_narrow=partial(draw_gains, data, records, PHONE_INCHES),
    )
    return [picture], make_plots(data)


def make_plots(data: PlotData) -> list[Plot]:
    """The figures in the order of the page."""
    return [
        Plot(
            name="timeline",
            title="Timeline",
            caption=(
                "One episode of one device, with a tick for each action; live, also for a"
                " failover. device+edge at 3 means that the device runs three stages and the edge"
                " the rest. The last exit is the full model. Local steps per round set a federated"
                " job's aggregation frequency."
            ),
            draw=partial(draw_timeline, data),
            source=data.summary.system,
            draw_narrow=partial(draw_timeline, data, PHONE_INCHES),
        ),
        Plot(
            name="learning",
            title="Learning curve",
            caption=(
                "Mean reward (minus the cost) on held-out simulated episodes. Dashed: the"
                " heuristic on the same episodes."
            ),
            draw=partial(draw_learning_curve, data),
            source="simulated",
        ),
        Plot(
            name="latency",
            title="Latency CDF",
            caption=(
                f"All {data.summary.system} episodes. Each curve ends at the policy's SLO"
                " attainment. Of many policies, only the cheapest are drawn."
            ),
            draw=partial(draw_latency_cdf, data),
            source=data.summary.system,
        ),
        Plot(
            name="breakdown",
            title="Latency breakdown",
            caption=(
                "Mean latency of live responses along the request path. A link's part includes its"
                " queue."
            ),
            draw=partial(draw_latency_breakdown, data),
            source="live",
        ),
    ]
