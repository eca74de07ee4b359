"""Reader for folders of pictures with a subfolder for each class.

    flowers/rose/1.png  flowers/tulip/7.jpg ...            without splits
    flowers/train/rose/1.png ... flowers/test/rose/9.png   with splits; `validation` (or `val`) and `test` are optional

Classes may be nested.  Each folder that contains pictures is one, named by its path, such as `garden/rose`.  The splits may also lie in
a subfolder, as in the repositories of some data sets.
All pictures must have the same size.  They are read as greyscale if none has colour, else as RGB.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.files import visible
from drlctl.runtime.models.datasets.dataset import Dataset
from drlctl.runtime.pictures import Mode, are_grey, find_pictures, read_pictures

_PART_NAMES = {"train": "train", "validation": "validation", "val": "validation", "test": "test"}

Pictures = list[tuple[Path, int]]
"""Files with their labels."""
Finder = Callable[[Path], list[Path]]


def matches(path: Path) -> bool:
    """Whether at least two subfolders of the directory, or of its subfolder `train`, have pictures."""
    return len(_class_names(_folders(path)["train"])) > 1


def load(path: Path) -> Dataset:
    """Read all splits.  Classes are the sorted names of the subfolders for training.  Raises InvalidDataset."""
    classes, listed = list_pictures(path)
    mode: Mode = "L" if are_grey([file for pictures in listed.values() for file, _ in pictures]) else "RGB"
    return Dataset(classes=classes, splits={part: _read(pictures, mode) for part, pictures in listed.items()})


def list_pictures(path: Path, find: Finder = find_pictures) -> tuple[tuple[str, ...], dict[str, Pictures]]:
    """Classes, and the pictures of each split, which are not read.  Errors as for `load`.  `find`: lists the files in a folder."""
    folders = _folders(path)
    classes = _class_names(folders["train"], find)
    if len(classes) < 2:
        raise InvalidDataset(f"{folders['train']} must have files in at least 2 subfolders, one for each class; got {len(classes)}")
    return classes, {part: _listing(folder, classes, find) for part, folder in folders.items()}


def _folders(path: Path) -> dict[str, Path]:
    """The folder of each split.  If only one subfolder has them, they are taken from there."""
    inner = [child for child in visible(path) if (child / "train").is_dir() and (child / "test").is_dir()]
    base = inner[0] if len(inner) == 1 and not (path / "train").is_dir() else path
    folders = {part: base / name for name, part in _PART_NAMES.items() if (base / name).is_dir()}
    return folders if "train" in folders else {"train": path}


def _class_names(folder: Path, find: Finder = find_pictures) -> tuple[str, ...]:
    if not folder.is_dir():
        return ()
    names = list[str]()
    for child in visible(folder):
        if child.is_dir():
            names += [child.name] if find(child) else []
            names += [f"{child.name}/{inner}" for inner in _class_names(child, find)]
    return tuple(sorted(names))


def _listing(folder: Path, classes: Sequence[str], find: Finder) -> Pictures:
    unknown = sorted(set(_class_names(folder, find)) - set(classes))
    if unknown:
        raise InvalidDataset(f"{folder} has classes {', '.join(unknown)} without files for training")
    present = [(label, name) for label, name in enumerate(classes) if (folder / name).is_dir()]
    listed = [(file, label) for label, name in present for file in find(folder / name)]
    if not listed:
        raise InvalidDataset(f"{folder} has no files in subfolders; add some or remove it")
    return listed


def _read(pictures: Pictures, mode: Mode) -> Examples:
    files, labels = zip(*pictures, strict=True)
    return Examples(images=read_pictures(files, mode)[:, None], labels=np.array(labels, dtype=np.int64))
