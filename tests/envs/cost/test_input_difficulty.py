"""Tests of predicted costs that depend on the input's difficulty."""

from __future__ import annotations

import math

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drlctl.agents.heuristics.greedy import Greedy
from drlctl.envs.cost.catalogue import build_catalogue, regret, sample_states
from drlctl.envs.cost.input_difficulty import error_given
from drlctl.envs.cost.model import CostModel, build_cost_model
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.features.encoder import CANDIDATE_FIELDS, SCHEMA, Encoder, schema_of
from drlctl.envs.observation_batch import RawState
from drlctl.runtime.errors import InvalidInput, InvalidProfile
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import read_levels, write_levels
from tests.envs.observations import to_observation
from tests.envs.profiles import (
    DIFFICULTY_TARGETS,
    TECHNIQUES,
    looking,
    make_fixed_scenario,
    make_observation,
    make_profile,
    make_rich_profile,
    with_difficulty,
)

PROFILE = with_difficulty(make_profile())
OFF = build_cost_model(PROFILE, make_fixed_scenario())
ON = build_cost_model(PROFILE, looking(make_fixed_scenario()))
ALL_DEVICE = {exit: Decision(model="digits-cnn", variant="fp32", cuts=(end, end), exit=exit) for exit, end in enumerate(ON.exit_ends)}
TOLD = (0.4, 0.05, 0.2, 0.1)
"""Predicted error of each exit in DIFFICULTY_TARGETS."""
SHARES = st.floats(0, 1)


def rich(on: bool) -> CostModel:
    """A profile with codecs and early exits, whose exit paths have other errors than the exit alone."""
    scenario = msgspec.structs.replace(make_fixed_scenario(), techniques=TECHNIQUES)
    return build_cost_model(with_difficulty(make_rich_profile()), looking(scenario) if on else scenario)


# ---------------------------------------------------------------- errors


def test_odds_by_hand() -> None:
    """The odds of an exit path's error are scaled by the same factor as the odds of its exit's error."""
    assert float(error_given(np.array(0.1), np.array(0.2), np.array(0.5))) == pytest.approx(4 / 13)
    assert float(error_given(np.array(0.2), np.array(0.2), np.array(0.7))) == pytest.approx(0.7)


@given(SHARES, SHARES, SHARES)
def test_errors_stay_probabilities(exit_path: float, base: float, predicted: float) -> None:
    """The adjusted error is a probability, and does not change if the prediction equals the average."""
    assert 0 <= float(error_given(np.array(exit_path), np.array(base), np.array(predicted))) <= 1 + 1e-12
    assert (
        float(error_given(np.array(exit_path), np.array(base), np.array(base))) == pytest.approx(exit_path, abs=1e-6)
        or base * (1 - base) < 1e-9
    )


@given(exit_path=st.floats(0.01, 0.99), base=st.floats(0.01, 0.99), predicted=st.tuples(SHARES, SHARES))
def test_harder_inputs_err_more(exit_path: float, base: float, predicted: tuple[float, float]) -> None:
    """The adjusted error rises with the predicted one."""
    low, high = (float(error_given(np.array(exit_path), np.array(base), np.array(value))) for value in sorted(predicted))
    assert low <= high + 1e-12


# ---------------------------------------------------------------- predictions


def test_cost_changes_with_the_predicted_error() -> None:
    """Cost changes by the weight of errors times the difference between predicted and average error."""
    off = Predictor(OFF).predict_one(make_observation())
    on = Predictor(ON).predict_one(make_observation(difficulty=TOLD))
    look_s = 0.0015
    for exit, predicted in ((0, TOLD[0]), (1, None), (2, TOLD[1])):
        index = ON.find(ALL_DEVICE[exit])
        change = 2.0 * (predicted - OFF.expected_error[index]) if predicted is not None else 0.0
        assert on.cost[index] - off.cost[index] == pytest.approx(change + 4.0 * look_s)
        assert on.latency_s[index] - off.latency_s[index] == pytest.approx(look_s)


def test_a_predicted_miss_is_wrong_whatever_the_input() -> None:
    """The input does not change the cost of a predicted deadline miss."""
    late = {"deadline_s": 0.01}
    off, on = Predictor(OFF).predict_one(make_observation(**late)), Predictor(ON).predict_one(make_observation(difficulty=TOLD, **late))
    index = ON.find(ALL_DEVICE[2])
    assert off.miss[index] == on.miss[index] == 1.0
    assert on.cost[index] == pytest.approx(off.cost[index])


def test_without_predictions_the_average_counts() -> None:
    """Without predictions in the observation or in the cost model, the average error counts."""
    silent, predicted = make_observation(), make_observation(difficulty=TOLD)
    np.testing.assert_array_equal(Predictor(OFF).predict_one(predicted).cost, Predictor(OFF).predict_one(silent).cost)
    average = tuple(exit.error for exit in ON.difficulty)
    usual = Predictor(ON).predict_one(make_observation(difficulty=average)).cost
    np.testing.assert_allclose(Predictor(ON).predict_one(silent).cost, usual, rtol=0, atol=1e-12)


def test_predictions_for_other_exits_are_refused() -> None:
    """Observations must have a prediction for all exits or for none, and all alike in a batch."""
    with pytest.raises(InvalidInput, match="for 2 exits, the cost model expects 4"):
        Predictor(ON).predict_one(make_observation(difficulty=(0.1, 0.2)))
    with pytest.raises(InvalidInput, match=r"\[0, 4\]"):
        RawState.from_observations([make_observation(), make_observation(difficulty=TOLD)])


@pytest.mark.slow
def test_errors_are_adjusted_for_each_exit_path() -> None:
    """With codecs and early exits, errors are adjusted for each exit path."""
    model, off = rich(on=True), rich(on=False)
    raw = sample_states(model, 50, np.random.default_rng(1))
    predicted = raw.difficulty
    assert predicted is not None
    targets = [(exit.variant, exit.exit) for exit in model.difficulty]
    expected = np.repeat(np.array(off.expected_error)[:, None], 50, axis=1)
    for exit_path, (index, exit) in enumerate(zip(model.exit_path_decision, model.exit_path_exit, strict=True)):
        key = (model.decisions[index].variant, exit)
        if key in targets:
            at = targets.index(key)
            expected[exit_path] = error_given(expected[exit_path], np.array(model.difficulty[at].error), predicted[at])
    features = Encoder(model).encode(raw)
    column = [field.name for field in CANDIDATE_FIELDS].index("error")
    np.testing.assert_allclose(features.candidates[:, :, column].T, model.mixture @ expected, atol=1e-5)
    whole, blocks = Predictor(model).predict(raw), [Predictor(model).predict(raw.part(slice(i, i + 1))) for i in range(50)]
    np.testing.assert_allclose(whole.cost, np.concatenate([block.cost for block in blocks]), atol=1e-12)


@pytest.mark.slow
@settings(max_examples=25)
@given(st.lists(SHARES, min_size=4, max_size=4))
def test_features_stay_within_their_bounds(predicted: list[float]) -> None:
    """Features stay in their space for predictions of 0 and 1."""
    features = Encoder(ON).encode_one(make_observation(difficulty=tuple(predicted)))
    assert np.isfinite(features.candidates).all()
    assert Encoder(ON).space["candidates"].contains(features.candidates[0])


def test_greedy_chooses_by_the_input() -> None:
    """Greedy takes an early exit for easy inputs and a deep one for hard inputs."""
    greedy = Greedy(ON.restrict(list(ALL_DEVICE.values())))
    easy, hard = (make_observation(difficulty=(p, 0.02, p, p)) for p in (0.02, 0.9))
    assert (greedy.decide(easy).exit, greedy.decide(hard).exit) == (0, 2)


def test_the_catalogue_covers_easy_and_hard_inputs() -> None:
    """The catalogue is built from states with easy and hard inputs, and does not change if predictions are off."""
    raw = sample_states(ON, 500, np.random.default_rng(0))
    assert raw.difficulty is not None
    assert raw.difficulty.shape == (4, 500)
    assert raw.difficulty[0].min() < ON.difficulty[0].error < raw.difficulty[0].max() < 1
    catalogue = build_catalogue(ON, samples=500)
    assert {decision.exit for decision in catalogue.decisions} == {0, 1, 2}
    assert regret(ON, [ON.find(decision) for decision in catalogue.decisions], 500, seed=1_000_003)[0] < 0.02


# ---------------------------------------------------------------- data


def test_an_empty_field_is_not_written() -> None:
    """The field is not written if it is empty, so that digests of older bundles stay valid."""
    assert b"difficulty" not in msgspec.json.encode(OFF)
    for model in (OFF, ON):
        assert msgspec.json.decode(msgspec.json.encode(model), type=CostModel) == model
    assert [(exit.variant, exit.exit) for exit in ON.restrict([ALL_DEVICE[0]]).difficulty] == list(DIFFICULTY_TARGETS)


def test_the_feature_digest_depends_on_predictions() -> None:
    """The feature digest depends on whether errors are predicted."""
    assert (schema_of(OFF), schema_of(ON)) == (SCHEMA, f"{SCHEMA}+difficulty")


def test_predictions_survive_the_conversion_to_arrays() -> None:
    """Predictions survive the conversion from observations to arrays and back."""
    raw = RawState.from_observations([make_observation(difficulty=TOLD), make_observation(difficulty=TOLD[::-1])])
    assert raw.difficulty is not None
    assert raw.difficulty[:, 1].tolist() == list(TOLD[::-1])
    assert to_observation(raw, 1, request_id=1, model="digits-cnn", at_s=0.0).difficulty == TOLD[::-1]
    with pytest.raises(ValueError, match="probabilities"):
        make_observation(difficulty=(1.5,))
    with pytest.raises(ValueError, match="probabilities"):
        make_observation(difficulty=(math.nan,))


@given(st.lists(st.lists(st.integers(0, 4095), min_size=3, max_size=3), max_size=4))
def test_profiles_keep_every_level(rows: list[list[int]]) -> None:
    """Predictions survive being written to a profile as three digits each."""
    levels = np.array(rows, dtype=np.uint16).reshape(len(rows), 3)
    text = write_levels(levels)
    assert all(len(row) == 9 for row in text)
    np.testing.assert_array_equal(read_levels(text), levels if rows else np.empty((0, 0)))


@pytest.mark.parametrize("rows", [("00g",), ("000", "000000")])
def test_garbage_in_a_profile_is_refused(rows: tuple[str, ...]) -> None:
    """Predictions with other characters or lengths are refused."""
    with pytest.raises(InvalidProfile, match="hexadecimal"):
        read_levels(rows)
