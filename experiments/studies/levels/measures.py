"""The measurements of a level, with the same names for training and for inference.

A level says on which tiers a network is trained and on which it answers, from all in the cloud to
all on the device (scale.py). `drlctl study levels` runs a training job and some requests for each
level. This module reduces both to one `LevelSummary`.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from drlctl.experiments.results.columns import tabulate_records
from drlctl.experiments.results.metrics import Figures, measure
from drlctl.experiments.results.records import Record
from drlctl.experiments.studies.fit.summary import FitSummary
from drlctl.experiments.studies.levels.scale import VARIANT, Level
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import FitJob
from drlctl.runtime.profiling.profile import list_tier_stages


class Measures(msgspec.Struct, frozen=True, kw_only=True):
    """The measurements of a whole training job, or of one request."""

    offloaded_bytes: float
    """Bytes sent by the devices.

    Training: the total of all devices. Inference: mean per request.
    """
    num_links: int
    """Links that offloaded data crossed."""
    transfer_s: float
    """Transfer time.

    Training: of the slowest client, over all rounds. Inference: median over requests, both ways.
    """
    compute_s: float
    """Computing time.

    Training: of the slowest client, over all rounds. Inference: median over requests, summed over
    the tiers.
    """
    device_joules: float
    """Modelled device energy. Training: the total of all devices. Inference: mean per request."""
    exposed: float
    """Privacy.

    Training: bytes of raw examples that left their owner. Inference: mean distance correlation of
    sent data and input.
    """
    wan_bytes: float
    """Bytes over the WAN link, in both directions."""
    accuracy: float | None


class LevelSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a level."""

    key: str
    name: str
    trained: str
    """The training as text: `hierarchical, server on the cloud`, or `local`."""
    placement: str
    """The stages that each tier ran for the first request: `edge [0,2) cloud [2,3)`.

    It is empty if that request has no decision.
    """
    training: Measures
    inference: Measures
    latency_s: float | None
    """Median latency; None if most requests missed their deadline."""
    requests: int
    failed: int
    served_accuracy: float
    """Accuracy of the served network on the test split.

    If each device has its own network, it is the mean over the devices.
    """
    accuracy_range: tuple[float, float]
    """Lowest and highest accuracy over the devices' networks; equal if all have the same network.
    """


def measure_training(summary: FitSummary) -> Measures:
    """The measurements of a training job."""
    return Measures(
        offloaded_bytes=float(summary.uplink_up_bytes),
        num_links=(summary.uplink_up_bytes > 0) + (summary.wan_up_bytes > 0),
        transfer_s=summary.transfer_s,
        compute_s=summary.compute_s,
        device_joules=summary.device_joules,
        exposed=float(summary.raw_bytes),
        wan_bytes=float(summary.wan_up_bytes + summary.wan_down_bytes),
        accuracy=summary.accuracy,
    )


def measure_inference(records: Sequence[Record]) -> Measures:
    """The measurements of a level's requests; times are those of answered ones.

    Raises InvalidInput if none was answered.
    """
    answered = [record.breakdown for record in records if not record.failed]
    if not answered:
        raise InvalidInput(f"no request was answered: {records[0].message or records[0].status}")

    figures = Figures(**measure(tabulate_records(records), Figures))
    return Measures(
        offloaded_bytes=figures.uplink_bytes_mean,
        num_links=(figures.uplink_bytes_mean > 0) + (figures.wan_bytes_mean > 0),
        transfer_s=float(np.median([sum(breakdown.transfer_s) for breakdown in answered])),
        compute_s=float(np.median([sum(breakdown.compute_s) for breakdown in answered])),
        device_joules=figures.energy_joules_mean,
        exposed=figures.leakage_mean,
        wan_bytes=figures.wan_bytes_mean
        + float(np.mean([record.down_bytes[1] for record in records])),
        accuracy=figures.accuracy,
    )


def summarise_level(
    level: Level,
    job: FitJob,
    trained: FitSummary,
    networks: Sequence[Manifest],
    records: Sequence[Record],
) -> LevelSummary:
    """The results of a level from its training job, the networks that it trained, and its requests.

    Raises as `measure_inference`.
    """
    figures = Figures(**measure(tabulate_records(records), Figures))
    # A manifest has an accuracy for each exit. The last exit is the full network.
    accuracies = [manifest.variants[VARIANT].accuracy["test"][-1] for manifest in networks]
    decision = records[0].decision
    placement = "" if decision is None else _format_stages(decision.cuts, networks[0].num_stages)
    server = "" if job.architecture == "local" else f", server on the {job.root}"
    return LevelSummary(
        key=level.key,
        name=level.name,
        trained=f"{job.architecture}{server}",
        placement=placement,
        training=measure_training(trained),
        inference=measure_inference(records),
        latency_s=figures.latency_p50_s,
        requests=figures.requests,
        failed=figures.failed or 0,
        served_accuracy=float(np.mean(accuracies)),
        accuracy_range=(min(accuracies), max(accuracies)),
    )


def _format_stages(cuts: tuple[int, int], end: int) -> str:
    """Describe which stages each tier runs, such as `edge [0,2) cloud [2,3)`."""
    return " ".join(
        f"{tier} [{start},{stop})"
        for tier, start, stop in list_tier_stages(cuts, end)
        if start < stop
    )
