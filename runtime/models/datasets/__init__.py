"""Data sets of labelled images, built in or from a directory."""

from __future__ import annotations

from pathlib import Path

from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.host.extras import needs_extra
from drlctl.runtime.models.datasets import folder
from drlctl.runtime.models.datasets.built_in import BUILT_IN, load_built_in
from drlctl.runtime.models.datasets.dataset import Dataset

OWN_DATA = "your data"
"""Stands for the path of a user's data wherever other machines could read it."""


def load_dataset(source: str | Path, seed: int = 0) -> Dataset:
    """Load a built-in data set by name, or one from a directory, with all three splits.

    The same files and seed give the same ones.

    Raises InvalidDataset if the directory does not exist, has no data set, or has invalid files;
    MissingExtra.
    """
    if str(source) in BUILT_IN:
        with needs_extra("train", f"the data set {source}"):
            return load_built_in(str(source), seed)

    path = Path(source)
    check_exists(path)
    if path.is_file():
        raise InvalidDataset(
            f"{path} is a file, but a network is trained on a folder of labelled images; give the"
            " folder"
        )

    check_labelled(path)
    found = folder.load(path)
    with needs_extra("train", f"dividing {path}"):
        # Imports scikit-learn, which takes seconds.
        from drlctl.runtime.models.datasets.splitting import complete_splits
    return Dataset(classes=found.classes, splits=complete_splits(found.splits, seed))


def name_publicly(source: str) -> str:
    """The name of a built-in data set, or else OWN_DATA. It is empty without data."""
    return source if not source or source in BUILT_IN else OWN_DATA


def check_exists(path: Path) -> None:
    """Raise InvalidDataset if there is neither a file nor a folder."""
    if not path.exists():
        raise InvalidDataset(
            f"no data set {str(path)!r}; use {', '.join(BUILT_IN)} or the path of a directory or"
            " file that exists"
        )


def check_labelled(path: Path) -> None:
    """Raise InvalidDataset unless a directory has images in the subfolders of their classes."""
    if not folder.matches(path):
        raise InvalidDataset(
            f"{path} has no data set. Images with labels need a subfolder for each class;"
            " `drlctl models add` takes those without as --samples FOLDER"
        )
