"""Tests of the stage times that emulated nodes get."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.live.emulated_model import ensure_emulated_models
from drlctl.envs.make import resolve
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.artifacts.manifest import load_manifest, write_manifest
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.profiling.reference import build_manifest_profile


@pytest.mark.parametrize("tier", TIERS)
def test_an_emulated_tier_takes_the_simulated_time_for_every_decision(
    digits_model: Path, tier: Tier
) -> None:
    scenario, profile = resolve("congested", None)
    (manifest,) = map(load_manifest, ensure_emulated_models(scenario, profile))
    assert manifest.version == load_manifest(digits_model).version
    slowdown = scenario.topology.tier(tier).compute_slowdown(manifest.full_reference_s)
    costs = build_cost_model(profile, scenario)
    costs = costs.restrict([each for each in costs.decisions if each.codec == "identity"])
    live_s = [slowdown * manifest.expected_s(each, tier) for each in costs.decisions]
    # The profile's stages include the call's overhead.
    assert live_s == pytest.approx(costs.mean(f"{tier}_s"), rel=0.02, abs=7e-4)


def test_no_copy_is_made_for_real_tiers_or_a_profile_of_this_build(digits_model: Path) -> None:
    scenario, shipped = resolve("congested", None)
    assert ensure_emulated_models(load_scenario("local"), shipped) == (digits_model,)
    assert ensure_emulated_models(
        scenario, build_manifest_profile(load_manifest(digits_model))
    ) == (digits_model,)


def test_nodes_allow_the_actions_of_a_shipped_profile(
    digits_model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A model that the user has built, such as `grocery`, is otherwise exact."""
    own = shutil.copytree(digits_model, tmp_path / "own")
    write_manifest(replace(load_manifest(own), evidence={}), own)
    monkeypatch.setattr("drlctl.envs.live.emulated_model.ensure_models", lambda _: (own,))
    scenario, profile = resolve("congested", None)
    actions = build_cost_model(profile, scenario).decisions
    assert not all(scenario.allowance.allows(load_manifest(own), each) for each in actions)

    (manifest,) = map(load_manifest, ensure_emulated_models(scenario, profile))

    assert all(scenario.allowance.allows(manifest, each) for each in actions)


def test_only_an_experiment_takes_privacy_measurements_from_the_profile(digits_model: Path) -> None:
    scenario, profile = resolve(
        load_scenario("demo", settings=["workload.max_similarity=0.98"]), None
    )
    (manifest,) = map(load_manifest, ensure_emulated_models(scenario, profile))
    assert (
        manifest.variants["int8"].reconstruction_ssim
        == profile.variants["int8"].reconstruction_ssim
    )
    assert ensure_emulated_models(scenario, None) == (digits_model,)
    assert not load_manifest(digits_model).variants["int8"].reconstruction_ssim
