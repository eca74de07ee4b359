"""Tests of fitting error predictors to built models."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.runtime.artifacts.examples import EXAMPLES_NAME, load_examples, load_exit_results
from drlctl.runtime.artifacts.manifest import MANIFEST_NAME, load_manifest
from drlctl.runtime.errors import InvalidInput, InvalidPredictor
from drlctl.runtime.inference.binomial import brier
from drlctl.runtime.inference.difficulty import from_levels, save_difficulty
from drlctl.runtime.models.building.measure import write_manifest
from drlctl.runtime.models.difficulty import DIFFICULTY_NAME, ensure_difficulty, fit_difficulty, read_difficulty, supports_difficulty
from drlctl.runtime.profiling.inspection import profile_difficulty


@pytest.fixture(scope="module")
def directory(digits_model: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files of digits-cnn without a predictor."""
    copy = tmp_path_factory.mktemp("model")
    for name in (MANIFEST_NAME, EXAMPLES_NAME):
        shutil.copy(digits_model / name, copy)
    return copy


def test_predictions_for_digits_are_calibrated(directory: Path) -> None:
    """On the test split, no prediction is much worse than the base rate, and exits without a prediction are marked.

    The number of predicted exits depends on the trained network, which differs between processors.
    """
    fitted = fit_difficulty(directory)
    card, manifest = fitted.predictor.card, load_manifest(directory)
    assert (card.model, card.version) == (manifest.model, manifest.version)
    assert [(exit.variant, exit.exit) for exit in card.exits] == [(name, exit) for name in manifest.variants for exit in range(3)]
    for exit in card.exits:
        assert exit.log_loss < 1.05 * exit.base_log_loss if exit.predicted else exit.log_loss == exit.base_log_loss
    images = load_examples(directory, "test").images
    predicted = np.array([fitted.predictor.predict(image) for image in images]).T
    np.testing.assert_array_equal(predicted, from_levels(fitted.levels["test"]))
    for (variant, exit), probabilities in zip(fitted.predictor.targets, predicted, strict=True):
        wrong = load_exit_results(directory, "test", variant).correct[exit] == 0
        right = load_exit_results(directory, "validation", variant).correct[exit]
        assert brier(probabilities, wrong) < 1.05 * brier(np.full(len(wrong), 1 - right.mean()), wrong)


def test_fitting_again_finds_the_same(directory: Path) -> None:
    """Fitting is deterministic."""
    known, again = ensure_difficulty(directory), fit_difficulty(directory).predictor
    features = np.random.default_rng(0).normal(size=(50, len(known.models[0].mean)))
    assert known.card == again.card
    np.testing.assert_array_equal(known.from_features(features), again.from_features(features))


def test_it_is_fitted_when_needed(directory: Path) -> None:
    """A missing, corrupt or outdated predictor is fitted again."""
    path, good = directory / DIFFICULTY_NAME, ensure_difficulty(directory)
    path.write_bytes(b"no predictor")
    with pytest.raises(InvalidPredictor):
        read_difficulty(directory)
    save_difficulty(msgspec.structs.replace(good, card=msgspec.structs.replace(good.card, version="other")), path)
    with pytest.raises(InvalidPredictor, match="another version"):
        read_difficulty(directory)
    assert ensure_difficulty(directory).card == good.card == read_difficulty(directory).card


def test_a_predictor_needs_known_accuracy(directory: Path, tmp_path: Path) -> None:
    """A model that was built without data cannot have a predictor."""
    manifest = load_manifest(directory)
    unknown = {name: msgspec.structs.replace(info, accuracy={}) for name, info in manifest.variants.items()}
    write_manifest(msgspec.structs.replace(manifest, variants=unknown), tmp_path)
    assert supports_difficulty(manifest)
    assert not supports_difficulty(load_manifest(tmp_path))
    assert profile_difficulty(tmp_path, 1.0) is None
    with pytest.raises(InvalidInput, match=r"techniques\.difficulty = false"):
        fit_difficulty(tmp_path)


def test_profiles_have_the_devices_predictions(directory: Path) -> None:
    """A profile has the device's predictions for all test examples, and their time."""
    profiled = profile_difficulty(directory, 10.0)
    assert profiled is not None
    assert profiled.targets == read_difficulty(directory).targets
    images = load_examples(directory, "test").images
    assert {len(row) for row in profiled.predicted["test"]} == {3 * len(images)}
    for index in (0, 7, len(images) - 1):
        predicted = tuple(int(row[3 * index : 3 * index + 3], 16) / 4095 for row in profiled.predicted["test"])
        assert predicted == read_difficulty(directory).predict(images[index])
    assert profiled.look_s > 0
