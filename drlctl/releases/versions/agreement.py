"""Agreement scores for two versions of a model, on examples without labels.

The scores of runtime/inference/quality.py ask whether a variant gives the same prediction. A
retrained network seldom does, so these only ask whether it gives a similar one.

Agreement on the background does not count, or a blind model would pass on a quiet street. The
background is the frames without objects, or a class that most examples or positions have.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from drlctl.runtime.artifacts.reading import BOXES, CLASS, LABELS
from drlctl.runtime.inference.boxes import match_objects
from drlctl.runtime.inference.quality import stack_summaries
from drlctl.runtime.models.building.evidence import BACKGROUND_SHARE

MIN_SPREAD = 0.01
"""Outputs count as varying between the examples by at least this share of their magnitude."""


def score_agreement(kind: str, old: Sequence[np.ndarray], new: Sequence[np.ndarray]) -> list[float]:
    """A score from 0 to 1 for each pair of predictions that is not all background.

    The predictions are those of `Replay.predict`.
    """
    if not old:
        return []
    if kind in (BOXES, LABELS):
        score = match_objects if kind == BOXES else _score_sets
        pairs = zip(old, new, strict=True)
        return [score(found, expected) for expected, found in pairs if len(expected) or len(found)]

    served, candidate = np.split(stack_summaries([*old, *new]), 2)
    if kind in (CLASS, "map", "sequence"):
        return _score_positions(served, candidate)
    if kind == "embedding":
        return _score_values(_normalise(served), _normalise(candidate))
    return _score_values(served, candidate)


def _score_sets(found: np.ndarray, expected: np.ndarray) -> float:
    """The F1 score."""
    return 2 * len(np.intersect1d(found, expected)) / (len(found) + len(expected))


def _score_positions(old: np.ndarray, new: np.ndarray) -> list[float]:
    """For classes [N, positions], the share of each example's foreground with the same class."""
    classes, counts = np.unique(old, return_counts=True)
    background = classes[counts > BACKGROUND_SHARE * old.size]
    is_foreground = ~(np.isin(old, background) & np.isin(new, background))
    rows = zip(old == new, is_foreground, strict=True)
    return [float(is_same[counted].mean()) for is_same, counted in rows if counted.any()]


def _score_values(old: np.ndarray, new: np.ndarray) -> list[float]:
    """For values [N, tensors, M], each example's R² in its worst tensor; 0 if it is negative.

    The squared error is relative to the variance between the examples, so that an offset which all
    outputs share hides nothing.
    """
    old = old.astype(np.float64)
    errors = np.square(new - old).sum(axis=2)
    variances = old.var(axis=0).sum(axis=1)
    least = np.square(MIN_SPREAD * old).sum(axis=2).mean(axis=0) + np.finfo(np.float32).tiny
    unexplained = (errors / np.maximum(variances, least)).max(axis=1)
    return [max(0.0, 1 - share) for share in unexplained.tolist()]


def _normalise(rows: np.ndarray) -> np.ndarray:
    lengths = np.linalg.norm(rows, axis=-1, keepdims=True)
    return np.asarray(rows / np.where(lengths > 0, lengths, 1))
