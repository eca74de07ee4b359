"""Built-in data sets, which come from libraries and are cached after the first use.

The cache saves the import of the library, which takes seconds on every node of a training job.
"""

from __future__ import annotations

import hashlib
import importlib
import io
import logging
import zipfile
import zlib
from importlib.metadata import version
from pathlib import Path

import numpy as np
from numpy.lib.npyio import NpzFile

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.models.datasets.dataset import PARTS, Dataset
from drlctl.runtime.storage.files import get_cache_dir, write_atomically

BUILT_IN = ("digits",)
"""Names of the modules in this package that have CLASSES and `load_splits(seed)`."""
_SOURCES = ("splitting.py", "../../artifacts/examples.py")
_LIBRARIES = ("scikit-learn", "pillow", "numpy")

log = logging.getLogger(__name__)


def load_built_in(name: str, seed: int) -> Dataset:
    """A data set in BUILT_IN.

    The same seed gives the same splits. Logs a warning if the cache cannot be written.
    """
    path = _locate_cache(name, seed)
    cached = _read(path)
    if cached is not None:
        return cached

    module = importlib.import_module(f"drlctl.runtime.models.datasets.{name}")
    dataset = Dataset(classes=module.CLASSES, splits=module.load_splits(seed))
    try:
        write_atomically(path, _pack(dataset))
    except OSError as exc:
        log.warning(
            "cannot write %s: %s; loading the data set will take seconds each time",
            path,
            exc.strerror,
        )
    return dataset


def _locate_cache(name: str, seed: int) -> Path:
    """The cache file, which depends on the seed, the code and the versions of libraries."""
    digest = hashlib.sha256()
    here = Path(__file__).parent
    for source in (f"{name}.py", *_SOURCES):
        digest.update((here / source).read_bytes())
    digest.update(" ".join(map(version, _LIBRARIES)).encode())
    return get_cache_dir() / "datasets" / f"{name}-{seed}-{digest.hexdigest()[:16]}.npz"


def _pack(dataset: Dataset) -> bytes:
    file = io.BytesIO()
    arrays = {
        f"{kind}_{part}": getattr(dataset.splits[part], kind)
        for part in PARTS
        for kind in ("images", "labels")
    }
    np.savez(file, allow_pickle=False, classes=np.array(dataset.classes), **arrays)
    return file.getvalue()


def _read(path: Path) -> Dataset | None:
    """Read a cache file. Returns None if it does not exist or is damaged."""
    try:
        with path.open("rb") as file, NpzFile(file, allow_pickle=False) as arrays:
            splits = {
                part: Examples(images=arrays[f"images_{part}"], labels=arrays[f"labels_{part}"])
                for part in PARTS
            }
            return Dataset(classes=tuple(arrays["classes"].tolist()), splits=splits)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile, zlib.error) as exc:
        log.warning("%s is damaged and will be replaced: %s", path, exc)
        return None
