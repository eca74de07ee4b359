"""Figures of training jobs: training curves, stragglers, and over-the-air aggregation.

The figure about stragglers shows rounds that do not wait for the slowest client.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from drlctl.experiments.output.palette import INK, SOFT
from drlctl.experiments.output.style import COLUMN_INCHES, Figure, add_legend_below
from drlctl.experiments.studies.fit.summary import FitSummary
from drlctl.runtime.messages import AirSpec, RoundRecord
from drlctl.runtime.training.aggregation.over_the_air import compute_upload_cost, fade

LINES = ((INK, "-"), (SOFT, ":"), ("#117733", "-."), ("#aa4499", "--"), ("#00427a", ":"))
TAU_DECIDERS = {
    "configuration": "the configuration",
    "adaptive": "the adaptive rule",
    "policy": "the policy",
    "": "the job",
}
Curves = dict[str, Sequence[float | None]]
"""Label -> a value for each round."""
CLIENTS = (2, 4, 8, 16, 32, 64)
NUM_DRAWS = 200
"""Fading channels over which the modelled duration of ordinary uploads is averaged."""


def draw_curves(job: FitSummary, records: Sequence[RoundRecord]) -> Figure:
    """Loss, accuracy, aggregation frequency, traffic and serving latency over a job's rounds."""
    frequency: Curves = {
        f"set by {decider}": [record.tau if record.tau_by == by else None for record in records]
        for by, decider in TAU_DECIDERS.items()
    }
    unit = "local steps"
    if "epoch" in job.tau:
        unit = "epochs"
        frequency = {"set by the configuration": [int(job.tau.split()[0])] * len(records)}

    panels: dict[str, Curves] = {
        "loss": {
            "training": [record.loss for record in records],
            "test": [record.test_loss for record in records],
        },
        "accuracy, %": {"test": [record.accuracy and 100 * record.accuracy for record in records]},
        f"aggregation frequency, {unit} per round": frequency,
        "traffic of all devices, kB per round": {
            "sent": [record.up_bytes[0] / 1e3 for record in records],
            "received": [record.down_bytes[0] / 1e3 for record in records],
        },
    }
    if any(record.serving_s for record in records):
        panels["serving latency, ms"] = {
            "p95 on the slowest device": [
                record.serving_s and 1e3 * record.serving_s for record in records
            ]
        }

    figure = Figure(figsize=(COLUMN_INCHES, 1.2 * len(panels)))
    for axes, (title, curves) in zip(
        figure.subplots(len(panels), sharex=True), panels.items(), strict=True
    ):
        for (label, values), (colour, dash) in zip(curves.items(), LINES, strict=False):
            if shown := [
                (record.round, value)
                for record, value in zip(records, values, strict=True)
                if value is not None
            ]:
                axes.plot(
                    *zip(*shown, strict=True),
                    color=colour,
                    linestyle=dash,
                    linewidth=1.2,
                    marker=".",
                    markersize=3,
                    label=label,
                )
                axes.legend()
        axes.set(title=title, ylim=(0, 1.1 * axes.get_ylim()[1]))

    axes.set(xlabel="round")
    axes.locator_params(axis="x", integer=True, min_n_ticks=1)
    return figure


def draw_accuracy_over_time(jobs: Mapping[str, Sequence[RoundRecord]]) -> Figure:
    """Test accuracy over time, with a line for each job.

    The time counts from the end of the first round, because that round includes starting.
    """
    figure = Figure(figsize=(COLUMN_INCHES, 2.6))
    axes = figure.subplots()
    for (name, records), (colour, dash) in zip(jobs.items(), LINES * len(jobs), strict=False):
        shown = [
            (record.at_s - records[0].at_s, 100 * record.accuracy)
            for record in records
            if record.accuracy is not None
        ]
        axes.plot(
            *zip(*shown, strict=True), color=colour, linestyle=dash, linewidth=1.2, label=name
        )

    axes.set(xlabel="time after the first round, s", ylabel="test accuracy, %")
    add_legend_below(figure, *axes.get_legend_handles_labels())
    return figure


def draw_over_the_air(jobs: Sequence[FitSummary], federated: FitSummary) -> Figure:
    """Two panels about over-the-air aggregation.

    One has the accuracy over the signal-to-noise ratio, beside FedAvg's. The other has the MODELLED
    upload of a round over the number of clients.
    """
    figure = Figure(figsize=(COLUMN_INCHES, 2.4))
    left, right = figure.subplots(1, 2)
    shown = sorted(
        (one.snr_db, 100 * one.accuracy)
        for one in jobs
        if one.snr_db is not None and one.accuracy is not None
    )
    left.plot(*zip(*shown, strict=True), color=INK, marker="o", markersize=3, linewidth=1.2)
    if federated.accuracy is not None:
        left.axhline(100 * federated.accuracy, color=SOFT, linestyle="--", linewidth=1.2)

    left.set(xlabel="signal to noise, dB", ylabel="test accuracy, %", title="accuracy")
    highest = max(jobs, key=lambda one: one.snr_db or 0.0)
    assert highest.air is not None
    air_s, ordinary_s = zip(
        *(
            estimate_upload_times(count, highest.air.num_values, highest.snr_db or 0.0)
            for count in CLIENTS
        ),
        strict=True,
    )
    lines = [right.plot(CLIENTS, air_s, color=INK, linewidth=1.2)[0]]
    lines += right.plot(CLIENTS, ordinary_s, color=SOFT, linestyle="--", linewidth=1.2)
    right.set(
        xscale="log",
        yscale="log",
        xlabel="clients",
        ylabel="s per round",
        title=f"upload, {highest.snr_db:g} dB",
    )
    right.set_xticks(CLIENTS[::2], [str(count) for count in CLIENTS[::2]])
    right.minorticks_off()
    right.yaxis.set_major_formatter(lambda value, _: f"{value:g}")
    add_legend_below(
        figure, lines, ["over the air (modelled)", "FedAvg, ordinary uploads (time modelled)"]
    )
    return figure


def estimate_upload_times(num_clients: int, num_values: int, snr_db: float) -> tuple[float, float]:
    """MODELLED seconds of a round's uploads: over the air, and one after another on the same band.

    Means over fading channels.
    """
    spec = AirSpec(snr_db=snr_db)
    rng = np.random.default_rng(0)
    costs = [
        compute_upload_cost(spec, num_values, *fade(num_clients, rng)) for _ in range(NUM_DRAWS)
    ]
    air_s = np.mean([cost.upload_s for cost in costs])
    ordinary_s = np.mean([cost.ordinary_s for cost in costs])
    return float(air_s), float(ordinary_s)
