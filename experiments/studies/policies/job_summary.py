"""The results of the training jobs beside a policy's episodes, with intervals over seeds."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from drlctl.experiments.results.records import Record
from drlctl.experiments.results.stats import Estimate, seeds_interval


class JobSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The training jobs beside one policy.  Intervals are over the seeds; None with fewer than two."""

    loss_drop_mean: float
    """First loss minus last loss of an episode."""
    loss_drop: Estimate | None
    final_loss_mean: float
    rounds_mean: float
    """Aggregations in an episode."""
    steps_per_round: float
    """Mean number of local steps per round (tau)."""
    objective_mean: float
    """Value of an episode's loss drop minus the cost of its requests."""
    objective: Estimate | None
    objective_by_seed: dict[str, float]
    learned_gains_mean: float | None = None
    """Objective of the learned policy minus this one's, mean over the common seeds; None for the learned policy."""
    learned_gains: Estimate | None = None
    """Paired by seed."""


def job_summary(records: Sequence[Record], reference: Sequence[Record]) -> JobSummary | None:
    """Summarise a policy's jobs and compare them with the learned policy's; None without a training job."""
    reports = [report for report in {record.seed: record.job for record in records}.values() if report is not None]
    if not reports:
        return None
    own, learned = objectives(records), objectives(reference)
    gains = [learned[seed] - own[seed] for seed in own if seed in learned]
    num_rounds = sum(report.num_rounds for report in reports)
    drops = [report.loss_drop for report in reports]
    return JobSummary(
        loss_drop_mean=_mean(drops),
        loss_drop=_interval(drops),
        final_loss_mean=_mean([report.final_loss for report in reports]),
        rounds_mean=num_rounds / len(reports),
        steps_per_round=sum(report.num_steps for report in reports) / max(num_rounds, 1),
        objective_mean=_mean(list(own.values())),
        objective=_interval(list(own.values())),
        objective_by_seed={str(seed): value for seed, value in own.items()},
        learned_gains_mean=_mean(gains) if gains else None,
        learned_gains=_interval(gains),
    )


def objectives(records: Sequence[Record]) -> dict[int, float]:
    """Seed -> objective: minus the summed cost of its requests, which includes the value of the training job."""
    sums: dict[int, float] = {}
    for record in records:
        sums[record.seed] = sums.get(record.seed, 0.0) - record.cost
    return dict(sorted(sums.items()))


def _mean(values: Sequence[float]) -> float:
    return float(sum(values) / len(values))


def _interval(values: Sequence[float]) -> Estimate | None:
    return seeds_interval(values) if len(values) > 1 else None
