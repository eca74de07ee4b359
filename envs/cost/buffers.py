"""Work arrays that are reused between calls, one set for each number of states.

The predictor and the feature encoder work on a batch of N observations, called states.  They run for each request, so they avoid
allocating arrays.  `BySize` keeps their arrays for each N.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt

T = TypeVar("T")

KEPT_SIZES = 4
SMALL = 4096
"""Operands with at most so many elements are copied to their full shape.  Broadcasting a small array costs more than reading a copy."""


class BySize(dict[int, T]):
    """Buffers by number of states, created at first use.  Only the `KEPT_SIZES` newest are kept."""

    def __init__(self, make: Callable[[int], T]) -> None:
        self._make = make

    def __missing__(self, num: int) -> T:
        if len(self) >= KEPT_SIZES:
            del self[next(iter(self))]
        buffers = self[num] = self._make(num)
        return buffers


def broadcast_constant(values: npt.ArrayLike, shape: tuple[int, ...]) -> npt.NDArray[Any]:
    """Values broadcast to a shape: as a copy if that is small, which halves numpy's overhead, else as a view."""
    return np.full(shape, values) if math.prod(shape) <= SMALL else np.broadcast_to(values, shape)
