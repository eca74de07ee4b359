"""Tests of the comparison by load."""

from __future__ import annotations

import pytest

from drlctl.experiments.results.columns import tabulate_records
from drlctl.experiments.studies.policies.load import compare_by_load
from tests.experiments.results.test_records import make_record


def test_thirds_by_recent_arrivals() -> None:
    """Requests are split into thirds by recent arrivals, each with its own difference."""
    arrival_s = [2.0 * index for index in range(30)] + [100 + 0.01 * index for index in range(30)]
    requests = [{"seed": seed, "request_id": index, "arrival_s": at_s} for seed in (1, 2) for index, at_s in enumerate(arrival_s)]
    heuristic = [make_record(**request, cost=1.0) for request in requests]
    learned = [make_record(**request, cost=1.5 if request["arrival_s"] < 100 else 0.2) for request in requests]
    rows = compare_by_load(tabulate_records(learned), tabulate_records(heuristic))
    assert [row.load for row in rows] == ["light", "medium", "heavy"]
    assert sum(row.requests for row in rows) == 120
    assert rows[0].arrivals_low_per_s == 0
    assert rows[-1].arrivals_high_per_s == 29
    assert (rows[0].difference.verdict, rows[-1].difference.verdict) == ("dearer", "cheaper")
    assert (rows[-1].cost, rows[-1].reference_cost) == pytest.approx((0.2, 1.0))


def test_constant_load_has_no_rows() -> None:
    """With constant load, there are no rows."""
    records = [make_record(request_id=index, arrival_s=2.0 * index) for index in range(10)]
    assert compare_by_load(tabulate_records(records), tabulate_records(records)) == ()


def test_load_is_counted_within_each_seed() -> None:
    """Arrivals are counted within each seed."""
    records = [make_record(seed=seed, request_id=index, arrival_s=0.1 * index) for seed in (1, 2) for index in range(20)]
    assert max(row.arrivals_high_per_s for row in compare_by_load(tabulate_records(records), tabulate_records(records))) == 10
