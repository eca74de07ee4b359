"""Tests of keeping the largest elements."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.transport.codecs.raw import Sparse
from drlctl.runtime.transport.codecs.topk import TopKCodec, select_largest


@pytest.mark.parametrize(
    ("values", "k", "kept"),
    [
        ([1.0, -5.0, 3.0, 0.5], 2, [1, 2]),
        ([2.0, -2.0, 2.0, 1.0], 2, [0, 1]),
        ([2.0, 3.0, -2.0, 2.0], 3, [0, 1, 2]),
        ([0.0, 0.0, 4.0, 0.0], 3, [2]),
        ([0.0, -0.0], 1, []),
        ([7.0], 1, [0]),
    ],
)
def test_the_largest_by_hand(values: list[float], k: int, kept: list[int]) -> None:
    """Elements are ranked by magnitude, ties keep the first ones, and zeros are never kept."""
    assert np.flatnonzero(select_largest(np.array(values, np.float32), k)).tolist() == kept


def test_the_frame_is_values_then_indices() -> None:
    """A frame has the kept values, followed by the code of their positions."""
    tensor = np.zeros(20, np.float32)
    tensor[[3, 12, 15]] = [1.0, -9.0, 4.0]
    encoded = TopKCodec(10).encode(tensor)
    assert encoded.header.parameters == Sparse(num_kept=2)
    assert bytes(encoded.frame) == np.array([-9.0, 4.0], np.float32).tobytes() + bytes(
        [0b1000_10_00, 0b1]
    )
