"""Test that the values of features change only together with their version."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.envs.cost.model import CostModel, build_cost_model
from drlctl.envs.features.encoder import Encoder, get_schema
from drlctl.envs.observation_batch import RAW_FIELDS, RawState, make_job_column
from drlctl.runtime.energy.model import RadioPower, RadioStates
from tests.support.envs.job_views import TRAITS, VIEW
from tests.support.envs.profiles import make_fixed_scenario, make_profile

RECORDED = {
    "8": [166.32691, 15370.093, 316.85012],
    "8+job": [221.47734, 15370.093, 316.85012, 100.71717, 27.974076],
}
"""Schema -> a checksum of each array.

If one changes, raise SCHEMA in envs/features/encoder.py, and measure the pretrained policy again.
"""
NUM_STATES = 16
PLAIN = build_cost_model(make_profile(), make_fixed_scenario())
RADIO = RadioPower(states=RadioStates(tail_s=0.1))


def spread(count: int, seed: int) -> np.ndarray:
    """Numbers in 0.1..1.1 that are the same with every version of numpy."""
    return 0.1 + (np.arange(count) + 100 * seed) ** 2 * 0.6180339887 % 1


def states(cost_model: CostModel) -> RawState:
    """States in which every field varies."""
    raw = RawState.empty(NUM_STATES)
    scales = {"bytes_per_s": 2e6, "_bytes": 2e4, "_per_s": 20.0, "deadline_s": 0.3, "_s": 0.03}
    for row, name in enumerate(sorted(RAW_FIELDS)):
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


@pytest.mark.parametrize("cost_model", [PLAIN, replace(PLAIN, job=TRAITS)], ids=get_schema)
def test_features_keep_their_values(cost_model: CostModel) -> None:
    """Saved policies depend on them."""
    features = Encoder(replace(cost_model, radio_power=RADIO)).encode(states(cost_model)).as_dict()
    sums = [float(array.ravel() @ spread(array.size, 0)) for array in features.values()]
    assert sums == pytest.approx(RECORDED[get_schema(cost_model)], rel=1e-5)
