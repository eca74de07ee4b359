"""Tests of the cost model's static facts."""

from __future__ import annotations

import msgspec
import pytest

from drlctl.agents.heuristics import HEURISTICS
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.decisions import list_valid_decisions
from drlctl.envs.cost.exit_paths import FACTS
from drlctl.envs.cost.model import CostModel
from drlctl.envs.scenario import Scenario
from drlctl.runtime.errors import InvalidDecision, InvalidProfile
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile
from tests.support.envs.profiles import (
    EXIT_ENDS,
    HEADER_BYTES,
    make_fixed_scenario,
    make_observation,
    make_profile,
)


@pytest.fixture(scope="module")
def scenario() -> Scenario:
    return make_fixed_scenario()


@pytest.fixture(scope="module")
def profile() -> Profile:
    return make_profile()


@pytest.fixture(scope="module")
def model(profile: Profile, scenario: Scenario) -> CostModel:
    return build_cost_model(profile, scenario)


def decision(
    p: int, q: int, exit: int = 2, variant: str = "fp32", model: str = "digits-cnn"
) -> Decision:
    return Decision(model=model, variant=variant, cuts=(p, q), exit=exit)


def test_valid_decisions_are_all_pairs_of_cuts(profile: Profile) -> None:
    """Exits after 3, 5 and 7 stages have 10 + 21 + 36 pairs of cuts in each of two variants."""
    decisions = list_valid_decisions(profile)
    assert len(decisions) == len(set(decisions)) == 2 * (10 + 21 + 36)
    assert all(0 <= d.cuts[0] <= d.cuts[1] <= profile.end(d) for d in decisions)


def test_a_tau_makes_no_other_decision(model: CostModel) -> None:
    """A decision is found whatever its tau is, because tau concerns the training job."""
    assert model.find(msgspec.structs.replace(model.decisions[3], tau=7)) == 3
    with pytest.raises(InvalidDecision):
        model.find(msgspec.structs.replace(decision(0, 0, model="other"), tau=7))


def test_facts_of_a_split_over_three_tiers(model: CostModel) -> None:
    """A decision over three tiers has the right times, bytes, error, leakage and memory."""
    i = model.find(decision(2, 5))
    assert model.device_s[i] == pytest.approx(0.012 + 0.010)
    assert model.edge_s[i] == pytest.approx((0.008 + 0.009 + 0.006) / 6)
    # The head with the last stages.
    assert model.cloud_s[i] == pytest.approx((0.005 + 0.004 + 0.001) / 20)
    assert model.uplink_bytes[i] == 32768 + HEADER_BYTES
    assert model.wan_bytes[i] == 6144 + HEADER_BYTES
    assert model.expected_error[i] == pytest.approx(0.03)
    assert model.leakage[i] == 0.8
    assert model.memory_bytes[i] == 90e6 + 100e6 + 110e6


def test_nothing_leaves_the_device_in_device_only(model: CostModel) -> None:
    """Device-only has no bytes, no leakage and no remote time."""
    i = model.find(decision(3, 3, exit=0, variant="int8"))
    assert model.device_s[i] == pytest.approx((0.012 + 0.010 + 0.008 + 0.001) / 2)
    assert (
        model.edge_s[i],
        model.cloud_s[i],
        model.uplink_bytes[i],
        model.wan_bytes[i],
        model.leakage[i],
    ) == (0, 0, 0, 0, 0)
    assert model.memory_bytes[i] == 90e6
    assert model.expected_error[i] == pytest.approx(0.15)


def test_a_relay_edge_has_bytes_but_no_compute(model: CostModel) -> None:
    """An edge that only relays sends the same bytes on both links, and has no compute time and no
    memory.
    """
    i = model.find(decision(0, 0))
    assert model.edge_s[i] == 0.0
    assert model.uplink_bytes[i] == model.wan_bytes[i] == 4096 + HEADER_BYTES
    assert model.leakage[i] == 1.0
    assert model.memory_bytes[i] == 110e6
    assert model.cloud_s[i] == pytest.approx((0.054 + 0.001) / 20)


def test_json_round_trip(model: CostModel) -> None:
    """A cost model survives JSON."""
    again = msgspec.json.decode(msgspec.json.encode(model), type=CostModel)
    assert again == model
    assert again.find(again.decisions[77]) == 77


def test_restrict_keeps_the_facts_in_the_order_given(model: CostModel) -> None:
    """`restrict` returns the decisions' facts in the given order, and changes nothing else."""
    chosen = (model.decisions[100], model.decisions[3], model.decisions[50])
    fewer = model.restrict(chosen)
    assert fewer.decisions == chosen
    for name in FACTS:
        assert getattr(fewer, name) == tuple(getattr(model, name)[i] for i in (100, 3, 50))

    assert (fewer.objective, fewer.uplink, fewer.exit_ends) == (
        model.objective,
        model.uplink,
        model.exit_ends,
    )
    assert fewer.find(chosen[2]) == 2


def test_restrict_and_build_agree(model: CostModel, profile: Profile, scenario: Scenario) -> None:
    """A cost model built for some decisions equals the restricted one."""
    chosen = model.decisions[10:20]
    assert build_cost_model(profile, scenario, chosen) == model.restrict(chosen)


def test_unknown_decisions_are_refused(model: CostModel) -> None:
    """The error names a decision that the cost model lacks."""
    with pytest.raises(InvalidDecision, match="slim x2 d0-e7"):
        model.find(decision(0, 7, variant="slim"))
    with pytest.raises(InvalidDecision, match="fp32 x0 d0-e7"):
        model.restrict([model.decisions[0], decision(0, 7, exit=0)])
    with pytest.raises(InvalidProfile, match="every decision needs an exit path"):
        model.restrict([])


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        (decision(0, 7, variant="slim"), "'slim' of 'digits-cnn' was not profiled"),
        (decision(0, 7, model="resnet"), "was not profiled"),
        (decision(0, 7, exit=3), "exit 3 does not exist"),
        (decision(2, 6, exit=1), "after exit 1"),
        (msgspec.structs.replace(decision(0, 7), codec="fp16"), "codec 'fp16'"),
    ],
)
def test_decisions_the_model_cannot_carry_out_are_refused(
    wrong: Decision, message: str, profile: Profile, scenario: Scenario
) -> None:
    """Decisions that the profile's model cannot execute are refused."""
    with pytest.raises(InvalidDecision, match=message):
        build_cost_model(profile, scenario, [wrong])


def test_profiles_that_do_not_fit_are_refused(profile: Profile, scenario: Scenario) -> None:
    """A profile of another model, without the split, or without a tier is refused, and so is an
    empty list of decisions.
    """
    with pytest.raises(InvalidProfile, match="'resnet'"):
        build_cost_model(msgspec.structs.replace(profile, model="resnet"), scenario)
    with pytest.raises(InvalidProfile, match="split 'train'"):
        build_cost_model(profile, scenario, split="train")

    without_edge = {
        name: msgspec.structs.replace(
            variant, stage_s={tier: s for tier, s in variant.stage_s.items() if tier != "edge"}
        )
        for name, variant in profile.variants.items()
    }
    with pytest.raises(InvalidProfile, match="7 stages, 8 cuts and 3 exits"):
        build_cost_model(msgspec.structs.replace(profile, variants=without_edge), scenario)

    with pytest.raises(InvalidProfile, match="every decision needs an exit path"):
        build_cost_model(profile, scenario, [])


@pytest.mark.parametrize(
    "change",
    [
        {"device_s": (1.0,)},
        {"device_s": (float("nan"),) * 134},
        {"wan_bytes": (-1.0,) * 134},
        {"deadline_s": 0.0},
    ],
)
def test_an_inconsistent_cost_model_cannot_be_built(
    model: CostModel, change: dict[str, object]
) -> None:
    """Wrong lengths and invalid numbers raise InvalidProfile."""
    with pytest.raises(InvalidProfile):
        msgspec.structs.replace(model, **change)


def test_split_decides_the_expected_error(profile: Profile, scenario: Scenario) -> None:
    """Errors are those measured on the given split."""
    odd = {
        name: msgspec.structs.replace(
            variant, accuracy=variant.accuracy | {"test": (0.5, 0.6, 0.7)}
        )
        for name, variant in profile.variants.items()
    }
    model = build_cost_model(msgspec.structs.replace(profile, variants=odd), scenario, split="test")
    assert model.split == "test"
    assert model.expected_error[model.find(decision(0, 7))] == pytest.approx(0.3)


# ---------------------------------------------------------------- what may leave the device


def with_reconstructions(profile: Profile) -> Profile:
    """The profile with a similarity of 0.9 at cut 1 that falls by 0.1 at each further cut, for fp32
    only.
    """
    fp32 = msgspec.structs.replace(
        profile.variants["fp32"], reconstruction_ssim=(1.0, 0.9, 0.8, 0.7, 0.6, 0.5, 0.4, 0.3)
    )
    return msgspec.structs.replace(profile, variants=profile.variants | {"fp32": fp32})


def test_decisions_that_show_too_much_are_not_in_the_action_set() -> None:
    """With a limit, decisions are excluded whose cut was not measured, or from which the image can
    be rebuilt better.
    """
    scenario = make_fixed_scenario()
    limited = msgspec.structs.replace(
        scenario, workload=msgspec.structs.replace(scenario.workload, max_similarity=0.6)
    )
    model = build_cost_model(with_reconstructions(make_profile()), limited)
    sending = {
        (each.variant, each.cuts[0])
        for each in model.decisions
        if each.cuts[0] < EXIT_ENDS[each.exit]
    }
    assert sending == {("fp32", 4), ("fp32", 5), ("fp32", 6)}
    assert {each.variant for each in model.decisions if each.cuts[0] == EXIT_ENDS[each.exit]} == {
        "fp32",
        "int8",
    }


def test_a_request_has_its_own_limit() -> None:
    """Policies may choose only decisions within the limit of the request."""
    model = build_cost_model(with_reconstructions(make_profile()), make_fixed_scenario())
    slow = make_observation(device__backlog_s=1.0)
    for limit, allowed in ((1.0, {0}), (0.75, {3, 4, 5, 6, 7}), (0.0, {7, 5, 3})):
        observation = msgspec.structs.replace(slow, max_similarity=limit)
        decision = HEURISTICS["greedy"](model, model).decide(observation)
        assert decision.cuts[0] in allowed
        assert limit == 1.0 or model.known_similarity[model.find(decision)] <= limit
