"""The examples of a model.

They are its whole data set, a sample of a user's images, sounds or arrays, or random inputs.

Builds call `examples_of`, which divides the examples into the parts "train", "validation" and
"test". The first case that applies counts:

    no data set                           the inputs in the user's example file, or else random ones
    a training without preprocessing      the whole data set
    a file of arrays                      a random sample of its rows
    a built-in data set with its labels   the first examples of each part
    a folder of images or sounds          a random sample of its files

If heads or exits are fitted to images, near copies go into the same part (near_copies.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import Examples, draw_examples
from drlctl.runtime.errors import InvalidDataset, InvalidImage
from drlctl.runtime.media.images import (
    Frame,
    ImageFiles,
    ImageSpec,
    Mode,
    find_all_images,
    find_images,
    read_image,
    read_images,
)
from drlctl.runtime.media.metadata import strip_metadata
from drlctl.runtime.models.datasets import folder, load_dataset
from drlctl.runtime.models.datasets.arrays import (
    LABELS,
    is_array_file,
    read_arrays,
    split_by_example,
)
from drlctl.runtime.models.datasets.built_in import BUILT_IN
from drlctl.runtime.models.datasets.dataset import PARTS
from drlctl.runtime.models.datasets.near_copies import MIN_SIDE, number_shots
from drlctl.runtime.models.datasets.sounds import find_sounds, fit_samples, read_samples
from drlctl.runtime.models.spec.fingerprints import hash_data
from drlctl.runtime.storage.class_names import find_class, number_classes
from drlctl.runtime.storage.files import list_visible
from drlctl.runtime.storage.text import report_skipped
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.runtime.transport.codecs.raw import count_raw_bytes

if TYPE_CHECKING:
    from drlctl.runtime.models.datasets.folder import Images
    from drlctl.runtime.models.spec.zoo import ModelSpec


SIZES = {"train": 100, "validation": 200, "test": 300}
"""The maximum number of examples in each part, if no network is trained.

The part "train" is then used for calibration.
"""
HEAD_SIZES = {"train": 200, "validation": 200, "test": 200}
"""In place of SIZES, if "train" also fits the heads of lower resolutions."""
STUDENT_SIZES = HEAD_SIZES | {"train": 400}
"""A student may have to learn all classes from "train"."""
SHARES = {"train": 7, "validation": 1, "test": 2}
"""Proportions in which the images for a training are divided, if their folder has no parts."""
MAX_HELD = 2000
"""Largest number of a folder's files for the validation, and for the test.

The standard error of an accuracy is then about 1 point.
"""
MAX_STORED_BYTES = 100 << 20
"""Limit for the size of a part's files that are kept with the model.

At least MIN_STORED files are kept.
"""
MIN_STORED = 20
MAX_NAMED = 10
"""The number of damaged or unused files that are named."""
_THUMBNAIL = Frame(8, 8, ImageSpec(fit="stretch"))
"""A small frame, with which a JPEG file is checked at an eighth of its resolution."""
NO_LABEL = -1
NUM_RANDOM_EXAMPLES = 64
MIN_RANDOM_EXAMPLES = 4
MAX_RANDOM_BYTES = 16 << 20
"""Limit for the size of a part's random inputs. At least MIN_RANDOM_EXAMPLES are drawn."""


def examples_of(
    spec: ModelSpec, most: dict[str, int] | None = None
) -> tuple[tuple[str, ...], dict[str, Examples]]:
    """The classes, and the examples of "train", "validation" and "test", prepared as specified.

    Without labels, the labels are -1.

    Args:
        spec: The model's specification.
        most: The largest number of examples of each part, in place of SIZES. A training gets all
            examples, unless they are files.

    Raises:
        InvalidDataset: The data cannot be read, have changed since the specification was made, or
            have other classes.
    """
    if spec.dataset is None:
        return (), _make_examples(spec)
    if spec.data_sha256 is not None and hash_data(Path(spec.dataset)) != spec.data_sha256:
        raise InvalidDataset(
            f"{spec.dataset} has changed since {spec.name!r} was built; run `drlctl models build`"
            " again"
        )

    if most is None and spec.fits_heads:
        most = STUDENT_SIZES if spec.student else HEAD_SIZES
    if spec.is_trained_here and spec.images is None:
        dataset = load_dataset(spec.dataset, spec.fit.seed)
        return dataset.classes, dataset.splits
    if is_array_file(spec.dataset):
        return _sample_arrays(spec, Path(spec.dataset), most or SIZES)

    is_sound = spec.sampling_rate_hz > 0
    if spec.labels == "data" and not is_sound and spec.dataset in BUILT_IN:
        return _take_built_in(spec, spec.dataset, most or SIZES)
    return _sample_files(spec, Path(spec.dataset), most)


def _take_built_in(
    spec: ModelSpec, name: str, most: dict[str, int]
) -> tuple[tuple[str, ...], dict[str, Examples]]:
    """The classes of a built-in data set, and the first examples of each part."""
    dataset = load_dataset(name)
    sizes: dict[str, int | None] = dict(most)
    if spec.is_trained_here:
        sizes["train"] = None  # all examples
    return dataset.classes, {
        part: _take_first(dataset.splits[part], size, spec) for part, size in sizes.items()
    }


def _list_labelled_files(spec: ModelSpec, path: Path) -> tuple[tuple[str, ...], dict[str, Images]]:
    """The classes of a folder of images or sounds, and the files of each part with their labels.

    Without labels there are no classes, and all files are in the part "test".
    """
    is_sound = spec.sampling_rate_hz > 0
    if spec.labels != "data":
        files = find_sounds(path, "**/*") if is_sound else find_all_images(path)
        return (), {"test": [(file, NO_LABEL) for file in files]}

    classes, parts = folder.list_images(path, find_sounds if is_sound else find_images)
    if spec.classes:
        outputs = map_folders_to_outputs(classes, spec.classes)
        parts = {
            part: [(file, outputs[label]) for file, label in images]
            for part, images in parts.items()
        }
    return classes, parts


def _sample_files(
    spec: ModelSpec, path: Path, most: dict[str, int] | None
) -> tuple[tuple[str, ...], dict[str, Examples]]:
    """The classes, and a random sample of a folder's images or sounds for each part."""
    classes, parts = _list_labelled_files(spec, path)
    _report_unused(path, parts)

    if most:
        limits = most
    elif spec.is_trained_here:
        # These add up to more than all files, so they only set the proportions of the parts.
        total = sum(map(len, parts.values()))
        limits = {part: SHARES[part] * total for part in SIZES}
    else:
        limits = SIZES

    fits_to_images = (
        (most or spec.num_exits) and not spec.is_trained_here and not spec.sampling_rate_hz
    )
    has_shots = fits_to_images and min(spec.input.shape[-2:]) >= MIN_SIDE
    rng = np.random.default_rng(spec.fit.seed)
    chosen = _choose(parts, limits, rng, _order_by_shot if has_shots else None)
    examples = {}
    for part, files in chosen.items():
        is_train = part == "train"
        readable = _skip_damaged(files if is_train else files[:MAX_HELD], spec)
        examples[part] = _read(readable, spec, as_files=not (is_train and spec.is_trained_here))
    return spec.classes or classes, examples


def _order_by_shot(images: Images) -> list[int]:
    """Indices in which near copies are adjacent, and a long shot is in the order of its names."""
    files = [file for file, _ in images]
    shots = number_shots(files)
    return sorted(range(len(files)), key=lambda index: (shots[index], files[index]))


def _report_unused(path: Path, parts: dict[str, Images]) -> None:
    """Tell the user about the folder's visible files that are in no part."""
    used = {file for files in parts.values() for file, _ in files}
    unused = [file for file in list_visible(path, "**/*") if file not in used and file.is_file()]
    if unused:
        names = ", ".join(str(file.relative_to(path)) for file in unused[:MAX_NAMED])
        report_skipped(
            f"{len(unused)} file(s) in {path} that have another format, or are in no folder of a"
            f" class: {names}{', ...' if len(unused) > MAX_NAMED else ''}"
        )


def _skip_damaged(labelled_files: Images, spec: ModelSpec) -> Images:
    """The images or sounds that can be read. The others are reported by name.

    Raises InvalidDataset if there are none.
    """
    readable, errors = [], []
    for file, label in labelled_files:
        try:
            if spec.sampling_rate_hz:
                read_samples(file, spec.sampling_rate_hz)
            else:
                read_image(file, "RGB", _THUMBNAIL)
        except InvalidDataset as exc:
            errors.append(exc)
        else:
            readable.append((file, label))

    if not readable:
        raise errors[0]
    for error in errors[:MAX_NAMED]:
        report_skipped(f"a file: {error}")
    if len(errors) > MAX_NAMED:
        report_skipped(f"{len(errors) - MAX_NAMED} more unreadable files in {spec.dataset}")
    return readable


def _make_examples(spec: ModelSpec) -> dict[str, Examples]:
    """The inputs in the specification's example file, or else random ones.

    Random images are JPEG files, like those of real requests.
    """
    if spec.example is not None:
        arrays = read_arrays(Path(spec.example), [own.name for own in spec.own_inputs])
        first, *further = split_by_example(arrays, spec.own_inputs, spec.example)
        return dict.fromkeys(
            PARTS,
            Examples(
                images=first,
                labels=np.full(len(first), NO_LABEL, dtype=np.int64),
                further=tuple(further),
            ),
        )

    rng = np.random.default_rng(spec.fit.seed)
    example_bytes = sum(map(count_raw_bytes, spec.inputs.values()))
    num = min(
        NUM_RANDOM_EXAMPLES, max(MIN_RANDOM_EXAMPLES, MAX_RANDOM_BYTES // max(1, example_bytes))
    )
    drawn = draw_examples(spec.inputs.values(), num, rng)
    if spec.images is not None:
        _, channels, height, width = spec.input.shape
        files = [bytes(pack([image], "jpeg75").frames[0]) for image in drawn.array]
        drawn = replace(
            drawn, images=ImageFiles(files, channels, Frame(height, width, spec.images))
        )
    return dict.fromkeys(PARTS, drawn)


def _sample_arrays(
    spec: ModelSpec, path: Path, sizes: dict[str, int]
) -> tuple[tuple[str, ...], dict[str, Examples]]:
    """The classes, and a sample of the arrays for each part.

    The classes are empty if neither the file nor the specification names them.
    """
    found = read_arrays(path, [own.name for own in spec.own_inputs])
    if spec.labels == "data" and found.labels is None:
        raise InvalidDataset(
            f"{path} has no array or column {LABELS!r}; add it, or use the examples without labels"
            " (--samples)"
        )

    first, *further = split_by_example(found, spec.own_inputs, path)
    if found.labels is None or spec.labels == "network":
        labels = np.full(len(first), NO_LABEL, dtype=np.int64)
    elif found.features and found.classes and spec.classes:
        labels = np.array(map_folders_to_outputs(found.classes, spec.classes))[found.labels]
    else:
        labels = found.labels

    chosen = _choose(
        {"train": list(range(len(first)))}, sizes, np.random.default_rng(spec.fit.seed)
    )
    every = Examples(images=first, labels=labels, further=tuple(further))
    return spec.classes or found.classes, {
        part: every.select_rows(np.array(rows)) for part, rows in chosen.items()
    }


def _choose[T](
    parts: dict[str, list[T]],
    sizes: dict[str, int],
    rng: np.random.Generator,
    order: Callable[[list[T]], list[int]] | None = None,
) -> dict[str, list[T]]:
    """At most `sizes` examples of each part.

    Missing parts are taken from the others. Training examples are used for the evaluation only if
    there are no other ones. `order` is that of `_divide`.
    """
    if set(parts) == set(sizes):
        return {part: _shuffle(parts[part], rng)[:size] for part, size in sizes.items()}
    if len(parts) == 1:
        return _divide(next(iter(parts.values())), sizes, rng, order)
    # Two parts are left: "train", and one that is divided into validation and test.
    (held,) = (images for part, images in parts.items() if part != "train")
    train = {"train": _shuffle(parts["train"], rng)[: sizes["train"]]}
    return train | _divide(
        held, {part: size for part, size in sizes.items() if part != "train"}, rng, order
    )


def _divide[T](
    examples: list[T],
    sizes: dict[str, int],
    rng: np.random.Generator,
    order: Callable[[list[T]], list[int]] | None,
) -> dict[str, list[T]]:
    """Divide examples in the proportions of `sizes`. Each part is in a random order.

    `order` gives the indices of shuffled examples, with those side by side that belong into one
    part. If the examples are fewer than parts, every part has all.
    """
    every = _shuffle(examples, rng)[: sum(sizes.values())]
    if len(every) < len(sizes):
        return dict.fromkeys(sizes, every)
    ends = np.maximum(np.cumsum(list(sizes.values())) * len(every) // sum(sizes.values()), 1)
    starts = [0, *ends[:-1]]
    indices = order(every) if order else range(len(every))
    # A part that rounding would leave empty shares the example before it.
    return {
        part: [every[index] for index in sorted(indices[min(start, end - 1) : end])]
        for part, start, end in zip(sizes, starts, ends, strict=True)
    }


def _shuffle[T](examples: list[T], rng: np.random.Generator) -> list[T]:
    return [examples[index] for index in rng.permutation(len(examples))]


def map_folders_to_outputs(folders: Sequence[str], outputs: Sequence[str]) -> list[int]:
    """The index of the network's output for each class folder, or name in a table.

    It is the output with the name of the folder or of one above it, or else the folder's name as a
    number.

    Raises InvalidDataset for a folder that matches no output, or several.
    """
    numbers = number_classes(outputs)
    matches = {name: find_class(name, numbers) for name in folders}
    unknown = sorted(name for name in folders if not matches[name])
    if unknown and all(name.isdecimal() and int(name) < len(outputs) for name in folders):
        return [int(name) for name in folders]
    if unknown:
        raise InvalidDataset(
            f"the folders {', '.join(unknown[:5])} are not among the network's {len(outputs)}"
            f" classes, which begin with {', '.join(outputs[:3])}; rename them, or name the outputs"
            " with --classes"
        )
    if twice := [name for name in folders if len(matches[name]) > 1]:
        raise InvalidDataset(
            f"several outputs of the network are called {twice[0]!r}, so the images in that folder"
            " could belong to either; give these outputs different names with --classes, and the"
            " folder one of them"
        )
    return [matches[name][0] for name in folders]


def _read(labelled_files: Images, spec: ModelSpec, *, as_files: bool) -> Examples:
    """Read images or sounds.

    `as_files`: keep images as files, which requests send and which need less memory; else decode
    them. The files lose their metadata.
    """
    files, labels = zip(*labelled_files, strict=True)
    if spec.sampling_rate_hz:
        samples = (read_samples(file, spec.sampling_rate_hz) for file in files)
        sounds = np.stack(
            [
                fit_samples(each, spec.input.shape, standardise=spec.standardises_sounds)
                for each in samples
            ]
        )
        return Examples(images=sounds, labels=np.array(labels, dtype=np.int64))

    _, channels, height, width = spec.input.shape
    frame = Frame(height, width, spec.images or ImageSpec())
    mode: Mode = "L" if channels == 1 else "RGB"
    if not as_files:
        images = read_images(files, mode, frame)[:, None]
        return Examples(images=images, labels=np.array(labels, dtype=np.int64))

    total_bytes = max(1, sum(file.stat().st_size for file in files))
    num_kept = max(MIN_STORED, MAX_STORED_BYTES * len(files) // total_bytes)
    contents = [_read_without_metadata(file, mode) for file in files[:num_kept]]
    return Examples(
        images=ImageFiles(contents, channels, frame),
        labels=np.array(labels[:num_kept], dtype=np.int64),
    )


def _read_without_metadata(file: Path, mode: Mode) -> bytes:
    try:
        return strip_metadata(file.read_bytes(), mode)
    except InvalidImage as exc:
        raise InvalidImage(f"{file}: {exc}") from exc


def _take_first(examples: Examples, size: int | None, spec: ModelSpec) -> Examples:
    if examples.images.shape[1:] != spec.input.shape:
        got, expected = (list(shape) for shape in (examples.images.shape[1:], spec.input.shape))
        raise InvalidDataset(
            f"images of {spec.dataset} have the shape {got}, and the network's input has {expected}"
        )
    return examples.select_rows(slice(size))
