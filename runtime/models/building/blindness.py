"""Refuses a user's model that sees nothing in any of its samples.

That is how a wrong value range or layout usually shows. The untouched model runs on the samples
only until it has seen something, which is mostly after two of them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import BOXES, CLASS
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.boxes import find_objects

MIN_SAMPLES = 8
"""With fewer different samples, equal predictions may be chance."""

Answer = Callable[[Sequence[np.ndarray]], list[np.ndarray]]


def check_not_blind(
    manifest: Manifest, answer: Answer, parts: Sequence[Examples], size: tuple[int, int]
) -> None:
    """Raise InvalidConfig if the model is blind on all examples.

    Args:
        manifest: The model, which need not have its variants yet.
        answer: The untouched model's outputs for the tensors of a request.
        parts: The examples, which were read from images or sounds.
        size: The height and width of the network's images.
    """
    reading = manifest.reading
    if manifest.prediction_type == BOXES:
        samples = _list_distinct(parts)
        if not any(len(find_objects(answer(inputs), reading, size)) for inputs in samples):
            raise InvalidConfig(
                f"{manifest.model} finds no object in any of its samples, read as {reading.boxes}"
                f" with a confidence above {reading.min_confidence:g}; correct --boxes or"
                " --preprocess, or give samples that show its objects"
            )
        return

    needs_classes = manifest.prediction_type == CLASS and len(_collect_labels(parts)) > 1
    seen = set()
    num_samples = 0
    for inputs in _list_distinct(parts):
        outputs = answer(inputs)
        read = [outputs[index] for index in reading.outputs]
        if needs_classes:
            seen.add(str(reading.expand_scores(read[0]).argmax()))
        else:
            seen.add(_hash(read))
        if len(seen) > 1:
            return
        num_samples += 1

    if num_samples >= MIN_SAMPLES:
        same = "class, although their labels differ" if needs_classes else "outputs"
        raise InvalidConfig(
            f"{manifest.model} is blind: all {num_samples} different samples get the same {same};"
            " correct its preprocessing (--preprocess) or its weights, or give more varied samples"
        )


def _list_distinct(parts: Sequence[Examples]) -> Iterator[list[np.ndarray]]:
    hashes = set()
    for part in parts:
        for index in range(len(part.labels)):
            inputs = part.inputs(index)
            if (digest := _hash(inputs)) not in hashes:
                hashes.add(digest)
                yield inputs


def _collect_labels(parts: Sequence[Examples]) -> set[int]:
    return {label for part in parts if part.has_labels for label in part.labels.tolist()}


def _hash(tensors: Sequence[np.ndarray]) -> str:
    return hashlib.sha256(b"".join(tensor.tobytes() for tensor in tensors)).hexdigest()
