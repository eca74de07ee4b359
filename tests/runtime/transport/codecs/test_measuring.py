"""Tests of measuring a codec's size, time and effect on answers."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.transport.codecs.measuring import measure_codec

SAMPLES = [[np.full((2, 50), value, np.float32), np.arange(8, dtype=np.uint8)] for value in (0.0, 1.0, 3.0)]


def test_bytes_are_those_of_the_frames() -> None:
    """fp16 halves the bytes of floats, and does not change integers."""
    cost = measure_codec("fp16", SAMPLES)
    assert cost.raw_bytes.tolist() == [408] * 3
    assert cost.num_bytes.tolist() == [208] * 3
    assert cost.encode_s.shape == cost.decode_s.shape == (3,)
    assert (cost.encode_s > 0).all()
    assert (cost.decode_s > 0).all()
