"""Data sets of labelled pictures, built in or from a directory.

To support another file format, add a module with `matches(path)` and `load(path)`, and a line to `FORMATS`.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.extras import needs_extra
from drlctl.runtime.models.datasets import cifar, folder, idx
from drlctl.runtime.models.datasets.built_in import BUILT_IN, load_built_in
from drlctl.runtime.models.datasets.dataset import Dataset

FORMATS: dict[str, tuple[Callable[[Path], bool], Callable[[Path], Dataset]]] = {
    "cifar": (cifar.matches, cifar.load),
    "folder": (folder.matches, folder.load),
    "idx": (idx.matches, idx.load),
}
"""File format -> (function that recognises it in a directory, function that reads it)."""


def load_dataset(source: str | Path, seed: int = 0) -> Dataset:
    """Load a built-in data set by name, or one from a directory, with all three splits.  The same files and seed give the same ones.

    Raises InvalidDataset if the directory does not exist, has no data set or several, or has invalid files; MissingExtra.
    """
    if str(source) in BUILT_IN:
        with needs_extra("train", f"the data set {source}"):
            return load_built_in(str(source), seed)
    path = Path(source)
    check_exists(path)
    if path.is_file():
        raise InvalidDataset(f"{path} is a file, but a network is trained on a folder of labelled pictures; give the folder")
    found = FORMATS[detect(path)][1](path)
    with needs_extra("train", f"dividing {path}"):
        from drlctl.runtime.models.datasets.splitting import complete_splits  # imports scikit-learn, which takes seconds
    return Dataset(classes=found.classes, splits=complete_splits(found.splits, seed))


def check_exists(path: Path) -> None:
    """Raise InvalidDataset if there is neither a file nor a folder."""
    if not path.exists():
        raise InvalidDataset(f"no data set {str(path)!r}; use {', '.join(BUILT_IN)} or the path of a directory or file that exists")


def detect(path: Path) -> str:
    """The file format of the data set in a directory.  Raises InvalidDataset unless there is exactly one."""
    formats = [name for name, (matches, _) in FORMATS.items() if matches(path)]
    if not formats:
        raise InvalidDataset(
            f"{path} has no data set in a format out of {', '.join(FORMATS)}. Pictures with labels need a subfolder for each class;"
            " `drlctl models add` takes those without as --unlabelled FOLDER"
        )
    if len(formats) > 1:
        raise InvalidDataset(f"{path} has more than one data set ({', '.join(formats)})")
    return formats[0]
