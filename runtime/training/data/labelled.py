"""Labelled examples for the job of a model.

They are preprocessed as for a request, and numbered by the job's classes.

    FOLDER/CLASS/NAME.jpg or .wav    as in runtime/models/datasets/folder.py; its parts for
                                     validation and tests are held out
    FILE.npz                         arrays as in runtime/models/datasets/arrays.py
    dataset:package.module:factory   a torch Dataset of (input, label), if the node's operator has
                                     named it
    `digits`                         a built-in data set

Without given parts, a hash of an example's name or values decides whether it is held out. So it
stays held out in later jobs.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
from PIL import Image

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.config.factories import import_factory
from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.media.images import (
    Frame,
    ImageSpec,
    Mode,
    convert_image,
    find_images,
    put_channels_first,
    read_images,
)
from drlctl.runtime.messages import DataSpec, ModelFacts
from drlctl.runtime.models.datasets import check_exists, load_dataset
from drlctl.runtime.models.datasets.arrays import is_array_file, read_arrays
from drlctl.runtime.models.datasets.built_in import BUILT_IN
from drlctl.runtime.models.datasets.folder import Finder, describe_unused, list_files
from drlctl.runtime.models.datasets.sounds import find_sounds, fit_samples, read_samples
from drlctl.runtime.storage.class_names import find_class, number_classes
from drlctl.runtime.training.data.allowed import AllowedDataset


class Labelled(NamedTuple):
    """The examples to train on, and those that are held out, which may be none."""

    train: Examples
    held_back: Examples


def read_labelled(spec: DataSpec, facts: ModelFacts) -> Labelled:
    """All examples of `spec.source`.

    Raises InvalidDataset for data that cannot be read, do not fit the model's input, or have a
    class that the job lacks.
    """
    if isinstance(spec.source, AllowedDataset):
        found = _read_dataset(spec.source.factory, spec, facts)
    elif spec.source in BUILT_IN:
        found = _read_built_in(spec)
    elif is_array_file(spec.source):
        found = _read_array_file(Path(spec.source), spec)
    else:
        found = _read_folder(Path(spec.source), spec, facts)
    if not len(found.train.labels):
        raise InvalidDataset(
            f"{spec.source} has no examples to train on, beside {len(found.held_back.labels)} that"
            " are held out"
        )

    for part in found:
        _check_input(part, facts, spec.source)
    return found


def describe_left_out(spec: DataSpec, facts: ModelFacts) -> list[str]:
    """Lines about the files and folders of `spec.source` that a job does not read."""
    return describe_unused(Path(spec.source), _choose_finder(facts))


def _choose_finder(facts: ModelFacts) -> Finder:
    if facts.sampling_rate_hz:
        return find_sounds
    return find_images


def map_job_labels(names: Iterable[str], classes: Sequence[str], source: object) -> np.ndarray:
    """The job's index of each class name, int64 [N].

    A numeric name is read as an index, unless the job has numeric class names.

    Raises InvalidDataset for other names.
    """
    names = list(names)
    numbers = number_classes(classes)
    if not any(name.isdecimal() for name in classes):
        numbers |= {str(number): [number] for number in range(len(classes))}
    matches = {name: find_class(name, numbers) for name in set(names)}
    if unknown := sorted(name for name in matches if not matches[name]):
        raise InvalidDataset(
            f"{source} has classes that the job lacks: {_format_some(unknown)}. The job has"
            f" {_format_some(classes)}; rename or remove them, or name the job's classes with"
            " --classes"
        )
    return np.array([matches[name][-1] for name in names], np.int64)


def _format_some(names: Sequence[str]) -> str:
    return ", ".join(map(repr, names[:3])) + (
        f" and {len(names) - 3} more" if len(names) > 3 else ""
    )


def _is_held_back(key: bytes, share: float) -> bool:
    return int.from_bytes(hashlib.sha256(key).digest()[:4]) < share * 2**32


def _split_held_back(examples: Examples, is_held_back: Iterable[bool]) -> Labelled:
    held = np.fromiter(is_held_back, bool)
    return Labelled(examples.select_rows(~held), examples.select_rows(held))


def _check_input(examples: Examples, facts: ModelFacts, source: str) -> None:
    """Raise InvalidDataset unless the examples fit the model's input.

    An image model also accepts its network's float input.
    """
    inputs = examples.array  # [N, 1, *sides]; the sides of an image are C, H, W
    _, *sides = facts.input.shape
    fitting = {(tuple(sides), facts.input.dtype)}
    if facts.scales_pixels:
        fitting.add(((*sides[1:], sides[0]) if facts.is_channels_last else tuple(sides), "float32"))
    if (inputs.shape[2:], str(inputs.dtype)) not in fitting:
        raise InvalidDataset(
            f"the model takes examples of {facts.input.dtype}{sides}, and {source} has"
            f" {inputs.dtype}{list(inputs.shape[2:])}"
        )
    if inputs.dtype.kind == "f" and not np.isfinite(inputs).all():
        raise InvalidDataset(f"{source} has values that are infinite or NaN; remove these examples")


def _make_framing(facts: ModelFacts) -> tuple[Mode, Frame]:
    if facts.images is None:
        raise InvalidDataset(
            f"the model takes {facts.input.dtype}{list(facts.input.shape[1:])} and no images; give"
            " arrays in a .npz file, or, if it is for images, add it again with --samples"
            " IMAGES"
        )
    _, channels, height, width = facts.input.shape
    return "L" if channels == 1 else "RGB", Frame(
        height, width, msgspec.convert(facts.images, ImageSpec)
    )


# ----------------------------------------------------------------
# The formats


def _read_folder(folder: Path, spec: DataSpec, facts: ModelFacts) -> Labelled:
    check_exists(folder)
    parts = list_files(folder, _choose_finder(facts))
    files = {file: name for part in parts.values() for file, name in part.items()}
    train = parts["train"]
    if not train:
        raise InvalidDataset(
            f"{folder} must have images, or WAV files for a model of sounds, each in the subfolder"
            " of its class"
        )
    if len(train) == len(files):  # the folder has no parts for validation or tests
        train = {
            file: name
            for file, name in files.items()
            if not _is_held_back(bytes(Path(name, file.name)), spec.held_back)
        }

    files = train | files  # those to train on come first, so that both parts are views of one array
    labels = map_job_labels(files.values(), spec.classes, folder)
    if facts.sampling_rate_hz:
        sounds = (read_samples(file, facts.sampling_rate_hz) for file in files)
        inputs = np.stack(
            [
                fit_samples(sound, facts.input.shape, standardise=facts.standardises_sounds)
                for sound in sounds
            ]
        )
    else:
        inputs = read_images(list(files), *_make_framing(facts))[:, None]

    examples = Examples(images=inputs, labels=labels)
    return Labelled(
        examples.select_rows(slice(len(train))), examples.select_rows(slice(len(train), None))
    )


def _read_built_in(spec: DataSpec) -> Labelled:
    dataset = load_dataset(spec.source)
    numbers = map_job_labels(dataset.classes, spec.classes, spec.source)
    train, test = (dataset.splits[part] for part in ("train", "test"))
    if spec.is_own:  # nothing else needs the part for validation
        validation = dataset.splits["validation"]
        train = Examples(
            images=np.concatenate([train.array, validation.array]),
            labels=np.concatenate([train.labels, validation.labels]),
        )

    return Labelled(
        *(Examples(images=part.images, labels=numbers[part.labels]) for part in (train, test))
    )


def _read_array_file(file: Path, spec: DataSpec) -> Labelled:
    found = read_arrays(file)
    inputs, *others = found.inputs.values()
    if others or found.labels is None or inputs.shape[:1] != found.labels.shape:
        raise InvalidDataset(
            f"{file} must have one array [N, ...] with the inputs, and `labels` [N]"
        )

    examples = Examples(
        images=inputs[:, None],
        labels=_number_labels(found.labels.tolist(), found.classes, spec, file),
    )
    return _split_held_back(
        examples, (_is_held_back(row.tobytes(), spec.held_back) for row in inputs)
    )


def _read_dataset(factory: str, spec: DataSpec, facts: ModelFacts) -> Labelled:
    """Read each item of a torch Dataset once.

    Its index decides whether it is held out, because augmentation may change its values.
    """
    dataset = import_factory(factory)()
    items = (dataset[index] for index in range(len(dataset)))
    pairs = [
        (_as_array(value, facts), label if isinstance(label, str) else int(label))
        for value, label in items
    ]
    if len({(value.shape, value.dtype) for value, _ in pairs}) != 1:
        raise InvalidDataset(f"{factory} must have inputs of one shape and dtype, and at least one")

    inputs, labels = zip(*pairs, strict=True)
    # A Subset has the labels of the whole.
    while hasattr(dataset, "dataset") and not hasattr(dataset, "classes"):
        dataset = dataset.dataset

    examples = Examples(
        images=np.stack(inputs)[:, None],
        labels=_number_labels(labels, getattr(dataset, "classes", ()), spec, factory),
    )
    return _split_held_back(
        examples,
        (_is_held_back(str(index).encode(), spec.held_back) for index in range(len(inputs))),
    )


def _as_array(value: Any, facts: ModelFacts) -> np.ndarray:
    if not isinstance(value, Image.Image):
        return np.asarray(value)
    mode, frame = _make_framing(facts)
    image = convert_image(value, mode)
    return put_channels_first(frame.fit(image))


def _number_labels(
    labels: Sequence[int | str], own_classes: Sequence[str], spec: DataSpec, source: object
) -> np.ndarray:
    """The job's class index of each label.

    A label is a name, or an index into the data's own classes, or else into the job's.
    """
    classes = own_classes or spec.classes
    if wrong := [
        label for label in labels if not isinstance(label, str) and not 0 <= label < len(classes)
    ]:
        raise InvalidDataset(
            f"{source} has the label {wrong[0]}, expected 0..{len(classes) - 1} for"
            f" {_format_some(classes)}"
        )

    return map_job_labels(
        (label if isinstance(label, str) else str(classes[label]) for label in labels),
        spec.classes,
        source,
    )
