"""Tests of batching: configuration, cost model, stacking and unstacking."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.config.parsing import decode_config
from drlctl.runtime.errors import InvalidConfig, InvalidTensor
from drlctl.runtime.inference.batching import (
    BatchingConfig,
    estimate_batch_s,
    fit_fixed_fraction,
    stack,
    unstack,
)
from drlctl.runtime.messages import DType, TensorSpec

DTYPES: list[DType] = ["float32", "float16", "uint8", "int8", "int32", "int64"]


@pytest.mark.parametrize(
    "wrong",
    [
        {"max_batch": 0},
        {"max_batch": 1025},
        {"max_hold_s": -1.0},
        {"max_hold_s": math.inf},
        {"max_stretch_s": math.nan},
        {"hold": 1},
    ],
)
def test_impossible_batching_is_refused(wrong: dict[str, Any]) -> None:
    """Invalid fields of the configuration are refused."""
    with pytest.raises(InvalidConfig):
        decode_config(wrong, BatchingConfig, "test")


def test_affine_cost_by_hand() -> None:
    """A batch takes the fixed part once and the rest for each row."""
    assert estimate_batch_s(0.010, 0.4, 1) == pytest.approx(0.010)
    assert estimate_batch_s(0.010, 0.4, 4) == pytest.approx(0.028)


@given(st.floats(1e-5, 10), st.floats(0, 1), st.integers(2, 20))
def test_fixed_fraction_is_found_again(alone_s: float, fraction: float, number: int) -> None:
    """`fixed_fraction` finds the fraction from the times of batches."""
    seconds = [estimate_batch_s(alone_s, fraction, rows) for rows in range(1, number + 1)]
    assert fit_fixed_fraction(seconds) == pytest.approx(fraction, abs=1e-9)


def test_fixed_fraction_stays_a_fraction() -> None:
    """The fraction is between 0 and 1, and needs at least two times."""
    assert fit_fixed_fraction([1.0, 3.0]) == 0.0
    assert fit_fixed_fraction([1.0, 0.5]) == 1.0
    for few in ([], [1.0], [1.0, 0.0]):
        with pytest.raises(ValueError, match="at least two positive"):
            fit_fixed_fraction(few)


@given(
    st.lists(
        st.tuples(st.lists(st.integers(0, 4), max_size=3), st.sampled_from(DTYPES)),
        min_size=1,
        max_size=3,
    ),
    st.integers(1, 6),
)
def test_unstack_inverts_stack(cut: list[tuple[list[int], DType]], number: int) -> None:
    """`unstack` returns the tensors that were stacked."""
    specs = [TensorSpec(shape=(1, *extents), dtype=dtype) for extents, dtype in cut]
    rng = np.random.default_rng(0)
    requests = [
        [rng.integers(0, 100, spec.shape).astype(spec.dtype) for spec in specs]
        for _ in range(number)
    ]
    batch = stack(requests)
    assert [tensor.shape for tensor in batch] == [(number, *spec.shape[1:]) for spec in specs]
    for given_tensors, back in zip(requests, unstack(batch, number), strict=True):
        for tensor, again in zip(given_tensors, back, strict=True):
            assert again.dtype == tensor.dtype
            np.testing.assert_array_equal(again, tensor)


@pytest.mark.parametrize("tensor", [np.zeros(()), np.zeros((1, 3)), np.zeros((3, 3))])
def test_lost_rows_are_noticed(tensor: np.ndarray) -> None:
    """A result with another number of rows than requests is refused."""
    with pytest.raises(InvalidTensor, match="expected an output with"):
        unstack([np.zeros((2, 1)), tensor], 2)
