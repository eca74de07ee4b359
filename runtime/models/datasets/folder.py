"""Reader for folders of images with a subfolder for each class.

    flowers/rose/1.png  flowers/tulip/7.jpg ...            without splits
    flowers/train/rose/1.png ... flowers/test/rose/9.png   with splits

The splits `validation` and `test` are optional. See `PART_NAMES`.

Classes may be nested. Each folder that contains images is one, named by its path, such as
`garden/rose`. The splits may also lie in a subfolder, as in the repositories of some data sets. All
images must have the same size. They are read as greyscale if none has colour, else as RGB.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path

import numpy as np

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.media.images import Mode, are_grey, find_images, read_images
from drlctl.runtime.models.datasets.dataset import Dataset
from drlctl.runtime.storage.class_names import compose_accents
from drlctl.runtime.storage.files import list_visible

PART_NAMES = {
    "train": "train",
    "training": "train",
    "val": "validation",
    "valid": "validation",
    "validation": "validation",
    "test": "test",
    "testing": "test",
}
"""Name of a folder in lower case -> its split."""

Images = list[tuple[Path, int]]
"""Files with their labels."""
Finder = Callable[[Path], list[Path]]


def matches(path: Path) -> bool:
    """Whether at least two subfolders of the directory, or of its `train` folder, have images."""
    return len(_list_class_names(list_files(path)["train"])) > 1


def load(path: Path) -> Dataset:
    """Read all splits.

    Classes are the sorted names of the subfolders for training. Raises InvalidDataset.
    """
    classes, listed = list_images(path)
    mode: Mode = (
        "L" if are_grey([file for images in listed.values() for file, _ in images]) else "RGB"
    )
    return Dataset(
        classes=classes, splits={part: _read(images, mode) for part, images in listed.items()}
    )


def list_images(
    path: Path, find: Finder = find_images
) -> tuple[tuple[str, ...], dict[str, Images]]:
    """Classes, and the images of each split, which are not read.

    Errors as for `load`. `find`: lists the files in a folder.
    """
    parts = list_files(path, find)
    classes = _list_class_names(parts["train"])
    if len(classes) < 2:
        raise InvalidDataset(
            f"{path} must have files to train on in at least 2 subfolders, one for each class; got"
            f" {len(classes)}"
        )

    for part, files in parts.items():
        if not files:
            raise InvalidDataset(
                f"the part {part!r} of {path} has no files in subfolders; add some or remove it"
            )
        if unknown := sorted(set(files.values()) - set(classes)):
            raise InvalidDataset(
                f"the part {part!r} of {path} has classes {', '.join(unknown)} without files for"
                " training"
            )

    labels = {name: label for label, name in enumerate(classes)}
    return classes, {
        part: [(file, labels[name]) for file, name in files.items()]
        for part, files in parts.items()
    }


def list_files(path: Path, find: Finder = find_images) -> dict[str, dict[Path, str]]:
    """Split -> file -> name of its class.

    The split "train" is always there. `find`: lists the files in a folder.
    """
    parts: dict[str, dict[Path, str]] = {}
    for folder, part in _find_parts(path).items():
        files = parts.setdefault(part, {})
        names = {
            inner: compose_accents(inner.relative_to(folder).as_posix())
            for inner in _walk_folders(folder)
        }
        for inner in sorted(names, key=names.__getitem__):
            files |= dict.fromkeys(find(inner), names[inner])
    return parts


def describe_unused(path: Path, find: Finder) -> list[str]:
    """A line for each reason for which `list_files` leaves files or folders out.

    Empty if it finds no example at all.

    The lines name folders and suffixes, but no files, because they leave the owner's device.
    """
    used = {file for files in list_files(path, find).values() for file in files}
    searched = {folder for file in used for folder in file.parents if folder.is_relative_to(path)}
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    for entry in sorted(
        {entry for folder in searched for entry in folder.iterdir()} - used - searched
    ):
        if entry.is_dir():
            reason = (
                "folders that are hidden, have no examples in a class, or are not called train,"
                " val, valid, validation or test"
            )
            counts[reason][str(entry.relative_to(path))] = sum(map(Path.is_file, entry.rglob("*")))
        else:
            counts["files that are hidden, of another format, or not in the folder of a class"][
                f"*{entry.suffix}"
            ] += 1

    return [
        f"{names.total()} file(s), as it skips {reason}: {', '.join(names):.1000}"
        for reason, names in counts.items()
    ]


def _find_parts(path: Path) -> dict[Path, str]:
    """Folder -> its split. If only one subfolder has several splits, they are taken from there."""
    if parts := _match_parts(path):
        return parts
    inner = [parts for parts in map(_match_parts, list_visible(path)) if len(parts) > 1]
    if len(inner) == 1:
        return inner[0]
    return {path: "train"}


def _match_parts(path: Path) -> dict[Path, str]:
    """The subfolders that are splits, if one is for training.

    A folder `train` without subfolders is a class, like `bus`.
    """
    parts = {
        child: part
        for name, part in PART_NAMES.items()
        for child in list_visible(path, "*/")
        if child.name.lower() == name
    }
    if any(_walk_folders(child) for child, part in parts.items() if part == "train"):
        return parts
    return {}


def _walk_folders(folder: Path) -> list[Path]:
    """All visible folders below this one, also behind symbolic links."""
    return list_visible(folder, "**/*/")


def _list_class_names(files: dict[Path, str]) -> tuple[str, ...]:
    return tuple(sorted(set(files.values())))


def _read(images: Images, mode: Mode) -> Examples:
    files, labels = zip(*images, strict=True)
    return Examples(
        images=read_images(files, mode)[:, None], labels=np.array(labels, dtype=np.int64)
    )
