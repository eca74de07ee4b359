"""Cascades in the cost model and in the simulator.

The first step is int8, and a quarter of the examples escalates.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import apply_escalation_rates
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.cost.speeds import TierSpeed, fit_profile_to_speeds, fit_to_speeds
from drlctl.envs.lossy import LossyConfig
from drlctl.envs.pairing import pair
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.runtime.errors import InvalidConfig, InvalidProfile
from drlctl.runtime.messages import Decision, Speed
from drlctl.runtime.profiling.profile import Cores
from tests.support.envs.event_driven import run_episode
from tests.support.envs.profiles import (
    DEVICE_STAGE_S,
    HEAD_S,
    make_fixed_scenario,
    make_profile,
    with_cascade,
    with_cores,
    with_files,
)

SCENARIO = replace(make_fixed_scenario(), codecs=(), lossy=LossyConfig(agreement=0.99))
PROFILE = with_cascade(make_profile(SCENARIO))
TO_EDGE = Decision(model=PROFILE.model, variant="fp32", cuts=(0, 7), exit=2, first=("int8", 2))
AT_HOME = replace(TO_EDGE, cuts=(7, 7))
FULL_S = sum(DEVICE_STAGE_S) + HEAD_S


def test_a_cascade_pays_for_its_first_step_and_for_the_share_that_escalates() -> None:
    costs = build_cost_model(PROFILE, SCENARIO, [TO_EDGE, AT_HOME])
    assert costs.exit_path_share == (0.75, 0.25) * 2
    assert costs.mean("device_s") == pytest.approx([FULL_S / 2, FULL_S / 2 + FULL_S / 4])
    assert costs.mean("edge_s") == pytest.approx([FULL_S / 6 / 4, 0])
    assert costs.mean("uplink_bytes") == pytest.approx(
        [PROFILE.variants["fp32"].cut_bytes[0] / 4, 0]
    )
    assert Predictor(costs).uses["uplink"][:, 0].tolist() == [0, 1, 0, 0]


def test_cascades_are_actions_only_with_a_target() -> None:
    assert TO_EDGE in build_cost_model(PROFILE, SCENARIO)
    assert not any(
        each.first
        for each in build_cost_model(
            PROFILE, replace(SCENARIO, lossy=LossyConfig(always=("all",)))
        ).decisions
    )


def test_each_step_follows_the_speed_of_its_own_variant() -> None:
    profile = replace(with_cores(with_files(PROFILE), Cores()), speeds=(Speed(),) * 3)
    speeds = {"device": TierSpeed(Speed((("fp32", 3.0), ("int8", 7.0)), decoding=2.0))}
    fitted = fit_to_speeds(build_cost_model(profile, SCENARIO, [TO_EDGE, AT_HOME]), speeds)
    rebuilt = build_cost_model(fit_profile_to_speeds(profile, speeds), SCENARIO, [TO_EDGE, AT_HOME])
    assert fitted.device_s == pytest.approx(rebuilt.device_s)


def test_a_measured_escalation_rate_replaces_that_of_the_build() -> None:
    built = build_cost_model(PROFILE, SCENARIO, [TO_EDGE])
    assert apply_escalation_rates(built, ((("int8", 2), 0.1),)).exit_path_share == (0.9, 0.1)
    assert apply_escalation_rates(built, ((("int8", 0), 0.1),)).exit_path_share == (0.75, 0.25)


def test_the_simulated_device_escalates_the_risky_requests() -> None:
    workload = replace(
        SCENARIO.workload, num_requests=200, rate_per_s=2.0, burst_rate_per_s=2.0, deadline_s=5.0
    )
    outcomes = run_episode(
        replace(SCENARIO, workload=workload), PROFILE, 0, [TO_EDGE] * 200
    ).outcomes
    escalated = [each for each in outcomes if not each.losses]
    assert {each.losses for each in outcomes} == {"", "int8, cascade"}
    assert {each.decision for each in escalated} == {replace(TO_EDGE, first=None)}
    assert len(escalated) == pytest.approx(50, abs=15)
    assert min(each.latency_s for each in escalated) > FULL_S / 2 + FULL_S / 6


def test_what_cannot_run_a_cascade_refuses_it() -> None:
    with pytest.raises(InvalidConfig, match="no cascades"):
        VectorSim(SCENARIO, PROFILE, 1, decisions=[AT_HOME])
    with pytest.raises(InvalidProfile, match="cannot calibrate"):
        pair(SCENARIO, make_profile(SCENARIO))
