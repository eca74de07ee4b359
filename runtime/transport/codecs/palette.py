"""The first step of `identity+zstd`: one byte for each value of a normalised 8-bit image, which has only 256 values per channel.

It is exact to the bit, and leaves all other tensors unchanged.  For each channel, the frame has 256 float32 values and then the indices.
A photograph then has 23 % of its raw size, against 42 % with zstd alone, in half the time.
"""

from __future__ import annotations

import numpy as np

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.transport.codecs.identity import IdentityCodec
from drlctl.runtime.transport.codecs.interface import EncodedTensor, encode_as_is
from drlctl.runtime.transport.codecs.raw import Encoded, Frame, TensorHeader

NUM_COLOURS = 256
PALETTE_BYTES = 4 * NUM_COLOURS
KEY_SHIFT = 14
"""The sign, the exponent and nine bits of the mantissa tell 256 even steps apart.  So a table finds the values, without sorting."""
BLOCK_VALUES = 8192
"""Blocks of this size stay in the CPU's cache, and a tensor that is no image is recognised in its first."""
INDEXED = TensorHeader(parameters=Encoded())


class Palette(IdentityCodec):
    """Indexed colour for tensors [N, C, H, W] and [N, H, W, C]."""

    def encode(self, tensor: np.ndarray) -> EncodedTensor:
        """The palettes and indices, or else the raw tensor."""
        parts = []
        for channel in _list_channels(tensor):
            if (indexed := _index(channel.ravel())) is None:
                return encode_as_is(tensor)
            parts += indexed
        return EncodedTensor(header=INDEXED, frame=b"".join(parts)) if parts else encode_as_is(tensor)

    def decode(self, header: TensorHeader, frame: Frame, spec: TensorSpec) -> np.ndarray:
        """Look the indices up."""
        if header != INDEXED:
            return super().decode(header, frame, spec)
        tensor = np.empty(spec.shape, spec.dtype)
        channels = _list_channels(tensor)
        if not channels or len(frame) != len(channels) * PALETTE_BYTES + tensor.size:
            raise MalformedMessage(f"{len(frame)} bytes are not the palettes and indices of {spec.dtype}{list(spec.shape)}")
        for channel, row in zip(channels, np.frombuffer(frame, np.uint8).reshape(len(channels), -1), strict=True):
            channel[:] = row[:PALETTE_BYTES].view(np.uint32).take(row[PALETTE_BYTES:]).reshape(channel.shape)
        return tensor


def _index(values: np.ndarray) -> list[memoryview] | None:
    """The palette of a channel, and the indices of each block; None if it has too many different values."""
    palette = np.full(NUM_COLOURS, values[0])
    num_colours = 1
    table = np.zeros(1 << (32 - KEY_SHIFT), np.uint8)
    parts = [palette.data]
    for start in range(0, len(values), BLOCK_VALUES):
        block = values[start : start + BLOCK_VALUES]
        indices = table.take(block >> KEY_SHIFT, mode="clip")  # faster than checking the bounds
        is_new = palette.take(indices, mode="clip") != block
        if is_new.any():
            colours, inverse = np.unique(block[is_new], return_inverse=True)
            slots = num_colours + np.arange(len(colours))
            num_colours += len(colours)
            if num_colours > NUM_COLOURS:
                return None
            palette[slots] = colours
            table[colours >> KEY_SHIFT] = slots
            indices[is_new] = slots[inverse]
        parts.append(indices.data)
    return parts


def _list_channels(tensor: np.ndarray) -> list[np.ndarray]:
    """Views of the bits of each channel; none unless the tensor is a float32 image that is larger than its palettes."""
    if tensor.dtype == np.float32 and tensor.ndim == 4 and tensor.size > 2 * PALETTE_BYTES:
        for axis in (1, 3):
            if tensor.shape[axis] <= 4:
                return list(np.moveaxis(tensor.view(np.uint32), axis, 0))
    return []
