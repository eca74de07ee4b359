"""Tests of 8-bit affine quantisation."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.transport.codecs.int8 import fit, from_levels, to_levels
from drlctl.runtime.transport.codecs.raw import Affine

FLOAT32 = np.dtype(np.float32)
MAX = float(np.finfo(np.float32).max)


def test_a_range_of_255_has_steps_of_one() -> None:
    """The range -55..200 has scale 1 and zero point 55."""
    values = np.array([-55.0, 0.0, 0.4, 0.6, 200.0], np.float32)
    parameters = fit(values)
    assert parameters == Affine(scale=1.0, zero_point=55)
    assert to_levels(values, parameters).tolist() == [0, 55, 55, 56, 255]
    assert from_levels(to_levels(values, parameters), parameters, FLOAT32).tolist() == [
        -55.0,
        0.0,
        0.0,
        1.0,
        200.0,
    ]


@pytest.mark.parametrize(
    ("values", "scale", "zero_point"),
    [([51.0, 102.0], 0.4, 0), ([-51.0, -102.0], 0.4, 255), ([-51.0, 51.0], 0.4, 128)],
)
def test_zero_is_always_in_the_range(values: list[float], scale: float, zero_point: int) -> None:
    """The range always includes 0."""
    parameters = fit(np.array(values, np.float32))
    assert parameters.scale == pytest.approx(scale)
    assert parameters.zero_point == zero_point


@pytest.mark.parametrize("constant", [0.0, 3.0, -7.5, MAX, 1e-45])
def test_constant_tensors_come_back(constant: float) -> None:
    """A constant tensor is reproduced up to rounding."""
    values = np.full(5, constant, np.float32)
    parameters = fit(values)
    decoded = from_levels(to_levels(values, parameters), parameters, FLOAT32)
    np.testing.assert_allclose(decoded, values, rtol=1e-6, atol=1e-38)


def test_the_widest_range_saturates() -> None:
    """The full range of float32 gives finite values."""
    values = np.array([-MAX, 0.0, MAX], np.float32)
    parameters = fit(values)
    decoded = from_levels(to_levels(values, parameters), parameters, FLOAT32)
    assert np.isfinite(decoded).all()
    assert np.abs(
        decoded.astype(np.float64) - values.astype(np.float64)
    ).max() <= 0.5 * parameters.scale * (1 + 1e-6)


def test_a_scale_that_no_tensor_has_is_malformed() -> None:
    """A scale beyond the dtype's range is malformed."""
    with pytest.raises(MalformedMessage, match="too large for float16 tensors"):
        from_levels(np.zeros(1, np.uint8), Affine(scale=1e6, zero_point=0), np.dtype(np.float16))
