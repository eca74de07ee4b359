"""Work arrays that are reused between calls, one set for each number of states.

The predictor works on a batch of N observations, called states. It runs for each request, so it
avoids allocating arrays. `BySize` keeps its arrays for each N.
"""

from __future__ import annotations

from collections.abc import Callable

KEPT_SIZES = 4


class BySize[T](dict[int, T]):
    """Buffers by number of states, created at first use. Only the `KEPT_SIZES` newest are kept."""

    def __init__(self, make: Callable[[int], T]) -> None:
        self._make = make

    def __missing__(self, num: int) -> T:
        if len(self) >= KEPT_SIZES:
            del self[next(iter(self))]
        buffers = self[num] = self._make(num)
        return buffers
