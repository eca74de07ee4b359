"""Checks that tensors are a valid prediction, and reads a classifier's top class from them.

Nodes check the outputs that they compute, receive or cache. The model's manifest describes what is
valid: the dtypes and shapes for each variant (such as int8) and each exit (a place where the
network can answer). `manifest.prediction_type` is the kind of the prediction, such as one class or
a detector's boxes, and `manifest.reading.outputs` has the indices of the tensors that hold it.
`manifest.own_outputs` is set only for a network that a user has added, and that runs as it is.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import BOXES, CLASS, LABELS, LOGITS, TENSORS
from drlctl.runtime.artifacts.tensor_types import TEXT
from drlctl.runtime.artifacts.text_list import has_list_form
from drlctl.runtime.messages.common import OmittedOutputs


def list_optional_outputs(manifest: Manifest) -> list[int]:
    """The indices of the outputs that a request may omit, since no prediction is read from them."""
    needed = () if manifest.prediction_type == TENSORS else manifest.reading.outputs
    return [index for index in range(len(manifest.own_outputs)) if index not in needed]


def omit_outputs(outputs: Sequence[np.ndarray], omitted: OmittedOutputs) -> Sequence[np.ndarray]:
    """The outputs, with an empty tensor in place of each omitted one."""
    if not omitted:
        return outputs
    return [
        np.empty(0, each.dtype) if index in omitted else each for index, each in enumerate(outputs)
    ]


def is_prediction(
    manifest: Manifest,
    variant: str,
    exit: int,
    outputs: Sequence[np.ndarray],
    omitted: OmittedOutputs = (),
) -> bool:
    """Whether tensors can be the outputs of an exit.

    A user's network may return NaN and infinity, except in the outputs from which classes or
    objects are read. These can have minus infinity, for a class that is impossible.
    """
    if not _fits(manifest, variant, exit, outputs, omitted):
        return False
    if not manifest.own_outputs:
        return all(np.isfinite(tensor).all() for tensor in outputs)

    for index in (
        manifest.reading.outputs if manifest.prediction_type in (CLASS, LABELS, BOXES) else ()
    ):
        scores = outputs[index]
        # NaN counts as the largest.
        if scores.size and not math.isfinite(scores.item(scores.argmax())):
            return False
    return True


def has_declared_types(
    manifest: Manifest,
    variant: str,
    exit: int,
    outputs: Sequence[np.ndarray],
    omitted: OmittedOutputs = (),
) -> bool:
    """Whether tensors have the types and shapes of an exit's outputs, also where shapes vary.

    Their values do not matter.
    """
    if not _fits(manifest, variant, exit, outputs, omitted):
        return False
    if not manifest.variants[variant].varying:
        return True
    pairs = enumerate(zip(manifest.output_types, outputs, strict=False))
    return all(
        index in omitted or own.dtype == TEXT or own.allows(tensor.shape)
        for index, (own, tensor) in pairs
    )


def _fits(
    manifest: Manifest,
    variant: str,
    exit: int,
    outputs: Sequence[np.ndarray],
    omitted: OmittedOutputs = (),
) -> bool:
    """Whether tensors have the dtypes and the fixed shapes of an exit's outputs.

    Shapes that vary are not compared, because many files declare them wrongly, and ONNX Runtime
    runs these files.
    """
    if not 0 <= exit < len(manifest.exit_ends):
        return False
    info = manifest.variants[variant]
    expected = info.outputs[exit]
    if manifest.text is not None and has_list_form(outputs, expected):
        return True
    for index, (tensor, spec) in enumerate(zip(outputs, expected, strict=False)):
        has_shape = info.varying or tensor.shape == spec.shape or index in omitted
        if tensor.dtype != spec.dtype or not has_shape:
            return False
    return len(outputs) == len(expected)


def read_class_probabilities(
    manifest: Manifest, outputs: Sequence[np.ndarray]
) -> np.ndarray | None:
    """The probability of each class or label, float64 [C].

    None for another kind of prediction, and for a batch of several inputs.
    """
    scores = _read_scores(manifest, outputs)
    if scores is None:
        return None
    return manifest.reading.to_probabilities(scores, manifest.prediction_type)


def _read_scores(manifest: Manifest, outputs: Sequence[np.ndarray]) -> np.ndarray | None:
    """The model's scores of one input's classes or labels, [C], or [1] if it is binary."""
    if manifest.prediction_type not in (CLASS, LABELS) or not manifest.classes:
        return None
    scores = outputs[manifest.reading.outputs[0]]
    if scores.size != (1 if manifest.reading.is_binary else len(manifest.classes)):
        return None
    return scores.ravel()


def find_best_class(manifest: Manifest, outputs: Sequence[np.ndarray]) -> tuple[int, float] | None:
    """The most likely class of a classifier, and its probability.

    None for other predictions, also multi-label ones, and for a batch.
    """
    scores = _read_scores(manifest, outputs)
    if scores is None or manifest.prediction_type != CLASS:
        return None

    values = manifest.reading.expand_scores(scores)
    best = int(values.argmax())
    if manifest.reading.scores != LOGITS:
        return best, values.item(best)
    values -= values.item(best)
    return best, 1 / float(np.add.reduce(np.exp(values, out=values)))


def list_best_classes(
    manifest: Manifest, outputs: Sequence[np.ndarray], confidence: float, count: int
) -> list[tuple[int, float]]:
    """The most likely classes with their probabilities. Of equal ones, the first comes first.

    `confidence` is that of `find_best_class`. The other probabilities follow from it, without
    another softmax.
    """
    scores = _read_scores(manifest, outputs)
    if scores is None:
        return []

    values = manifest.reading.expand_scores(scores)
    found: dict[int, float] = {}
    while len(found) < min(count, len(values)):
        index = int(values.argmax())
        if index in found:  # only impossible classes are left
            index = next(each for each in range(len(values)) if each not in found)
        found[index] = values.item(index)
        values[index] = -math.inf

    if manifest.reading.scores != LOGITS:
        return list(found.items())
    largest = max(found.values())
    return [(index, confidence * math.exp(logit - largest)) for index, logit in found.items()]
