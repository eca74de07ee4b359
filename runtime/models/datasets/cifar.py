"""Reader for CIFAR-10 in its binary version: records of a label and 3 x 32 x 32 bytes, without a header.

Source: Krizhevsky, "Learning Multiple Layers of Features from Tiny Images", 2009.  The version for Python is not supported, because loading
pickled data is unsafe.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.models.datasets.dataset import Dataset
from drlctl.runtime.pictures import check_size

SHAPE = (3, 32, 32)
RECORD_BYTES = 1 + 3 * 32 * 32
TRAIN_PATTERN = "data_batch_*.bin"
TEST_NAME = "test_batch.bin"
CLASSES_NAME = "batches.meta.txt"
NUM_CLASSES = 10
"""Number of classes without a file of class names."""


def matches(path: Path) -> bool:
    """Whether the directory has a training batch."""
    return any(path.glob(TRAIN_PATTERN))


def load(path: Path) -> Dataset:
    """Read "train" from all training batches in the order of their names, and "test" if it exists.  Raises InvalidDataset."""
    batches = sorted(path.glob(TRAIN_PATTERN))
    if not batches:
        raise InvalidDataset(f"{path} has no file {TRAIN_PATTERN}")
    parts = {"train": _read(batches)}
    if (path / TEST_NAME).is_file():
        parts["test"] = _read([path / TEST_NAME])
    return Dataset(classes=_class_names(path / CLASSES_NAME), splits=parts)


def parse_records(data: bytes, name: object) -> Examples:
    """Parse the records of one file; errors contain `name`.  Raises InvalidDataset for an incomplete record or none."""
    if not data or len(data) % RECORD_BYTES:
        raise InvalidDataset(f"{name} must have a whole number of records of {RECORD_BYTES} bytes, got {len(data)} bytes")
    records = np.frombuffer(data, np.uint8).reshape(-1, RECORD_BYTES)
    return Examples(images=records[:, 1:].reshape(-1, 1, *SHAPE).copy(), labels=records[:, 0].astype(np.int64))


def _read(files: Sequence[Path]) -> Examples:
    try:
        check_size(files[0].parent, sum(file.stat().st_size for file in files))
        batches = [parse_records(file.read_bytes(), file) for file in files]
    except OSError as exc:
        raise InvalidDataset(f"cannot read the batches in {files[0].parent}: {exc}") from exc
    images = [batch.images for batch in batches]
    labels = [batch.labels for batch in batches]
    return Examples(images=np.concatenate(images), labels=np.concatenate(labels))


def _class_names(path: Path) -> tuple[str, ...]:
    if not path.is_file():
        return tuple(str(number) for number in range(NUM_CLASSES))
    try:
        names = tuple(line.strip() for line in path.read_text(encoding="utf-8").splitlines() if line.strip())
    except (OSError, UnicodeDecodeError) as exc:
        raise InvalidDataset(f"cannot read the class names in {path}: {exc}") from exc
    return names
