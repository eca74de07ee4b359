"""The difficulty predictor of a built model, which is stored in the model's directory.

It is fitted to the validation examples and evaluated on the test examples.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import numpy as np

from drlctl.runtime.artifacts.examples import load_examples, load_exit_results
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.errors import InvalidInput, InvalidPredictor
from drlctl.runtime.inference.binomial import roc_auc
from drlctl.runtime.inference.difficulty import (
    DifficultyCard,
    DifficultyPredictor,
    ExitDifficulty,
    difficulty_features,
    load_difficulty,
    save_difficulty,
    to_levels,
)
from drlctl.runtime.inference.difficulty_fit import FittedExit, fit_exit
from drlctl.runtime.inference.logistic import log_loss
from drlctl.runtime.pictures import is_picture

DIFFICULTY_NAME = "difficulty.safetensors"


class FittedDifficulty(NamedTuple):
    """A predictor, and its predictions for the model's examples."""

    predictor: DifficultyPredictor
    levels: dict[str, np.ndarray]
    """Split -> uint16 [targets, N], predictions as encoded by `to_levels`.

    For the validation split, to which the predictor was fitted, they are cross-validated.  So they are as accurate as on new inputs."""


def supports_difficulty(manifest: Manifest) -> bool:
    """Whether difficulty can be predicted for a model: its input is a uint8 picture, and the quality of its answers is known."""
    return is_picture(manifest.input.shape, manifest.input.dtype) and all(info.accuracy for info in manifest.variants.values())


def fit_difficulty(directory: Path) -> FittedDifficulty:
    """Fit the predictor of a built model, and store it beside the manifest.

    Raises InvalidInput if the model does not support it, and UnknownModel if there is no model in the directory.
    """
    manifest = load_manifest(directory)
    if not supports_difficulty(manifest):
        raise InvalidInput(
            f"difficulty prediction needs a model with uint8 pictures and known accuracy, which {manifest.model!r} is not;"
            " set techniques.difficulty = false"
        )
    features = {split: _features(directory, split) for split in ("validation", "test")}
    fitted = []
    exits = []
    for variant in manifest.variants:
        wrong = {split: load_exit_results(directory, split, variant).correct == 0 for split in features}
        for exit in range(len(manifest.exit_ends)):
            fitted.append(fit_exit(features["validation"], wrong["validation"][exit], seed=exit))
            num_errors = int(wrong["validation"][exit].sum())
            exits.append(_exit_difficulty(variant, exit, num_errors, fitted[-1], features["test"], wrong["test"][exit]))
    card = DifficultyCard(model=manifest.model, version=manifest.version, num_samples=len(features["validation"]), exits=tuple(exits))
    predictor = DifficultyPredictor(card=card, models=tuple(one.model for one in fitted))
    save_difficulty(predictor, directory / DIFFICULTY_NAME)
    held_out = [one.held_out for one in fitted if one.predicted]
    validation = np.stack(held_out) if held_out else np.empty((0, card.num_samples))
    return FittedDifficulty(
        predictor, {"validation": to_levels(validation), "test": to_levels(predictor.from_features(features["test"]).T)}
    )


def ensure_difficulty(directory: Path) -> DifficultyPredictor:
    """The predictor of a built model.  It is fitted first if it is missing or was fitted to other weights.

    Raises InvalidInput and UnknownModel like `fit_difficulty`.
    """
    try:
        return read_difficulty(directory)
    except InvalidPredictor:
        return fit_difficulty(directory).predictor


def read_difficulty(directory: Path) -> DifficultyPredictor:
    """Load the predictor of a model.  Raises InvalidPredictor if it is missing or was fitted to other weights."""
    path = directory / DIFFICULTY_NAME
    predictor = load_difficulty(path)
    manifest = load_manifest(directory)
    if predictor.card.version != manifest.version:
        raise InvalidPredictor(f"{path} was fitted to another version of {manifest.model!r}; fit it again with `drlctl profile`")
    return predictor


def _features(directory: Path, split: str) -> np.ndarray:
    return np.stack([difficulty_features(image) for image in load_examples(directory, split).images])


def _exit_difficulty(
    variant: str, exit: int, num_errors: int, fitted: FittedExit, features: np.ndarray, wrong: np.ndarray
) -> ExitDifficulty:
    """Evaluate the predictor of one exit on features [N, F] of test pictures."""
    log_odds = fitted.model.log_odds(features)
    return ExitDifficulty(
        variant=variant,
        exit=exit,
        num_errors=num_errors,
        predicted=fitted.predicted,
        auc=roc_auc(log_odds, wrong),
        log_loss=log_loss(log_odds, wrong),
        base_log_loss=log_loss(np.full(len(wrong), fitted.base_log_odds), wrong),
    )
