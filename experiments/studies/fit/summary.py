"""The KPIs of a training job, computed from the records of its rounds."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

import msgspec

from drlctl.runtime.messages import AirCost, FitJob, RoundRecord
from drlctl.runtime.training.common.calls import SILENT
from drlctl.runtime.training.federated.versions import VersionComparison, compare_versions

NEAR_BEST = 0.99
"""For a job without a target: the share of its best accuracy that counts as converged."""


class Reached(msgspec.Struct, frozen=True, kw_only=True):
    """The rounds, time, energy and bytes until an accuracy was reached."""

    accuracy: float
    rounds: int
    seconds: float
    joules: float
    """Modelled energy of all devices."""
    uplink_bytes: int
    """Bytes over the uplink, in both directions."""


class FitSummary(msgspec.Struct, frozen=True, kw_only=True):
    """KPIs of one job."""

    name: str
    architecture: str
    aggregator: str
    compressor: str
    tau: str
    """The rule and its values: `fixed 10`, `adaptive 1-37`; or `1 epoch`."""
    num_clients: int
    rounds: int
    seconds: float
    accuracy: float | None
    """Accuracy on the test split after the last round."""
    best_accuracy: float | None
    loss: float
    """Mean over clients in the last round."""
    reached: Reached | None
    """The effort to reach the target accuracy; None if it was not evaluated or not reached.

    Without a target, `NEAR_BEST` of the best accuracy counts.
    """
    compute_s: float
    transfer_s: float
    waiting_s: float
    """The rest of the time from sending the weights to the last update, over all rounds.

    `compute_s`, `transfer_s` and `waiting_s` sum to that time. Aggregation, unmasking and
    evaluations are only in `seconds`.
    """
    uplink_up_bytes: int
    uplink_down_bytes: int
    wan_up_bytes: int
    wan_down_bytes: int
    device_joules: float
    """Modelled energy of all devices."""
    raw_bytes: int
    """Raw training data that left its owner."""
    secure_aggregation: bool = False
    masking_bytes: int = 0
    """Keys, shares and so on over one link, up and down, in addition to the masked updates."""
    masking_s: float = 0.0
    """Time of the exchange of shares and of unmasking, over all rounds."""
    epsilon: float | None
    stragglers: str = ""
    """What rounds do about the slowest clients: `coded 1`; empty if they wait."""
    air: AirCost | None = None
    """Mean over the rounds of the MODELLED upload over the air."""
    snr_db: float | None = None
    """Signal-to-noise ratio of the modelled over-the-air aggregation."""
    missing: int
    """Replies that never arrived, over all rounds."""
    refused: int
    """Refused updates, over all rounds."""
    model: str = ""
    """The model that the job has trained, if any."""
    comparison: VersionComparison = VersionComparison()
    """Comparison of the first and the last weights, if the clients have their own data."""
    left_out: dict[str, int] = {}
    """A client or an attempt, with the reason -> number of rounds that went without it."""


def summarise_fit(job: FitJob, records: Sequence[RoundRecord]) -> FitSummary:
    """KPIs of at least one record."""
    accuracies = [record.accuracy for record in records if record.accuracy is not None]
    taus = sorted({record.tau for record in records})
    steps = f"{job.tau.rule} {taus[0]}" + (f"-{taus[-1]}" if len(taus) > 1 else "")
    epochs = job.local.epochs
    costs = [record.masking for record in records if record.masking is not None]
    stragglers = job.stragglers
    return FitSummary(
        name=job.name,
        architecture=job.architecture,
        aggregator=job.aggregator,
        compressor=job.compressor,
        tau=f"{epochs} epoch{'s' if epochs > 1 else ''}" if epochs else steps,
        num_clients=job.data.num_clients,
        rounds=records[-1].round,
        seconds=records[-1].at_s,
        accuracy=records[-1].accuracy,
        best_accuracy=max(accuracies, default=None),
        loss=records[-1].loss,
        reached=_find_reached(job, records, accuracies),
        compute_s=math.fsum(record.compute_s for record in records),
        transfer_s=math.fsum(record.transfer_s for record in records),
        waiting_s=math.fsum(record.waiting_s for record in records),
        uplink_up_bytes=sum(record.up_bytes[0] for record in records),
        uplink_down_bytes=sum(record.down_bytes[0] for record in records),
        wan_up_bytes=sum(record.up_bytes[1] for record in records),
        wan_down_bytes=sum(record.down_bytes[1] for record in records),
        device_joules=math.fsum(record.device_joules for record in records),
        raw_bytes=sum(record.raw_bytes for record in records),
        secure_aggregation=job.secure_aggregation,
        masking_bytes=sum(cost.up_bytes + cost.down_bytes for cost in costs),
        masking_s=math.fsum(cost.exchange_s + cost.reveal_s for cost in costs),
        epsilon=records[-1].epsilon,
        stragglers=f"{stragglers.rule} {stragglers.tolerated}" if stragglers is not None else "",
        air=_average_air_cost([record.air for record in records if record.air is not None]),
        snr_db=job.air.snr_db if job.air is not None else None,
        missing=sum(len(record.missing) for record in records),
        refused=sum(sum(record.refused.values()) for record in records),
        model=job.model,
        comparison=compare_versions(job, records[-1].comparison),
        left_out=dict(
            Counter(
                f"{name}: {reason}"
                for record in records
                for name, reason in explain_left_out(record).items()
            )
        ),
    )


def explain_left_out(record: RoundRecord) -> dict[str, str]:
    """Client or attempt -> why the round went without it."""
    return dict.fromkeys(record.missing, SILENT) | record.left_out


def _average_air_cost(costs: Sequence[AirCost]) -> AirCost | None:
    if not costs:
        return None
    return AirCost(
        upload_s=math.fsum(cost.upload_s for cost in costs) / len(costs),
        ordinary_s=math.fsum(cost.ordinary_s for cost in costs) / len(costs),
        num_values=costs[0].num_values,
        num_silent=round(sum(cost.num_silent for cost in costs) / len(costs)),
    )


def _find_reached(
    job: FitJob, records: Sequence[RoundRecord], accuracies: Sequence[float]
) -> Reached | None:
    if not accuracies:
        return None
    if job.target_accuracy is not None:
        wanted = job.target_accuracy
    else:
        wanted = NEAR_BEST * max(accuracies)

    for count, record in enumerate(records, 1):
        if record.accuracy is not None and record.accuracy >= wanted:
            past = records[:count]
            return Reached(
                accuracy=wanted,
                rounds=record.round,
                seconds=record.at_s,
                joules=math.fsum(one.device_joules for one in past),
                uplink_bytes=sum(one.up_bytes[0] + one.down_bytes[0] for one in past),
            )
    return None
