"""The figures of a report.  Importing this needs matplotlib, the `[report]` extra; MissingExtra says so otherwise."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from drlctl.experiments.output.style import Figure, write_figure
from drlctl.experiments.studies.policies.figures.agreement import BAND, predicted_latency, simulated_latency
from drlctl.experiments.studies.policies.figures.choices import choices, choices_by_rate
from drlctl.experiments.studies.policies.figures.cost import cost_by_load, cost_by_policy, cost_differences
from drlctl.experiments.studies.policies.figures.data import PlotData
from drlctl.experiments.studies.policies.figures.decisions import cuts, exits, placements
from drlctl.experiments.studies.policies.figures.latency import latency_breakdown, latency_distribution
from drlctl.experiments.studies.policies.figures.learning import learning_curve
from drlctl.experiments.studies.policies.figures.sizes import accuracy_by_bytes

__all__ = ["PLOTS", "Plot", "PlotData", "write_figure"]


class Plot(msgspec.Struct, frozen=True, kw_only=True):
    """One figure of a report."""

    name: str
    """Of its files."""
    title: str
    caption: str
    figure: Callable[[PlotData], Figure | None]
    """None when the data has nothing to show in it."""


PLOTS: tuple[Plot, ...] = (
    Plot(
        name="cost",
        title="Cost by policy",
        caption="Mean cost per request. The parts of a bar are the terms of the cost.",
        figure=cost_by_policy,
    ),
    Plot(
        name="difference",
        title="Difference to the learned policy",
        caption=(
            "Cost of the learned policy minus the cost of each other policy on the same requests, in percent of the other's."
            " Below 0 the learned policy is cheaper. An interval that contains 0 shows no clear difference."
        ),
        figure=cost_differences,
    ),
    Plot(
        name="load",
        title="Cost by load",
        caption="The learned policy and the best heuristic. Bottom: learned minus heuristic on the same requests.",
        figure=cost_by_load,
    ),
    Plot(
        name="latency",
        title="Latency distribution",
        caption="Share of all requests that were answered within a time. A curve ends below 100 % if requests got no answer.",
        figure=latency_distribution,
    ),
    Plot(
        name="breakdown",
        title="Latency by place",
        caption="Mean latency of answered requests, in the order of a request's path. The links' parts include waiting for the link.",
        figure=latency_breakdown,
    ),
    Plot(
        name="choices",
        title="What the device sends",
        caption=(
            "Share of requests. `input` is the picture or other input as it is, `webp30` the picture in this format."
            " Inner cut: the device computes the first stages and sends their result."
        ),
        figure=choices,
    ),
    Plot(
        name="choices-by-rate",
        title="What the device sends, by the rate of the uplink",
        caption="Each bar has the same number of requests. The rate is that of the emulated uplink when the request arrived.",
        figure=choices_by_rate,
    ),
    Plot(
        name="sizes",
        title="Accuracy and bytes",
        caption=(
            "Accuracy of the full network on the test split against the bytes that leave the device."
            " Dots: the picture in different formats. Crosses: inner cuts, named for the smallest variant."
            " Times: the device's work before it can send."
        ),
        figure=accuracy_by_bytes,
    ),
    Plot(
        name="placements",
        title="Tiers that computed",
        caption="Share of requests by the tiers that ran stages of the network.",
        figure=placements,
    ),
    Plot(
        name="exits",
        title="Exits and variants",
        caption="Share of requests by the exit that the policy chose and the variant of the network. The last exit is the full network.",
        figure=exits,
    ),
    Plot(
        name="cuts",
        title="Partition points",
        caption=(
            "The area of a circle is the share of requests cut at (p, q): the device runs the stages before p, the edge those up to q, the"
            " cloud the rest. Top right is device only, top left edge only, bottom left cloud only. Early exits end lower on the diagonal."
        ),
        figure=cuts,
    ),
    Plot(
        name="learning",
        title="Learning curve",
        caption="Mean simulated cost per request during training. Lines: the heuristics on the same episodes, which are not trained on.",
        figure=learning_curve,
    ),
    Plot(
        name="predicted",
        title="Predicted latency",
        caption=(
            "A dot is an answered request. The cost model predicted its latency when the policy decided."
            f" The band holds predictions within {BAND - 1:.0%}. Requests that a daemon decided have no prediction."
        ),
        figure=predicted_latency,
    ),
    Plot(
        name="simulated",
        title="Simulated latency",
        caption=f"A dot is an answered request whose decision the simulator replayed. The band holds latencies within {BAND - 1:.0%}.",
        figure=simulated_latency,
    ),
)
