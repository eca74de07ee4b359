"""Tests of the lossless packing of normalised images."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.transport.codecs import PACKED
from drlctl.runtime.transport.codecs.palette import INDEXED, Palette
from drlctl.runtime.transport.codecs.payload import pack, unpack

PIXELS = np.random.default_rng(0).integers(0, 256, (2, 60, 50, 3))


@pytest.mark.parametrize("order", ["C", "F"])
@pytest.mark.parametrize("axes", [(0, 1, 2, 3), (0, 3, 1, 2)])
@pytest.mark.parametrize(
    ("mean", "std"), [(0, 1), (0, 255), (127.5, 127.5), ((123.7, 116.3, 103.5), (58.4, 57.1, 57.4))]
)
def test_an_image_takes_one_byte_for_each_value(
    mean: float, std: float, axes: tuple[int, ...], order: str
) -> None:
    tensor = ((PIXELS - mean) / std).transpose(axes).astype(np.float32, order)
    payload = pack([tensor], PACKED)
    assert len(payload.frames[0]) <= tensor.size + 3 * 1024
    assert unpack(payload).tensors[0].tobytes() == tensor.tobytes()


@pytest.mark.parametrize("std", [1, 255])
@pytest.mark.parametrize("num_levels", [9, 256])
@pytest.mark.parametrize("odd", [1.0000001, 1e-45, -0.0, np.nan, np.inf])
def test_one_odd_value_keeps_its_bits(odd: float, num_levels: int, std: int) -> None:
    tensor = (PIXELS % num_levels / std).astype(np.float32)
    tensor[1, 2, 3, 2] = odd
    assert unpack(pack([tensor], PACKED)).tensors[0].tobytes() == tensor.tobytes()


@pytest.mark.parametrize("shape", [(1, 3, 40, 40), (4800,)])
def test_indices_without_palettes_are_malformed(shape: tuple[int, ...]) -> None:
    with pytest.raises(MalformedMessage):
        Palette().decode(INDEXED, bytes(4800), TensorSpec(shape=shape, dtype="float32"))
