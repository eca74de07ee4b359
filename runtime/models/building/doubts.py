"""Signs in a classifier's predictions that its settings are wrong."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import LOGITS
from drlctl.runtime.models.spec.settings import ASSUMED

NEAR_CHANCE = 0.2
"""An accuracy is near chance if it has gained less than this share of the way from chance to 100 %.
"""
MIN_SCORES = 20
"""Fewest scores for a warning that they may be probabilities.

This many logits are hardly ever all between 0 and 1.
"""


def list_doubts(manifest: Manifest, scores: np.ndarray, labels: np.ndarray | None) -> list[str]:
    """Warnings about the untouched model's scores [N, C].

    `labels`: the correct classes [N], if the data have them.
    """
    found = []
    assumes_logits = manifest.reading.scores == LOGITS and manifest.origins.get("scores") == ASSUMED
    if assumes_logits and scores.size >= MIN_SCORES and 0 <= scores.min() < scores.max() <= 1:
        found.append(
            "all scores lie between 0 and 1, but are read as logits; if they are probabilities,"
            " give --scores probabilities, and --prediction-type labels for a multi-label model"
        )
    if labels is not None and len(set(labels.tolist())) > 1:
        found += _diagnose_accuracy(
            manifest, manifest.reading.expand_scores(scores).argmax(axis=1), labels
        )
    return found


def find_reordered_accuracy(predictions: np.ndarray, labels: np.ndarray) -> float:
    """The accuracy of predictions [N] with the order of the classes that is best for them."""
    # Takes a second, which a build without data saves.
    from scipy.optimize import linear_sum_assignment

    rows, columns = (np.unique(values, return_inverse=True)[1] for values in (predictions, labels))
    counts = np.zeros((rows.max() + 1, columns.max() + 1))
    np.add.at(counts, (rows, columns), 1)
    return float(counts[linear_sum_assignment(counts, maximize=True)].sum() / len(labels))


def _diagnose_accuracy(
    manifest: Manifest, predictions: np.ndarray, labels: np.ndarray
) -> list[str]:
    accuracy = float(np.mean(predictions == labels))
    chance = 1 / len(manifest.classes)
    reordered = find_reordered_accuracy(predictions, labels)
    is_near_chance = accuracy < chance + NEAR_CHANCE * (1 - chance)
    if not is_near_chance and accuracy >= reordered / 2:
        return []

    causes = [f"the order of the classes (--classes): another one would give {reordered:.0%}"]
    if manifest.images is not None:
        causes += [
            "the normalisation (--scale, --mean, --std)",
            "the order of the colours (--bgr)",
            "the crop (--fit, --resize)",
        ]
    else:
        causes.append("data that are prepared otherwise than in the training")

    causes.append(
        "weights that were not loaded (--weights), or that were trained for other classes"
    )
    level = f"near chance ({chance:.1%})" if is_near_chance else "low"
    return [f"the accuracy of {accuracy:.1%} is {level}. Likely causes: {'; '.join(causes)}"]
