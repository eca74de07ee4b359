"""Tests of exit paths: the times, bytes and errors of decisions with codecs and early exits."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.envs.cost.action_set import build_action_set, sample_states
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.decisions import list_valid_decisions
from drlctl.envs.cost.exit_paths import FACTS, find_correct_predictions, list_exit_paths
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import Scenario
from drlctl.runtime.errors import InvalidDecision, InvalidProfile
from drlctl.runtime.messages import Decision
from tests.support.envs.profiles import (
    DEVICE_STAGE_S,
    HEAD_S,
    HEADER_BYTES,
    NUM_EXAMPLES,
    TECHNIQUES,
    make_fixed_scenario,
    make_observation,
    make_profile,
    make_rich_profile,
    with_files,
    with_techniques,
)
from tests.support.envs.regret import regret


@pytest.fixture(scope="module")
def scenario() -> Scenario:
    return with_techniques(make_fixed_scenario())


@pytest.fixture(scope="module")
def model(scenario: Scenario) -> CostModel:
    return build_cost_model(make_rich_profile(scenario), scenario)


def decision(
    p: int, q: int, exit: int = 2, codec: str = "identity", *, early_exit: bool = True
) -> Decision:
    return Decision(
        model="digits-cnn",
        variant="fp32",
        cuts=(p, q),
        exit=exit,
        codec=codec,
        early_exit=early_exit,
    )


def test_shares_are_fractions_of_the_examples(scenario: Scenario) -> None:
    """An exit path's share is the fraction of examples that take it."""
    profile = make_rich_profile(scenario)
    digits = profile.variants["fp32"].exit_taken["test"]
    shares = [exit_path.share for exit_path in list_exit_paths(profile, decision(2, 5), "test")]
    assert shares == pytest.approx([digits.count(exit) / NUM_EXAMPLES for exit in "012"])
    shares = [
        exit_path.share for exit_path in list_exit_paths(profile, decision(2, 5, exit=1), "test")
    ]
    assert shares == pytest.approx(
        [digits.count("0") / NUM_EXAMPLES, 1 - digits.count("0") / NUM_EXAMPLES]
    )


def test_an_exit_path_uses_only_stages_before_its_exit(scenario: Scenario) -> None:
    """An exit path uses only the stages and links before its exit."""
    first, second, third = list_exit_paths(make_rich_profile(scenario), decision(4, 5), "test")
    assert first.device_s == pytest.approx(sum(DEVICE_STAGE_S[:3]) + HEAD_S)
    assert (first.edge_s, first.cloud_s, first.uplink_bytes, first.wan_bytes, first.leakage) == (
        0,
        0,
        0,
        0,
        0,
    )
    assert second.device_s == pytest.approx(sum(DEVICE_STAGE_S[:4]) + HEAD_S)
    assert second.edge_s == pytest.approx((DEVICE_STAGE_S[4] + HEAD_S) / 6)
    assert (second.uplink_bytes, second.wan_bytes) == (16384 + HEADER_BYTES, 0)
    assert third.cloud_s == pytest.approx((sum(DEVICE_STAGE_S[5:]) + HEAD_S) / 20)
    assert third.wan_bytes == 6144 + HEADER_BYTES
    assert (third.device_s, third.edge_s) == (second.device_s, second.edge_s)


def test_a_codec_takes_time_where_it_is_used_and_saves_bytes(scenario: Scenario) -> None:
    """Device and edge encode, edge and cloud decode, and an edge that only relays does neither."""
    profile = make_rich_profile(scenario)
    codec = profile.variants["fp32"].codecs["int8+zstd"]
    (plain,) = list_exit_paths(profile, decision(2, 5, early_exit=False), "test")
    (coded,) = list_exit_paths(profile, decision(2, 5, codec="int8+zstd", early_exit=False), "test")
    assert coded.device_s - plain.device_s == pytest.approx(codec.encode_s["device"][2])
    assert coded.edge_s - plain.edge_s == pytest.approx(
        codec.decode_s["edge"][2] + codec.encode_s["edge"][5]
    )
    assert coded.cloud_s - plain.cloud_s == pytest.approx(codec.decode_s["cloud"][5])
    assert (coded.uplink_bytes, coded.wan_bytes) == (codec.cut_bytes[2], codec.cut_bytes[5])
    assert coded.expected_error > plain.expected_error
    (relayed,) = list_exit_paths(
        profile, decision(3, 3, codec="int8+zstd", early_exit=False), "test"
    )
    assert relayed.edge_s == 0
    assert relayed.uplink_bytes == relayed.wan_bytes == codec.cut_bytes[3]
    (home,) = list_exit_paths(profile, decision(7, 7, codec="int8+zstd", early_exit=False), "test")
    assert home.device_s == pytest.approx(sum(DEVICE_STAGE_S) + HEAD_S)


def test_a_lossless_codec_keeps_answers(scenario: Scenario) -> None:
    """A codec changes answers only if it is lossy and the activations cross a link."""
    profile = make_rich_profile(scenario)
    plain = find_correct_predictions(profile, decision(2, 5), 2, "test")
    assert (
        find_correct_predictions(profile, decision(2, 5, codec="identity+lz4"), 2, "test") == plain
    ).all()
    assert not (
        find_correct_predictions(profile, decision(2, 5, codec="int8+zstd"), 2, "test") == plain
    ).all()
    assert (
        find_correct_predictions(profile, decision(7, 7, codec="int8+zstd"), 2, "test") == plain
    ).all()


@pytest.mark.slow
def test_predictions_are_means_over_exit_paths(model: CostModel) -> None:
    """Predictions for an early-exit decision are the weighted means over its exit paths."""
    raw = RawState.from_observations(
        [
            make_observation(),
            make_observation(edge__backlog_s=0.2),
            make_observation(uplink__rate_bytes_per_s=5e4),
        ]
    )
    chosen = model.restrict(
        [
            decision(2, 5),
            decision(4, 5, codec="int8+zstd"),
            decision(0, 5, exit=1),
            decision(7, 7, early_exit=False),
        ]
    )
    mixed = Predictor(chosen).predict(raw)
    for index in range(chosen.num_decisions):
        exit_paths = [
            exit_path for exit_path, of in enumerate(chosen.exit_path_decision) if of == index
        ]
        alone = []
        for exit_path in exit_paths:
            shares = tuple(
                float(other == exit_path) if other in exit_paths else share
                for other, share in enumerate(chosen.exit_path_share)
            )
            alone.append(
                Predictor(msgspec.structs.replace(chosen, exit_path_share=shares)).predict(raw)
            )

        for name in (
            "latency_s",
            "miss",
            "cost",
            "energy_joules",
            "device_s",
            "uplink_s",
            "edge_s",
            "wan_s",
            "cloud_s",
        ):
            expected = sum(
                chosen.exit_path_share[exit_path] * getattr(one, name)[:, index]
                for exit_path, one in zip(exit_paths, alone, strict=True)
            )
            np.testing.assert_allclose(
                getattr(mixed, name)[:, index], expected, rtol=1e-9, atol=1e-12
            )


def test_restricting_keeps_exit_paths_together(model: CostModel) -> None:
    """Restricting a cost model keeps each decision's exit paths, in any order of decisions."""
    chosen = (decision(4, 5), decision(7, 7, early_exit=False), decision(2, 5, codec="int8+zstd"))
    fewer = model.restrict(chosen)
    assert fewer.exit_path_decision == (0, 0, 0, 1, 2, 2, 2)
    for fact in FACTS:
        assert fewer.mean(fact) == pytest.approx(
            [model.mean(fact)[model.find(one)] for one in chosen]
        )


def test_every_technique_is_enumerated_once(model: CostModel, scenario: Scenario) -> None:
    """Decisions are unique, with a codec only if a link is used, and early exit only if there is an
    earlier exit.
    """
    decisions = list_valid_decisions(make_rich_profile(scenario), TECHNIQUES)
    assert len(set(decisions)) == len(decisions) == model.num_decisions
    assert all(
        one.codec == "identity" or one.cuts[0] < model.exit_ends[one.exit] for one in decisions
    )
    assert all(one.exit > 0 for one in decisions if one.early_exit)


@pytest.mark.slow
def test_the_action_set_covers_techniques(model: CostModel) -> None:
    """With codecs and early exits, 64 members have a mean regret of at most 0.5 %."""
    action_set = build_action_set(model, samples=4000)
    assert len(action_set.decisions) <= 64
    assert (
        regret(model, [model.find(one) for one in action_set.decisions], 4000, seed=1_000_003)[0]
        <= 0.005
    )
    assert {one.codec for one in action_set.decisions} > {"identity"}
    assert any(one.early_exit for one in action_set.decisions)


def test_what_was_not_measured_is_refused(scenario: Scenario) -> None:
    """Codecs and early exits that the profile lacks are refused."""
    with pytest.raises(InvalidDecision, match="codec 'fp16' was not profiled"):
        build_cost_model(
            make_rich_profile(scenario), scenario, [decision(2, 5, codec="fp16", early_exit=False)]
        )
    with pytest.raises(InvalidProfile, match="has no early exits"):
        build_cost_model(make_profile(scenario), scenario, [decision(2, 5)])


def test_a_timeline_has_the_present_inputs_after_batches_of_other_sizes(model: CostModel) -> None:
    predictor = Predictor(model.restrict([decision(2, 5)]))
    raw = RawState.empty(1)
    predictor.run(raw)
    for num in range(2, 8):
        predictor.run_exit_paths(RawState.empty(num))
    raw.device_backlog_s = 0.25
    assert predictor.run(raw).inputs["device_backlog_s"][0] == pytest.approx(0.25)


def test_many_decisions_need_no_square_matrix(
    model: CostModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their means are those that the matrix gives."""
    states = sample_states(model, 3, np.random.default_rng(0))
    expected_s = model.mean("edge_s")
    expected_rows = Predictor(model).run(states).rows

    monkeypatch.setattr(CostModel, "has_small_mixture", False)
    monkeypatch.delattr(CostModel, "mixture")
    large = msgspec.structs.replace(model)
    np.testing.assert_allclose(large.mean("edge_s"), expected_s)
    np.testing.assert_allclose(Predictor(large).run(states).rows, expected_rows)


def test_a_profile_without_examples_is_refused() -> None:
    profile = with_files(make_profile())
    no_sizes = msgspec.structs.replace(profile.files, num_bytes={"validation": ()})
    with pytest.raises(InvalidProfile, match="no sizes of image files"):
        build_cost_model(msgspec.structs.replace(profile, files=no_sizes), make_fixed_scenario())

    no_results = {"validation": ("",) * len(profile.exit_ends)}
    fp32 = msgspec.structs.replace(profile.variants["fp32"], correct=no_results, codecs={})
    decision = Decision(model=profile.model, variant="fp32", cuts=(0, 0), exit=0, codec="webp30")
    with pytest.raises(InvalidProfile, match="results for no example"):
        list_exit_paths(
            msgspec.structs.replace(profile, variants={"fp32": fp32}), decision, "validation"
        )
