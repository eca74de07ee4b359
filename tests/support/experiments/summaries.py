"""Summaries of hand-made runs."""

from __future__ import annotations

import msgspec

from drlctl.experiments.compare.evaluate import EpisodeFailure
from drlctl.experiments.compare.report.summarise import summarise
from drlctl.experiments.compare.report.summary import Summary
from drlctl.experiments.results.columns import tabulate_arms
from drlctl.experiments.results.records import Record
from drlctl.experiments.results.runs import RunInfo
from tests.support.experiments.records import make_record
from tests.support.experiments.toy_system import toy_scenario

INFO = RunInfo(
    name="r",
    command="drlctl evaluate toy",
    seed=1,
    seeds=(1, 2, 3),
    created_at="2026-01-01T00:00:00+00:00",
    versions={},
)
NOISE = [1.0, 1.4, 0.8, 1.2, 1.1, 0.9, 1.3, 0.7] * 5
COSTLIER = [cost + 0.2 for cost in NOISE]


def three_seeds(policy: str, costs: list[float], **changes: object) -> list[Record]:
    """Records with the same costs for each of three seeds."""
    return [
        make_record(
            policy=policy, seed=seed, request_id=index, arrival_s=0.1 * index, cost=cost, **changes
        )
        for seed in (1, 2, 3)
        for index, cost in enumerate(costs)
    ]


def summary_of(
    *groups: list[Record],
    learned: str | None = "learned",
    reference: str | None = None,
    failures: tuple[EpisodeFailure, ...] = (),
) -> Summary:
    """The summary of these records."""
    records = [record for group in groups for record in group]
    info = msgspec.structs.replace(INFO, learned=learned, reference=reference)
    return summarise(
        info, toy_scenario(), tabulate_arms(records), records=records, failures=failures
    )
