"""Test of training in the event-driven simulator."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from drlctl.agents.learned.bundle import load_bundle
from drlctl.agents.training.folder import BUNDLE_NAME
from drlctl.agents.training.train import train
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.runtime.inference.batching import BatchingConfig
from tests.support.envs.profiles import make_profile
from tests.support.policies.random_bundles import cost_models
from tests.support.policies.short_scenarios import SMALL_PPO, short_scenario


@pytest.mark.slow
def test_ppo_trains_with_batching(tmp_path: Path) -> None:
    """PPO trains in a scenario with batching, which needs the event-driven simulator."""
    scenario = short_scenario(20)
    edge = msgspec.structs.replace(
        scenario.topology.edge, batching=BatchingConfig(max_batch=4, fixed_fraction=0.5)
    )
    batching = msgspec.structs.replace(
        scenario, topology=msgspec.structs.replace(scenario.topology, edge=edge)
    )
    assert list_event_driven_features(batching)
    result = train(
        batching,
        make_profile(scenario),
        seed=1,
        timesteps=128,
        num_envs=4,
        out_dir=tmp_path,
        config=msgspec.structs.replace(SMALL_PPO, n_steps=16),
        decisions=cost_models()[1].decisions,
        num_evaluations=1,
        num_held_out=2,
    )
    assert load_bundle(tmp_path / BUNDLE_NAME).manifest == result.bundle.manifest
    assert [point.timesteps for point in result.curve] == [0, 128]
