"""The results of the training jobs beside a policy's episodes."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

import msgspec

from drlctl.experiments.results.records import Record


class JobSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The training jobs beside one policy.  The objective of an episode is minus the summed cost of its requests."""

    loss_drop_mean: float
    """First loss minus last loss of an episode."""
    final_loss_mean: float
    rounds_mean: float
    """Aggregations in an episode."""
    steps_per_round: float
    """Mean number of local steps per round (tau)."""


def job_summary(records: Sequence[Record]) -> JobSummary | None:
    """Summarise the jobs in the records of one policy; None without a training job."""
    reports = {record.seed: record.job for record in records if record.job is not None}.values()
    if not reports:
        return None
    num_rounds = sum(report.num_rounds for report in reports)
    return JobSummary(
        loss_drop_mean=fmean(report.loss_drop for report in reports),
        final_loss_mean=fmean(report.final_loss for report in reports),
        rounds_mean=num_rounds / len(reports),
        steps_per_round=sum(report.num_steps for report in reports) / max(num_rounds, 1),
    )
