"""Functions that write small data sets in each format, for tests."""

from __future__ import annotations

import gzip
import struct
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from PIL import Image


def idx_bytes(values: np.ndarray) -> bytes:
    """An array as an IDX file."""
    header = bytes((0, 0, 8, values.ndim)) + struct.pack(f">{values.ndim}I", *values.shape)
    return header + values.astype(np.uint8).tobytes()


def write_idx(
    path: Path, prefix: str, images: np.ndarray, labels: np.ndarray, *, packed: bool = False
) -> None:
    """Write images [N, H, W] and labels [N] under MNIST's file names."""
    for name, values in (
        (f"{prefix}-images-idx3-ubyte", images),
        (f"{prefix}-labels-idx1-ubyte", labels),
    ):
        data = idx_bytes(values)
        if packed:
            (path / f"{name}.gz").write_bytes(gzip.compress(data))
        else:
            (path / name).write_bytes(data)


def write_cifar(file: Path, images: np.ndarray, labels: Sequence[int]) -> None:
    """Write images [N, 3, 32, 32] as CIFAR records."""
    file.write_bytes(
        b"".join(
            bytes((label,)) + image.tobytes() for image, label in zip(images, labels, strict=True)
        )
    )


def write_image(file: Path, values: np.ndarray) -> None:
    """Write a grey image [H, W] or a colour image [H, W, 3]; the suffix sets the format."""
    file.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(values.astype(np.uint8)).save(file)


def write_folder(folder: Path, part: str, images: np.ndarray, labels: np.ndarray) -> None:
    """Write images [N, H, W] into the subfolders of their labels [N]."""
    for number, (image, label) in enumerate(zip(images, labels, strict=True)):
        write_image(folder / part / str(label) / f"{number:04}.png", image)
