"""Tests of profiles and cost models at the speeds of single stages."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.speeds import (
    TierSpeed,
    fit_profile_to_speeds,
    fit_to_speeds,
    read_reported_speeds,
)
from drlctl.envs.scenario import Techniques, load_scenario
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.messages import TIERS, NodeTelemetry, Speed, Tier
from drlctl.runtime.profiling.reference import NUM_UNKNOWN_PREDICTIONS, build_manifest_profile
from tests.support.core.machines import tiny_manifest
from tests.support.envs.profiles import with_techniques

REFERENCE = build_manifest_profile(tiny_manifest())
SCENARIO = load_scenario("local").replace_model(REFERENCE.model)
UNEVEN = Speed((("fp32", 10.0),), stage_percents=(("fp32", (200, 75, 25)),))


def test_each_stage_has_its_own_speed_and_a_head_that_of_its_stage() -> None:
    before = REFERENCE.variants["fp32"]
    after = fit_profile_to_speeds(REFERENCE, {"edge": TierSpeed(UNEVEN)}).variants["fp32"]
    assert [
        new / old for new, old in zip(after.stage_s["edge"], before.stage_s["edge"], strict=True)
    ] == pytest.approx([20, 7.5, 2.5])
    assert after.head_s["edge"][-1] == pytest.approx(2.5 * before.head_s["edge"][-1])
    assert after.stage_s["device"] == before.stage_s["device"]


@pytest.mark.parametrize("tier", TIERS)
@pytest.mark.parametrize("speed", [UNEVEN, replace(UNEVEN, parts_factor=20.0)])
def test_a_policy_for_other_machines_predicts_as_the_profile_of_these(
    tier: Tier, speed: Speed
) -> None:
    exit_taken = {"validation": "01" * (NUM_UNKNOWN_PREDICTIONS // 2)}
    reference = replace(
        REFERENCE, variants={"fp32": replace(REFERENCE.variants["fp32"], exit_taken=exit_taken)}
    )
    scenario = with_techniques(SCENARIO, Techniques(early_exit=True))
    other = TierSpeed(Speed((("fp32", 3.0),), stage_percents=(("fp32", (10, 40, 250)),)))
    trained = build_cost_model(
        fit_profile_to_speeds(reference, dict.fromkeys(TIERS, other)), scenario
    )
    fitted = fit_to_speeds(trained, {tier: TierSpeed(speed)})
    expected = build_cost_model(
        fit_profile_to_speeds(reference, {tier: TierSpeed(speed)}), scenario
    )
    assert getattr(fitted, f"{tier}_s") == pytest.approx(getattr(expected, f"{tier}_s"))


def test_a_bundle_without_reference_times_follows_the_speed_of_the_whole_variant() -> None:
    model = replace(build_cost_model(REFERENCE, SCENARIO), reference_s=())
    assert fit_to_speeds(model, {"edge": TierSpeed(UNEVEN)}).edge_s == pytest.approx(
        [10 * time_s for time_s in model.edge_s]
    )


def test_the_stages_of_another_model_do_not_count() -> None:
    stand_in = read_reported_speeds([NodeTelemetry(tier="edge", speeds={"aa": UNEVEN})], "bb")[
        "edge"
    ].speed
    assert stand_in.list_stage_slowdowns("fp32", 3) == [10.0] * 3
    assert UNEVEN.list_stage_slowdowns("fp32", 4) == [10.0] * 4
    with pytest.raises(InvalidProfile, match="reference_s"):
        replace(build_cost_model(REFERENCE, SCENARIO), reference_s=(("fp32", (1.0,)),))


def test_a_backend_speeds_up_only_the_whole_model() -> None:
    model = build_cost_model(REFERENCE, SCENARIO)
    fitted = fit_to_speeds(model, {"edge": TierSpeed(Speed((("fp32", 0.1),), parts_factor=10.0))})
    factors = [0.1 if decision.cuts == (0, 3) else 1.0 for decision in model.decisions]
    assert 0.1 in factors
    assert fitted.edge_s == pytest.approx(
        [factor * time_s for factor, time_s in zip(factors, model.edge_s, strict=True)]
    )
