"""The tensors of a request with several texts, at the input, at any cut and at the output.

Each text keeps the tensors that it would have alone, so nothing is padded. For K tensors of each of
N texts, a message has K + 1:

    0 .. K - 1   the values of that tensor of all texts, flat and in order
    K            the layout, int32 [N, K, R]: each shape, filled up with -1 to the largest rank R
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

import numpy as np

from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.messages import TensorSpec

MAX_TEXTS = 1024
MAX_RANK = 8

Rows = Sequence[Sequence[np.ndarray]]
"""The tensors of each text."""


def has_list_form(tensors: Sequence[TensorSpec | np.ndarray], single: Sequence[TensorSpec]) -> bool:
    """Whether the tensors are a list of texts, each with tensors of the dtypes of `single`."""
    if len(tensors) != len(single) + 1:
        return False
    *columns, layout = tensors
    if layout.dtype != "int32" or len(layout.shape) != 3:
        return False

    num_texts, num_tensors, rank = layout.shape
    is_layout = 1 < num_texts <= MAX_TEXTS and num_tensors == len(single) and rank <= MAX_RANK
    pairs = zip(columns, single, strict=True)
    return is_layout and all(len(own.shape) == 1 and own.dtype == one.dtype for own, one in pairs)


def join_rows(rows: Rows) -> list[np.ndarray]:
    """The tensors of a list with these texts."""
    rank = max(tensor.ndim for row in rows for tensor in row)
    layout = [[(*each.shape, *[-1] * (rank - each.ndim)) for each in row] for row in rows]
    columns = [np.concatenate(column, axis=None) for column in zip(*rows, strict=True)]
    return [*columns, np.array(layout, np.int32)]


def split_rows(tensors: Sequence[np.ndarray], omitted: Collection[int] = ()) -> Rows:
    """Invert `join_rows`, with views. An omitted tensor stays as it is.

    Raises InvalidTensor if the layout does not describe the values.
    """
    *columns, layout = tensors
    by_tensor = [
        [column] * len(layout) if index in omitted else _split(column, layout[:, index].tolist())
        for index, column in enumerate(columns)
    ]
    return list(zip(*by_tensor, strict=True))


def _split(values: np.ndarray, layout: list[list[int]]) -> list[np.ndarray]:
    shapes = [[extent for extent in row if extent >= 0] for row in layout]
    sizes = list(map(math.prod, shapes))
    try:
        if sum(sizes) != values.size:
            raise ValueError(f"it has room for {sum(sizes)}")
        return list(map(np.reshape, np.split(values, np.cumsum(sizes[:-1])), shapes, strict=True))
    except ValueError as exc:
        raise InvalidTensor(
            f"the layout of a list of texts does not fit its {values.size} values: {exc}"
        ) from exc
