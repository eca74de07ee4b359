"""Scores a prediction against a reference, from 0 to 1, in a way that depends on its kind.

    kind        score                                           correct from
    class       1 if the most likely class is the same          1
    labels      share of the labels of either that both have    1
    map         lowest IoU of a class in a segmentation map     0.75
    sequence    share of positions with the same class          1
    embedding   cosine similarity                               0.99
    boxes       F1 score of the detected objects                1
    tensors     1 - largest relative error of a value           0.9

The reference is the label, or the prediction of the untouched model. `Kind.summarise` reduces
predictions to what is compared, so that references are small. To add another kind, add an entry to
`KINDS`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from drlctl.runtime.artifacts.examples import sample_indices
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import (
    BOXES,
    CLASS,
    LABELS,
    MAP,
    MIN_LABEL_PROBABILITY,
    TENSORS,
)
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.inference.boxes import find_objects, match_objects
from drlctl.runtime.inference.class_maps import read_class_map

MAX_VALUES = 16_384
"""Largest number of positions or values that are compared. Larger tensors are sampled evenly."""
SMALLEST_VALUE = 1e-5
"""Smaller values count as this large, because ONNX Runtime computes a sigmoid only to about 1e-7.
"""
MAX_OBJECTS = 100
"""Largest number of objects that are compared, as in the COCO challenge."""


class Kind(NamedTuple):
    """A kind of prediction."""

    summarise: Callable[[Sequence[np.ndarray]], np.ndarray]
    """The compact form of a prediction's tensors, which have a batch of one.

    In `KINDS` it takes what `make_prediction_kind` has read.
    """
    score: Callable[[np.ndarray, np.ndarray], float]
    """Score of a summary, compared with that of the reference."""
    change: str
    """Describes how a changed prediction differs, such as "another class"."""
    min_correct_score: float
    """Smallest score of a correct prediction."""

    def is_correct(self, prediction: Sequence[np.ndarray], reference: np.ndarray) -> bool:
        """Whether a prediction's tensors are correct.

        `reference`: the summary of the expected prediction.
        """
        return self.measure_agreement(prediction, reference) == 1

    def credit(self, score: float) -> float:
        """How far a prediction with this score counts as agreeing.

        The credit is 1 or 0, except that objects count singly, since two detectors rarely agree on
        all of them.
        """
        return score if self.score is match_objects else float(score >= self.min_correct_score)

    def measure_agreement(self, prediction: Sequence[np.ndarray], reference: np.ndarray) -> float:
        """The credit of a prediction's tensors.

        The result is 0 for invalid ones, such as a confidence above 1.
        """
        try:
            return self.credit(self.grade(prediction, reference))
        except InvalidInput:
            return 0.0

    def grade(self, prediction: Sequence[np.ndarray], reference: np.ndarray) -> float:
        """The score of a prediction's tensors.

        `reference`: the summary of the expected prediction.
        """
        return self.compare(self.summarise(prediction), reference)

    def compare(self, found: np.ndarray, reference: np.ndarray) -> float:
        """The score of a summary, which may have another length than the reference."""
        if found.shape != np.shape(reference):
            found, reference = stack_summaries([found, reference])
        return self.score(found, reference)


def make_prediction_kind(manifest: Manifest) -> Kind:
    """The kind of a model's predictions.

    It summarises all outputs of an exit, or a segmenter's class map, and raises InvalidInput if
    they are of another kind.
    """
    kind = KINDS[manifest.prediction_type]
    reading = manifest.reading

    def summarise(outputs: Sequence[np.ndarray]) -> np.ndarray:
        if manifest.prediction_type == BOXES:
            return kind.summarise([find_objects(outputs, reading, manifest.frame[:2])])
        if manifest.prediction_type == CLASS:
            return kind.summarise([reading.expand_scores(outputs[reading.outputs[0]])])
        if manifest.prediction_type == LABELS:
            return kind.summarise([reading.to_probabilities(outputs[reading.outputs[0]], LABELS)])
        if manifest.is_segmenter and (class_map := read_class_map(manifest, outputs)) is not None:
            return kind.summarise([class_map])
        return kind.summarise([outputs[index] for index in reading.outputs])

    return kind._replace(summarise=summarise)


def stack_summaries(summaries: Sequence[np.ndarray]) -> np.ndarray:
    """The summaries of N answers as one array [N, ...]. Shorter summaries are padded with zeros."""
    shape = list(map(max, zip(*(summary.shape for summary in summaries), strict=True)))
    return np.stack([_pad(summary, shape) for summary in summaries])


def _pad(values: np.ndarray, shape: Sequence[int]) -> np.ndarray:
    if values.ndim:
        return np.pad(
            values,
            [(0, extent - present) for extent, present in zip(shape, values.shape, strict=True)],
        )
    return values


def compute_lowest_iou(found: np.ndarray, expected: np.ndarray) -> float:
    """The lowest intersection over union of a class in either map.

    Both have the class of each position.

    Source: Everingham et al., "The PASCAL Visual Object Classes challenge", IJCV 2010, section 4.3;
    here for a single image.
    """
    masks = [(found == number, expected == number) for number in np.union1d(found, expected)]
    return float(min((one & other).sum() / (one | other).sum() for one, other in masks))


def cosine_similarity(found: np.ndarray, expected: np.ndarray) -> float:
    """The lowest cosine similarity of corresponding rows of two arrays [T, N].

    The result is 0 if it is negative.
    """
    lengths = np.linalg.norm(found, axis=1) * np.linalg.norm(expected, axis=1)
    return float(
        np.clip((found * expected).sum(axis=1) / np.maximum(lengths, _TINY), 0.0, 1.0).min()
    )


def score_relative_error(found: np.ndarray, expected: np.ndarray) -> float:
    """1 - the largest relative error of a value in the tensors [T, N]; 0 if it is negative.

    An error is relative to the value's magnitude plus the first decile of its tensor's non-zero
    magnitudes, which is capped at 1. So errors in confidences count even in a tensor that also has
    positions in pixels.
    """
    magnitudes = np.abs(expected)
    small = [
        [np.quantile(row[row > 0], 0.1, method="lower") if row.any() else 0.0] for row in magnitudes
    ]
    errors = np.abs(found - expected) / (magnitudes + np.clip(small, SMALLEST_VALUE, 1.0))
    return max(0.0, 1 - float(errors.max(initial=0)))


_TINY = 1e-6
"""Smallest length that errors are compared with, for an expected prediction of zeros."""


def _find_best_class(prediction: Sequence[np.ndarray]) -> np.ndarray:
    return np.array(prediction[0].argmax(), dtype=np.int64)


def _make_class_map(prediction: Sequence[np.ndarray]) -> np.ndarray:
    """Logits [1, C, H, W] or [1, H, W, C], or classes [1, H, W] -> the class of each position.

    A single channel is a mask of logits, or of probabilities.
    """
    tensor = prediction[0]
    if tensor.ndim < 3:
        raise InvalidInput(
            f"a map must have at least the dimensions [1, H, W], got {list(tensor.shape)}"
        )
    if tensor.dtype.kind in "iu":
        return _sample_columns(tensor.reshape(1, -1))[0]
    if tensor.ndim < 4:
        tensor = tensor[:, None]

    last = tensor.ndim - 1
    # The classes are on axis 1, unless the shape looks like a square map [1, H, H, C]. `logits` is
    # [C, positions].
    axis = last if tensor.shape[1] == tensor.shape[2] != tensor.shape[last] else 1
    logits = _sample_columns(np.moveaxis(tensor[0], axis - 1, 0).reshape(tensor.shape[axis], -1))
    if len(logits) == 1:  # a mask without negative values is taken for probabilities
        return (logits[0] > (0.5 if logits.min() >= 0 else 0.0)).astype(np.uint8)
    return _narrow_dtype(logits.argmax(axis=0), len(logits))


def _make_class_sequence(prediction: Sequence[np.ndarray]) -> np.ndarray:
    """Logits [1, T, C], or classes [1, T] -> the class of each position."""
    tensor = prediction[0]
    if not tensor.ndim:
        raise InvalidInput("a sequence must have at least one dimension, got a single number")
    if tensor.dtype.kind in "iu":
        return _sample_columns(tensor.reshape(1, -1))[0]
    logits = _sample_columns(tensor.reshape(-1, tensor.shape[-1]).T)
    return _narrow_dtype(logits.argmax(axis=0), len(logits))


def _sample_values(prediction: Sequence[np.ndarray]) -> np.ndarray:
    """float32 [T, N], at most MAX_VALUES values of each tensor, followed by zeros.

    NaN and infinity count as 0.
    """
    rows = [
        _sample_columns(tensor.reshape(1, tensor.size))[0].astype(np.float32)
        for tensor in prediction
    ]
    return np.nan_to_num(stack_summaries(rows), posinf=0.0, neginf=0.0)


def _mark_likely_labels(prediction: Sequence[np.ndarray]) -> np.ndarray:
    """Probabilities [1, C] -> uint8 [C], 1 for each label that counts."""
    return (prediction[0].reshape(-1) >= MIN_LABEL_PROBABILITY).astype(np.uint8)


def _score_labels(found: np.ndarray, expected: np.ndarray) -> float:
    """The Jaccard index."""
    either = np.count_nonzero(found | expected)
    if either:
        return np.count_nonzero(found & expected) / either
    return 1.0


def _take_first_objects(prediction: Sequence[np.ndarray]) -> np.ndarray:
    return prediction[0][:MAX_OBJECTS]


def _sample_columns(values: np.ndarray) -> np.ndarray:
    """[C, N] -> at most MAX_VALUES evenly spaced columns."""
    return values[:, sample_indices(values.shape[1], MAX_VALUES)]


def _narrow_dtype(classes: np.ndarray, count: int) -> np.ndarray:
    return classes.astype(np.min_scalar_type(count - 1))


def _is_equal(found: np.ndarray, expected: np.ndarray) -> float:
    return float(np.mean(found == expected))


KINDS = {
    CLASS: Kind(_find_best_class, _is_equal, "another class", 1.0),
    LABELS: Kind(_mark_likely_labels, _score_labels, "other labels", 1.0),
    BOXES: Kind(
        _take_first_objects,
        match_objects,
        "a missing or additional object (in part, by its F1 score)",
        1.0,
    ),
    MAP: Kind(_make_class_map, compute_lowest_iou, "an IoU below 0.75 for a class", 0.75),
    "sequence": Kind(_make_class_sequence, _is_equal, "another class at a position", 1.0),
    "embedding": Kind(_sample_values, cosine_similarity, "a cosine similarity below 0.99", 0.99),
    TENSORS: Kind(
        _sample_values, score_relative_error, "a relative error above 0.1 in a value", 0.9
    ),
}
"""Kinds of predictions by name."""
