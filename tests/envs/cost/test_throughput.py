"""Tests of the mask that keeps a partitioned pipeline flowing."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.observation_batch import RawState
from drlctl.runtime.messages import Decision
from tests.envs.cost.test_predictor import MODEL
from tests.envs.profiles import make_observation

END = MODEL.exit_ends[2]
BUSY = {"mean_gap_s": 0.1, "edge_num_own": 2, "uplink_rate_bytes_per_s": 1e6}


@pytest.mark.parametrize(
    ("changes", "cuts"),
    [
        ({}, [1]),
        ({"mean_gap_s": 0.6}, [1, 2]),
        ({"uplink_rate_bytes_per_s": 5e5}, [1, 2]),
        ({"uplink_overdue_s": 0.5}, [1, 2, END]),
        ({"edge_num_own": 0, "edge_backlog_s": 0.5}, [1, 2, END]),
        ({"uplink_delay_s": 6.0}, [END]),
        ({"mean_neighbours_load": 0.5}, [1, 2, END]),
    ],
)
def test_the_device_computes_no_more_than_for_the_highest_throughput(changes: dict[str, float], cuts: list[int]) -> None:
    """The bottlenecks are the link with 0.14 s, and the device with 0.2 and 0.4 s."""
    model = MODEL.restrict([Decision(model="digits-cnn", variant="fp32", cuts=(cut, END), exit=2) for cut in (1, 2, END)])
    objective = replace(model.objective, energy_per_joule=0.0)
    predictor = Predictor(replace(model, device_s=(0.1, 0.2, 0.4), uplink_bytes=(140e3, 70e3, 0.0), objective=objective))
    raw = RawState.from_observation(make_observation(deadline_s=10.0))
    for name, value in (BUSY | changes).items():
        setattr(raw, name, value)
    sensible = predictor.find_sensible(raw, predictor.run(raw))[:, 0]
    assert [each.cuts[0] for each, is_kept in zip(model.decisions, sensible, strict=True) if is_kept] == cuts
