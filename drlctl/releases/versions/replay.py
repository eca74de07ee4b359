"""Runs a version of a model on the stored examples of any version.

Each version gets an example with its own preprocessing. The predictions are in terms that versions
share: classes by name, boxes in pixels of the image, and maps at one resolution.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image

from drlctl.runtime.artifacts.examples import SPLITS, load_examples, sample_indices
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.artifacts.reading import BOXES, CLASS, LABELS
from drlctl.runtime.errors import InvalidInput, InvalidTensor, UnknownModel
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.own_inputs import OwnInputs
from drlctl.runtime.inference.predictions import is_prediction
from drlctl.runtime.inference.quality import make_prediction_kind
from drlctl.runtime.media.images import convert_image, put_channels_first, read_header
from drlctl.runtime.models.building.fitted_labels import AGREEMENT
from drlctl.runtime.models.datasets.sounds import fit_samples
from drlctl.runtime.transport.codecs.raw import make_tensor_spec

MAX_PER_SPLIT = 150
"""Limits the time of a comparison. A loss of 2 points still shows in twice as many examples."""


class Example(NamedTuple):
    """A real input that is stored with a version."""

    owner: Manifest
    tensors: Sequence[np.ndarray]
    """As a client sends them to the owner."""
    label: int | None
    """The index of the true class among the owner's classes."""

    @property
    def digest(self) -> bytes:
        """A hash of the input."""
        return hashlib.sha256(b"".join(tensor.tobytes() for tensor in self.tensors)).digest()

    @property
    def is_file(self) -> bool:
        """Whether the input is an image file."""
        return self.owner.is_file(tuple(map(make_tensor_spec, self.tensors)))


def has_true_labels(manifest: Manifest) -> bool:
    """Whether a classifier was measured against the user's labels, and not its own predictions."""
    is_agreement = manifest.is_unlabelled or AGREEMENT in manifest.notes
    return manifest.prediction_type == CLASS and bool(manifest.dataset) and not is_agreement


def load_real_examples(model_dir: Path) -> list[Example]:
    """A sample of a version's examples, without repetitions.

    Made-up inputs are left out. They have neither labels nor stored predictions.
    """
    manifest = load_manifest(model_dir)
    found = {}
    for split in SPLITS:
        try:
            part = load_examples(model_dir, split)
        except UnknownModel:  # a version serves without its examples
            continue
        for index in sample_indices(len(part.labels), MAX_PER_SPLIT) if part.has_labels else ():
            label = int(part.labels[index]) if has_true_labels(manifest) else None
            example = Example(manifest, part.get_sent_inputs(index), label)
            found[example.digest] = example
    return list(found.values())


class Replay:
    """The full model of one version. Raises UnknownModel for a damaged folder.

    `class_ids`: for each of its classes, the number that the class has in all versions.
    `reference`: the version whose resolution maps and images get.
    """

    def __init__(self, model_dir: Path, class_ids: Sequence[int], reference: Manifest) -> None:
        self._engine = Engine(model_dir)
        self.manifest = self._engine.manifest
        self.class_ids = class_ids
        self._reference = reference
        self._kind = make_prediction_kind(self.manifest)
        self._predictions: dict[bytes, np.ndarray | None] = {}

    def takes(self, example: Example) -> bool:
        """Whether the example can be an input of this version."""
        try:
            specs = tuple(map(make_tensor_spec, self._prepare(example)))
            self.manifest.check_tensors(self.manifest.full_variant, 0, specs)
        except InvalidInput:
            return False
        return True

    def predict(self, example: Example) -> np.ndarray | None:
        """The summary of the prediction (runtime/inference/quality.py); None if the model fails.

        For a multi-label model, it is the ids of the labels.
        """
        digest = example.digest
        if digest not in self._predictions:
            try:
                self._predictions[digest] = self._summarise(self._run(example), example)
            except InvalidInput:
                self._predictions[digest] = None
        return self._predictions[digest]

    def _run(self, example: Example) -> list[np.ndarray]:
        variant = self.manifest.full_variant
        outputs = self._engine.run(variant, *self.manifest.whole_segment, self._prepare(example))
        if not is_prediction(self.manifest, variant, len(self.manifest.exit_ends) - 1, outputs):
            raise InvalidTensor("the outputs are no prediction")
        return outputs

    def _prepare(self, example: Example) -> Sequence[np.ndarray]:
        """The example as the tensors of a request to this version."""
        own, owner = self.manifest, example.owner
        first = example.tensors[0]
        if (own.text, own.sampling_rate_hz) != (owner.text, owner.sampling_rate_hz):
            raise InvalidTensor("the tensors were made with another tokenizer or sampling rate")
        if own.sampling_rate_hz and own is not owner:
            shape = own.input.shape
            return [fit_samples(first.reshape(-1), shape, standardise=own.standardises_sounds)]

        if own.images is not None and owner.images is not None:
            return [own.decode(first) if example.is_file else _fit_pixels(first, own)]
        if owner.images is not None:
            pixels = [owner.decode(first) if example.is_file else first]
            return OwnInputs(owner).convert(pixels) if owner.own_inputs else pixels

        by_name = dict(zip(owner.input_names, example.tensors, strict=False))
        if by_name and by_name.keys() == set(own.input_names):
            return [by_name[name] for name in own.input_names]
        return example.tensors

    def _summarise(self, outputs: list[np.ndarray], example: Example) -> np.ndarray:
        kind = self.manifest.prediction_type
        if kind not in (CLASS, LABELS, BOXES):
            return self._kind.summarise(self._resample(outputs))

        summary = self._kind.summarise(outputs)
        if kind == CLASS:
            return self._identify(summary.reshape(1))
        if kind == LABELS:
            return self._identify(np.flatnonzero(summary))

        summary[:, 4] = self._identify(summary[:, 4].astype(np.int64))
        if example.owner.images is not None:
            first = example.tensors[0]
            size = read_header(first.data)[:2] if example.is_file else first.shape[:1:-1]
            framed = self.manifest if self.manifest.images is not None else example.owner
            summary[:, :4] = framed.frame.to_image(summary[:, :4], *size)
        return summary

    def _identify(self, numbers: np.ndarray) -> np.ndarray:
        """The ids of classes. A class without a name keeps its number."""
        ids = dict(enumerate(self.class_ids))
        return np.array([ids.get(number, number) for number in numbers.tolist()], np.int64)

    def _resample(self, outputs: list[np.ndarray]) -> list[np.ndarray]:
        """The outputs, of which maps and images have the reference's resolution."""
        if not has_other_resolution(self.manifest, self._reference):
            return outputs
        pairs = zip(outputs, list_output_shapes(self._reference), strict=True)
        return [
            tensor[np.ix_(*map(_find_nearest, tensor.shape, shape, strict=False))]
            if tensor.ndim
            else tensor
            for tensor, shape in pairs
        ]


def list_output_shapes(manifest: Manifest) -> list[tuple[int, ...]]:
    """The shapes of the full model's outputs for a typical request."""
    return [spec.shape for spec in manifest.variants[manifest.full_variant].outputs[-1]]


def has_other_resolution(one: Manifest, other: Manifest) -> bool:
    """Whether the outputs of two models for images differ only in their height and width."""
    shapes, others = list_output_shapes(one), list_output_shapes(other)
    if one.images is None or other.images is None or shapes == others:
        return False
    return len(shapes) == len(others) and all(map(_is_same_grid, shapes, others, strict=True))


def _is_same_grid(shape: tuple[int, ...], other: tuple[int, ...]) -> bool:
    """Whether two shapes are equal, or differ as [1, C, H, W], [1, H, W, C] or [1, H, W] would."""
    if len(shape) != len(other):
        return False
    differing = {axis for axis, extent in enumerate(shape) if extent != other[axis]}
    if len(shape) == 4:
        return differing <= {2, 3} or differing == {1, 2}
    return not differing or (len(shape) == 3 and differing == {1, 2})


def _find_nearest(length: int, wanted: int) -> np.ndarray:
    """The indices that resample an axis to the wanted length."""
    return ((np.arange(wanted) + 0.5) * length / wanted).astype(np.int64)


def _fit_pixels(pixels: np.ndarray, manifest: Manifest) -> np.ndarray:
    """An image uint8 [1, C, H, W] with the size and the channels of a model's input."""
    if pixels.shape == manifest.input.shape:
        return pixels
    image = Image.fromarray(pixels[0, 0] if pixels.shape[1] == 1 else pixels[0].transpose(1, 2, 0))
    converted = convert_image(image, "L" if manifest.input.shape[1] == 1 else "RGB")
    return np.ascontiguousarray(put_channels_first(manifest.frame.fit(converted)))[None]
