"""Test that the values of features of 0.4.0 never change."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import STATE, Encoder
from drlctl.envs.features.names import NUMBERED
from drlctl.envs.features.view import AllFeatures, make_view
from drlctl.envs.observation_batch import RawState, make_job_column
from drlctl.runtime.energy.model import RadioPower, RadioStates
from tests.support.envs.job_views import TRAITS, VIEW
from tests.support.envs.profiles import make_fixed_scenario, make_profile

RECORDED = {
    "8": [166.32691, 15370.093, 316.85012],
    "8+job": [221.47734, 15370.093, 316.85012, 100.71717, 27.974076],
}
"""Schema -> a checksum of each array.

If one changes, stored policies decide differently. Keep the feature, and add one with a new name.
"""
NUM_STATES = 16
RAW_FIELDS = (
    "arrival_rate_per_s", "cloud_age_s", "cloud_backlog_s", "cloud_num_own", "cloud_num_waiting",
    "cloud_reachable", "deadline_s", "device_backlog_s", "device_num_own", "edge_age_s",
    "edge_backlog_s", "edge_num_own", "edge_num_waiting", "edge_reachable", "mean_edge_backlog_s",
    "mean_gap_s", "mean_neighbours_load", "mean_uplink_rate_bytes_per_s", "neighbours_load",
    "num_in_flight", "radio_idle_s", "recent_gap_s", "uplink_age_s", "uplink_delay_s",
    "uplink_outstanding_bytes", "uplink_overdue_s", "uplink_rate_bytes_per_s", "uplink_response_s",
    "uplink_spread", "waited_s", "wan_age_s", "wan_delay_s", "wan_outstanding_bytes",
    "wan_rate_bytes_per_s", "wan_response_s",
)  # fmt: skip
"""The fields of RawState in 0.4.0. Later ones keep their empty values."""
PLAIN = build_cost_model(make_profile(), make_fixed_scenario())
RADIO = RadioPower(states=RadioStates(tail_s=0.1))


def spread(count: int, seed: int) -> np.ndarray:
    """Numbers in 0.1..1.1 that are the same with every version of numpy."""
    return 0.1 + (np.arange(count) + 100 * seed) ** 2 * 0.6180339887 % 1


def states(cost_model: CostModel) -> RawState:
    """States in which every field varies."""
    raw = RawState.empty(NUM_STATES)
    scales = {"bytes_per_s": 2e6, "_bytes": 2e4, "_per_s": 20.0, "deadline_s": 0.3, "_s": 0.03}
    for row, name in enumerate(RAW_FIELDS):
        scale = next((scale for suffix, scale in scales.items() if name.endswith(suffix)), 1.0)
        setattr(
            raw,
            name,
            np.arange(NUM_STATES) % (3 + row % 2) > 0
            if "reachable" in name
            else scale * spread(NUM_STATES, row),
        )

    if cost_model.job is not None:
        raw.job = np.tile(make_job_column(VIEW), NUM_STATES)
    return raw


@pytest.mark.parametrize("schema", RECORDED)
def test_features_keep_their_values(schema: str) -> None:
    """Saved policies depend on them."""
    cost_model = replace(PLAIN, radio_power=RADIO, job=TRAITS if "job" in schema else None)
    raw = states(cost_model)
    view = make_view(cost_model, None, NUMBERED[schema])
    features = view(raw, Encoder(cost_model).encode(raw))
    sums = [float(array.ravel() @ spread(array.size, 0)) for array in features.values()]
    assert sums == pytest.approx(RECORDED[schema], rel=1e-5)


@pytest.mark.parametrize("schema", RECORDED)
def test_the_default_observation_is_that_of_0_4_0(schema: str) -> None:
    """Programs rely on its shapes."""
    cost_model = replace(PLAIN, job=TRAITS if "job" in schema else None)
    names, space = NUMBERED[schema], make_view(cost_model, None).space
    assert space["state"].shape == (len(names.state),)
    assert space["candidates"].shape == (cost_model.num_decisions, len(names.candidates))

    num_flat = len(names.state) + cost_model.num_decisions * len(names.candidates)
    assert make_view(cost_model, ()).space.shape == (num_flat,)


def test_an_agent_can_ask_for_the_later_features() -> None:
    raw = states(PLAIN)
    raw.miss_share = np.linspace(0, 1, NUM_STATES)
    features = Encoder(PLAIN).encode(raw)

    named = make_view(PLAIN, ("recent_misses",))(raw, features)[:, 0]
    assert (np.diff(named) > 0).all()
    seen = make_view(PLAIN, AllFeatures)(raw, features)
    np.testing.assert_array_equal(seen["state"][:, STATE["recent_misses"]], named)
