"""The table of the training jobs beside requests, for the terminal and the report."""

from __future__ import annotations

from drlctl.envs.objective import TRAINING_TERM
from drlctl.experiments.output import page
from drlctl.experiments.results.stats import Estimate
from drlctl.experiments.studies.policies.summary import PolicySummary, Summary

HEADER = (
    "policy",
    "objective",
    "95 % interval",
    "learned gains",
    "95 % interval",
    "loss fall",
    "last loss",
    "rounds",
    "local steps per round",
    "cost of a request",
)
LEGEND = (
    "objective of an episode: the fall of the job's loss times its weight, minus the cost of the requests;"
    " intervals: Student's t over the seeds; learned gains: the learned policy's objective minus this one's, paired by seed"
)


def job_rows(summary: Summary) -> list[tuple[str, ...]]:
    """A row for each policy with a training job, the best objective first."""
    found = [(policy.job.objective_mean, name, policy) for name, policy in summary.policies.items() if policy.job is not None]
    return [_row(name, policy) for _, name, policy in sorted(found, key=lambda entry: -entry[0])]


def job_table(summary: Summary) -> str:
    """The table for the report."""
    rows = [("learned" if row[0] == summary.learned else "", [page.cell(text) for text in row]) for row in job_rows(summary)]
    return page.table(HEADER, rows) + page.paragraph(LEGEND, "soft")


def _row(name: str, policy: PolicySummary) -> tuple[str, ...]:
    job = policy.job
    assert job is not None
    requests = sum(cost for term, cost in policy.cost_terms.items() if term != TRAINING_TERM)
    gains = f"{job.learned_gains_mean:+.2f}" if job.learned_gains_mean is not None else ""
    return (
        name,
        f"{job.objective_mean:.2f}",
        _interval(job.objective),
        gains,
        _interval(job.learned_gains),
        f"{job.loss_drop_mean:.3f}",
        f"{job.final_loss_mean:.3f}",
        f"{job.rounds_mean:.1f}",
        f"{job.steps_per_round:.1f}",
        f"{requests:.3f}",
    )


def _interval(estimate: Estimate | None) -> str:
    return f"{estimate.low:+.2f} to {estimate.high:+.2f}" if estimate is not None else ""
