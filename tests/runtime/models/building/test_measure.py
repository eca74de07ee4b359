"""The fit of the time that decoding an image file takes."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.models.building.measure import fit_decoding_time


def test_a_disturbed_timing_does_not_change_the_line() -> None:
    sizes_bytes = np.linspace(10_000, 100_000, 10)
    times_s = 1e-3 + 2e-8 * sizes_bytes
    times_s[-1] *= 50

    assert fit_decoding_time(sizes_bytes, times_s) == pytest.approx((1e-3, 2e-8))


def test_the_line_fits_files_of_almost_equal_size() -> None:
    """The larger half was timed while the host was twice as slow, so the slope between the halves
    is far too steep.
    """
    sizes_bytes = np.arange(770.0, 790.0)
    times_s = np.repeat([35e-6, 70e-6], 10)

    fixed_s, per_byte_s = fit_decoding_time(sizes_bytes, times_s)

    assert 35e-6 <= fixed_s + 780 * per_byte_s <= 70e-6


def test_files_of_equal_size_give_their_median_time() -> None:
    assert fit_decoding_time(np.full(3, 500.0), np.array([1e-3, 2e-3, 9e-3])) == (2e-3, 0.0)
