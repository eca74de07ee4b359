"""The results of the training jobs beside a policy's episodes, with intervals over seeds."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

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


def job_summary(records: Sequence[Record]) -> JobSummary | None:
    """Summarise the jobs in the records of one policy; None without a training job."""
    reports = {record.seed: record.job for record in records if record.job is not None}
    if not reports:
        return None
    objectives = {str(seed): -sum(record.cost for record in records if record.seed == seed) for seed in sorted(reports)}
    num_rounds = sum(report.num_rounds for report in reports.values())
    drops = [report.loss_drop for report in reports.values()]
    return JobSummary(
        loss_drop_mean=fmean(drops),
        loss_drop=_interval(drops),
        final_loss_mean=fmean(report.final_loss for report in reports.values()),
        rounds_mean=num_rounds / len(reports),
        steps_per_round=sum(report.num_steps for report in reports.values()) / max(num_rounds, 1),
        objective_mean=fmean(objectives.values()),
        objective=_interval(list(objectives.values())),
        objective_by_seed=objectives,
    )


def _interval(values: Sequence[float]) -> Estimate | None:
    return seeds_interval(values) if len(values) > 1 else None
