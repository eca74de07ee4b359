"""The meaning of a model's outputs.

It says which outputs hold the prediction, and how classes and objects are read from them.
"""

from __future__ import annotations

from typing import Literal

import msgspec
import numpy as np

from drlctl.runtime.messages.common import Count, Fraction

CLASS = "class"
LABELS = "labels"
BOXES = "boxes"
MAP = "map"
TENSORS = "tensors"
"""The kinds of predictions. The full list is in runtime/inference/quality.py."""

CLASS_MAP = "class_map"
"""The name of a segmenter's class for each pixel, beside the names of its outputs."""

LOGITS = "logits"
PROBABILITIES = "probabilities"
MIN_LABEL_PROBABILITY = 0.5
"""In a multi-label prediction, a label counts if it is more likely than not."""
BINARY_TO_PAIR = {LOGITS: ((-0.5, 0.5), (0, 0)), PROBABILITIES: ((-1, 1), (1, 0))}
"""Gain and offset that turn the single score of a binary classifier into one for each class."""


class Reading(msgspec.Struct, frozen=True, kw_only=True):
    """How the prediction is read from the outputs of a model."""

    outputs: tuple[Count, ...] = (0,)
    """Indices of the outputs that have the prediction.

    For boxes, they are in the order of their layout.
    """
    scores: Literal["logits", "probabilities"] = "logits"
    """What the model returns for its classes."""
    boxes: str = ""
    """Layout of a detector's outputs (runtime/inference/boxes.py)."""
    min_confidence: Fraction = 0.25
    """Less likely objects are left out.

    Source of this default and the next: Ultralytics, `conf` and `iou` of `predict`.
    """
    max_overlap: Fraction = 0.7
    """Of two objects of a class with a larger IoU, only the more likely one counts."""
    is_binary: bool = False
    """Whether a classifier with two classes returns only one score, for the second class."""

    def expand_scores(self, scores: np.ndarray) -> np.ndarray:
        """Convert the model's scores to one score for each class, float64 [..., C].

        The scores are [..., C], or [..., 1] if the model is binary.

        A probability p becomes (1 - p, p). A logit z becomes (-z / 2, z / 2), whose softmax ends
        with the sigmoid of z.
        """
        values = scores.astype(np.float64)
        if not self.is_binary:
            return values
        gain, offset = BINARY_TO_PAIR[self.scores]
        return values * gain + offset

    def to_logits(self, scores: np.ndarray) -> np.ndarray:
        """Scores [..., C] of classes that exclude each other -> finite logits, float64 [..., C]."""
        values = self.expand_scores(scores)
        if self.scores == LOGITS:
            return np.maximum(values, -1e300)
        return np.log(np.maximum(values, 1e-300))

    def to_probabilities(self, scores: np.ndarray, kind: str) -> np.ndarray:
        """Convert the scores [..., C] of a CLASS or LABELS prediction to float64 probabilities."""
        values = self.expand_scores(scores) if self.is_binary else scores.astype(np.float64)
        if self.scores == PROBABILITIES:
            return values
        if kind == LABELS:
            return sigmoid(values)
        return softmax(values)


def softmax(logits: np.ndarray) -> np.ndarray:
    """Logits [..., C] -> probabilities with the sum 1, float64 [..., C], without overflow."""
    exponentials = np.exp(
        logits.astype(np.float64, copy=False) - np.maximum.reduce(logits, axis=-1, keepdims=True)
    )
    return exponentials / np.add.reduce(exponentials, axis=-1, keepdims=True)


def sigmoid(logits: np.ndarray) -> np.ndarray:
    """Logits -> a probability for each, float64, without overflow."""
    return np.exp(-np.logaddexp(0.0, -logits.astype(np.float64)))
