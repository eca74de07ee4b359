"""Hand-made records of requests, and a run of an earlier version."""

from __future__ import annotations

from pathlib import Path

import msgspec

from drlctl.experiments.results.records import Record
from drlctl.runtime.messages import Breakdown
from tests.support.experiments.toy_system import SPLIT

OLD_RUN = Path(__file__).parents[2] / "experiments/old_run"
"""A saved run on `toy_system.toy_scenario`, with its summary."""


def make_record(**changes: object) -> Record:
    """A record with these fields changed."""
    record = Record(
        run="r",
        scenario="toy",
        system="live",
        policy="edge-only",
        seed=1,
        request_id=0,
        arrival_s=0.5,
        status="ok",
        decision=SPLIT,
        decision_label=SPLIT.label(),
        latency_s=0.1,
        deadline_s=0.3,
        breakdown=Breakdown(compute_s=(0.1, 0.0, 0.0)),
        correct=True,
        cost=0.4,
        cost_terms={"latency": 0.4},
    )
    return msgspec.structs.replace(record, **changes)
