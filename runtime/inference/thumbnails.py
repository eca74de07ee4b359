"""Grey images and thumbnails, for frame filters and caches.

Images are [..., C, H, W] like model inputs, uint8 or float32.
"""

from __future__ import annotations

import numpy as np

from drlctl.runtime.errors import InvalidTensor

LUMA = np.array([0.299, 0.587, 0.114], dtype=np.float32)
"""Weights of red, green and blue. Source: ITU-R BT.601, section 2.5.1."""


def convert_to_grey(image: np.ndarray) -> np.ndarray:
    """Convert an image to grey, float32 [H, W] with the same scale.

    The image is [..., C, H, W], with 1 or 3 channels and leading dimensions of 1. Raises
    InvalidTensor for other shapes.
    """
    shape = image.shape
    if (
        len(shape) < 3
        or any(extent != 1 for extent in shape[:-3])
        or shape[-3] not in (1, 3)
        or 0 in shape
    ):
        raise InvalidTensor(
            f"expected an image [1, C, H, W] or [C, H, W] with 1 or 3 channels, got {list(shape)}"
        )

    planes = image.reshape(shape[-3:])
    if len(planes) == 1:
        shades: np.ndarray = planes[0].astype(np.float32)
    else:
        shades = np.tensordot(LUMA, planes.astype(np.float32), axes=1)
    return shades


def average_blocks(planes: np.ndarray, num_rows: int, num_columns: int) -> np.ndarray:
    """Average [..., H, W] over each cell of a grid, giving float32 [..., rows, columns].

    The grid has at most one cell per pixel. The side lengths of cells differ by at most one pixel.
    """
    *lead, height, width = planes.shape
    rows = min(height, num_rows)
    columns = min(width, num_columns)
    values = planes.astype(np.float32)
    if height % rows == 0 and width % columns == 0:  # takes half the time of the general case
        strips = values.reshape(*lead, rows, height // rows, width).sum(axis=-2)
        return strips.reshape(*lead, rows, columns, width // columns).mean(axis=-1) / np.float32(
            height // rows
        )

    row_edges = np.arange(rows + 1) * height // rows
    column_edges = np.arange(columns + 1) * width // columns
    sums = np.add.reduceat(
        np.add.reduceat(values, row_edges[:-1], axis=-2), column_edges[:-1], axis=-1
    )
    return sums / np.outer(np.diff(row_edges), np.diff(column_edges)).astype(np.float32)


def make_thumbnail(image: np.ndarray, side: int) -> np.ndarray:
    """Grey block means of an image, float32 [at most side, at most side].

    Raises InvalidTensor like `convert_to_grey`.
    """
    return average_blocks(convert_to_grey(image), side, side)
