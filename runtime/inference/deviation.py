"""Measures how much two computations of the same tensors differ, such as a GPU's and the CPU's.

`measure_deviation(found, expected).relative <= TOLERANCE` means that they agree. Each error is
divided by the magnitude of the expected value plus that of its neighbours. So an error in a small
value is noticed, even if the tensor also has large values.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

TOLERANCE = 1e-3
"""Largest relative difference of a faithful output.

Sums of float32 in another order differ by about 1e-6 to 1e-4.
"""
SMALLEST_SCALE = 0.1
"""Lowest relative scale of a channel whose values are all near 0.

These carry the rounding errors of the larger values they came from.
"""
FEWEST_VALUES = 16
"""The fewest values with which a channel can get a smaller scale.

A channel with fewer values may be near 0 by chance.
"""

Tensors = Sequence[np.ndarray]


class Deviation(NamedTuple):
    """The largest differences between values of two predictions.

    They are infinite if shapes or types differ.
    """

    relative: float = 0.0
    """The largest error relative to the expected magnitude plus that of its neighbours.

    Infinite if integers differ.
    """
    absolute: float = 0.0
    error: str = ""
    """Why there is no prediction."""


def combine_deviations(differences: Sequence[Deviation]) -> Deviation:
    """The largest relative and absolute difference, and an error if there is one."""
    return Deviation(*map(max, zip(Deviation(), *differences, strict=True)))


def measure_deviation(found: Tensors, expected: Tensors) -> Deviation:
    """The largest differences between two predictions.

    NaN and infinity must be at the same places.
    """
    if [(one.shape, one.dtype) for one in found] != [(one.shape, one.dtype) for one in expected]:
        return Deviation(math.inf, math.inf)
    return combine_deviations(
        [_compare_tensors(one, other) for one, other in zip(found, expected, strict=True)]
    )


def _compare_tensors(found: np.ndarray, expected: np.ndarray) -> Deviation:
    if np.array_equal(found, expected, equal_nan=found.dtype.kind == "f"):
        return Deviation()
    if found.dtype == object:  # texts
        return Deviation(math.inf, math.inf)

    finite = np.isfinite(expected)
    if not (
        np.isfinite(found[finite]).all()
        and np.array_equal(found[~finite], expected[~finite], equal_nan=True)
    ):
        return Deviation(math.inf, math.inf, "NaN or infinity is at other places")

    values = np.where(finite, expected, 0).astype(np.float64)
    errors = np.abs(np.where(finite, found, 0) - values)
    scales = np.abs(values) + _find_scales(np.abs(values))
    return Deviation(
        float((errors / scales).max()) if found.dtype.kind == "f" else math.inf, float(errors.max())
    )


def _find_scales(magnitudes: np.ndarray) -> np.ndarray:
    """For each value, the smallest mean magnitude of a channel, row or column that contains it.

    So a detector's confidences are compared with confidences, and not with the positions in pixels
    beside them.
    """
    scales = magnitudes.mean()
    unit = min(scales, 1.0)
    for axis, length in enumerate(magnitudes.shape):
        # Each index of this axis is a channel with size / length values. The channels' means
        # broadcast to the tensor's shape.
        others = tuple(other for other in range(magnitudes.ndim) if other != axis)
        smallest = unit if magnitudes.size < FEWEST_VALUES * length else SMALLEST_SCALE * unit
        scales = np.minimum(scales, magnitudes.mean(axis=others, keepdims=True).clip(smallest))
    return np.asarray(scales + np.finfo(np.float32).eps)
