"""Tests of measuring the time of input inspections."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.profiling.inspection import (
    measure_lookup_s,
    measure_payload_lookup_s,
    measure_thumbnail_s,
)


def test_looking_at_an_input_takes_time() -> None:
    """The measured times are positive and below 0.1 s."""
    images = np.random.default_rng(0).integers(0, 256, (20, 1, 1, 64, 64)).astype(np.uint8)
    assert 0 < measure_lookup_s(images) < 0.1
    assert 0 < measure_thumbnail_s(images, 32) < 0.1


def test_what_is_no_image_has_no_thumbnail() -> None:
    """Inputs that are no images need no time for a thumbnail."""
    assert measure_thumbnail_s(np.zeros((3, 7), dtype=np.float32), 32) == 0


@pytest.mark.slow
def test_larger_payloads_take_longer() -> None:
    """The time consists of a fixed part and a part per byte."""
    fixed_s, per_byte_s = measure_payload_lookup_s()
    assert 0 <= fixed_s < 0.1
    assert 0 < per_byte_s < 1e-6
