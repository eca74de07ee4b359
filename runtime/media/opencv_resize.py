"""Resizes an image as cv2.INTER_LINEAR does, to the very same values, without OpenCV.

That is bilinear interpolation between the four nearest pixels. Source of the integer arithmetic,
with weights of 11 bits: `VResizeLinear` in OpenCV's resize.cpp. With floats, about one value in
eight would differ from OpenCV's.

It is a device's largest cost for a camera's frame, so arrays are small, flat, and changed in place.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import numpy as np

Box = tuple[float, float, float, float]
"""A part of an image: x1, y1, x2, y2."""

_BAND_ROWS = 24
"""Rows that are resized together. Their intermediate values stay in the processor's cache."""


class _Neighbours(NamedTuple):
    """The old values on one side of the new ones."""

    places: np.ndarray
    weights: np.ndarray


class _Band(NamedTuple):
    new_rows: slice
    old_rows: np.ndarray
    neighbours: list[_Neighbours]
    """Above the new rows, and perhaps below them. Their places are in `old_rows`."""


def resize_like_opencv(values: np.ndarray, box: Box, target: np.ndarray) -> None:
    """Resize a part of `values`, uint8 [H, W] or [H, W, C], into `target`, uint8 [C, H, W]."""
    channels, new_height, new_width = target.shape
    height, width = values.shape[:2]
    columns = _plan_columns(width, new_width, channels, box[0], box[2])
    # [H, W * C], because numpy is slow along an axis of three channels.
    lines = values.reshape(height, -1)

    for band in _plan_bands(height, new_height, box[1], box[3]):
        resized = _resize_band(lines[band.old_rows], columns, band.neighbours)
        target[:, band.new_rows] = resized.reshape(-1, channels, new_width).swapaxes(0, 1)


def _resize_band(
    lines: np.ndarray, columns: list[_Neighbours], rows: list[_Neighbours]
) -> np.ndarray:
    """The new rows, [rows, C * new width]. The two weights add 22 bits, which the shifts remove."""
    if len(columns) == len(rows) == 1:  # each new pixel lies on an old one
        return lines.take(rows[0].places, 0).take(columns[0].places, 1)

    across = _weigh(lines, columns[0], 1)
    for side in columns[1:]:
        across += _weigh(lines, side, 1)
    across >>= 4

    quarters = _weigh(across, rows[0], 0)
    quarters >>= 16
    for side in rows[1:]:
        below = _weigh(across, side, 0)
        below >>= 16
        quarters += below

    quarters += 2  # half a level, so that the last shift rounds
    quarters >>= 2
    return quarters


def _weigh(values: np.ndarray, side: _Neighbours, axis: int) -> np.ndarray:
    weighed = values.take(side.places, axis).astype(np.int32, copy=False)
    weighed *= side.weights
    return weighed


@lru_cache(maxsize=32)
def _plan_columns(
    width: int, count: int, channels: int, start: float, stop: float
) -> list[_Neighbours]:
    """The neighbours in a line, each [C * new width]. So one step also separates the channels."""
    offsets = np.arange(channels)[:, None]
    return [
        _Neighbours((side.places * channels + offsets).ravel(), np.tile(side.weights, channels))
        for side in _find_neighbours(width, count, start, stop)
    ]


@lru_cache(maxsize=32)
def _plan_bands(height: int, count: int, start: float, stop: float) -> list[_Band]:
    """An old row that lies between two new ones of a band is resized only once."""
    sides = _find_neighbours(height, count, start, stop)
    bands = []
    for top in range(0, count, _BAND_ROWS):
        rows = slice(top, top + _BAND_ROWS)
        old_rows = np.unique([side.places[rows] for side in sides])
        neighbours = [
            _Neighbours(old_rows.searchsorted(side.places[rows]), side.weights[rows, None])
            for side in sides
        ]
        bands.append(_Band(rows, old_rows, neighbours))
    return bands


def _find_neighbours(length: int, count: int, start: float, stop: float) -> list[_Neighbours]:
    """The old pixels before `count` new ones, and those after them unless they have no weight."""
    offsets = (np.arange(count) + 0.5) * (stop - start) / count
    centres = np.clip(start + offsets - 0.5, 0, length - 1).astype(np.float32)
    before = centres.astype(np.intp)
    weights = np.rint((centres - before) * 2**11).astype(np.int32)
    neighbours = [_Neighbours(before, 2**11 - weights)]
    if weights.any():
        neighbours.append(_Neighbours(np.minimum(before + 1, length - 1), weights))
    return neighbours
