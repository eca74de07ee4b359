"""Arithmetic on the updates of a round, a few thousand coordinates at a time.

Sums are taken in float64. Only one block is converted at a time, so it stays in the CPU's cache,
and the memory that a rule needs does not grow with the number of clients.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import numpy as np

from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.training.aggregation.update import FLOAT32, Update, Vector, find_defect

BLOCK_VALUES = 1 << 16
"""Values in a block. As float64, they fill half of a usual second-level cache."""
MIN_COLUMNS = 4096
"""With many clients, narrower blocks would spend their time in Python."""
MIN_APART = 1e-4
"""The least squared distance, as a share of the two squared norms, to take from a Gram matrix.

It then keeps about 11 of the 16 digits of a float64.
"""


def split_columns(num_columns: int, num_rows: int = 1) -> Iterator[slice]:
    """The columns of each block of a matrix."""
    width = max(BLOCK_VALUES // num_rows, MIN_COLUMNS)
    return (slice(start, min(start + width, num_columns)) for start in range(0, num_columns, width))


def iterate_blocks(updates: Sequence[Update]) -> Iterator[tuple[slice, np.ndarray]]:
    """Each block's columns, and the deltas there as float64 [K, B], in the order given.

    The caller may change a block, but not keep it. Raises InvalidTensor for no updates, or one that
    cannot be aggregated.
    """
    size = count_coordinates(updates)
    block = np.empty((len(updates), 0))
    for columns in split_columns(size, len(updates)):
        if block.shape[1] != columns.stop - columns.start:
            block = np.empty((len(updates), columns.stop - columns.start))
        for row, update in zip(block, updates, strict=True):
            row[:] = update.delta[columns]

        # No sum of squares of finite float32 values overflows a float64.
        if not np.isfinite(np.vdot(block, block)):
            _refuse_defects(updates)
        yield columns, block


def count_coordinates(updates: Sequence[Update]) -> int:
    """P. Raises InvalidTensor unless there are updates, and all are float32 [P]."""
    if not updates:
        raise InvalidTensor("nothing to aggregate: expected one update or more, got none")
    size = updates[0].delta.size
    if any((each.delta.shape, each.delta.dtype) != ((size,), FLOAT32) for each in updates):
        _refuse_defects(updates)
    return size


def reduce_blocks(updates: Sequence[Update], reduce: Callable[[np.ndarray], np.ndarray]) -> Vector:
    """Apply a function from [K, B] to [B], which treats each coordinate alone."""
    combined = np.empty(count_coordinates(updates), np.float32)
    for columns, block in iterate_blocks(updates):
        combined[columns] = reduce(block)
    return combined


def sum_scaled(updates: Sequence[Update], factors: np.ndarray) -> Vector:
    """The sum of each delta times its factor."""
    return reduce_blocks(updates, lambda block: factors @ block)


def measure_norms(updates: Sequence[Update]) -> np.ndarray:
    """The L2 norm of each delta, float64 [K]."""
    squares = np.zeros(len(updates))
    for _, block in iterate_blocks(updates):
        squares += np.vecdot(block, block)
    return np.sqrt(squares)


def measure_squared_distances(updates: Sequence[Update]) -> np.ndarray:
    """The squared L2 distance of each pair of deltas, float64 [K, K].

    A Gram matrix is fast, but cancels the digits in which nearly equal updates differ. So a block
    with such a pair is subtracted before it is squared.
    """
    squared = np.zeros((len(updates), len(updates)))
    pairs = later, earlier = np.tril_indices(len(updates), -1)
    for _, block in iterate_blocks(updates):
        gram = block @ block.T
        both_squares = gram[later, later] + gram[earlier, earlier]
        distances = both_squares - 2 * gram[pairs]
        if (distances >= MIN_APART * both_squares).all():
            squared[pairs] += distances
        else:
            _add_squared_differences(squared, block)
    return squared + squared.T


def _add_squared_differences(squared: np.ndarray, block: np.ndarray) -> None:
    """Add the squared distance of each pair of rows below the diagonal."""
    differences = np.empty_like(block)
    for row in range(1, len(block)):
        apart = np.subtract(block[:row], block[row], out=differences[:row])
        squared[row, :row] += np.vecdot(apart, apart)


def _refuse_defects(updates: Sequence[Update]) -> None:
    size = updates[0].delta.size
    for update in updates:
        if (defect := find_defect(update.delta, size)) is not None:
            raise InvalidTensor(
                f"update of {update.header.client!r} is {defect}: got {update.delta.dtype}"
                f" {update.delta.shape}, expected finite float32 ({size},); check updates with"
                " find_defect first"
            )
