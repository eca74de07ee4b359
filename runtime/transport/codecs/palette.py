"""The first step of `identity+zstd`, which stores a normalised 8-bit image in a byte per value.

Such an image has only 256 values per channel.

It is exact to the bit, and leaves all other tensors unchanged. For each channel, the frame has 256
float32 values and then the indices. A photograph then has 23 % of its raw size, against 42 % with
zstd alone, in half the time.
"""

from __future__ import annotations

import numpy as np

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.transport.codecs.identity import IdentityCodec
from drlctl.runtime.transport.codecs.interface import EncodedTensor, encode_as_is
from drlctl.runtime.transport.codecs.raw import LEVELS, Encoded, Frame, TensorHeader

NUM_COLOURS = 256
PALETTE_BYTES = 4 * NUM_COLOURS
KEY_BITS = 18
"""The sign, the exponent and nine bits of the mantissa tell 256 even steps apart.

So a table finds the values, without sorting.
"""
UNIT_PALETTE = np.arange(NUM_COLOURS, dtype=np.float32) / LEVELS
"""Most detectors only divide their pixels by 255.

Arithmetic finds those indices several times as fast as the table.
"""
INDEXED = TensorHeader(parameters=Encoded())


class Palette(IdentityCodec):
    """Indexed colour for tensors [N, C, H, W] and [N, H, W, C]."""

    def encode(self, tensor: np.ndarray) -> EncodedTensor:
        """The palettes and indices, or else the raw tensor."""
        parts = [each.data for pair in find_palettes(tensor) for each in pair]
        if not parts:
            return encode_as_is(tensor)
        return EncodedTensor(header=INDEXED, frame=b"".join(parts))

    def decode(self, header: TensorHeader, frame: Frame, spec: TensorSpec) -> np.ndarray:
        """Look the indices up."""
        if header != INDEXED:
            return super().decode(header, frame, spec)
        tensor = np.empty(spec.shape, spec.dtype)
        channels = list_channels(tensor)
        if not channels or len(frame) != len(channels) * PALETTE_BYTES + tensor.size:
            raise MalformedMessage(
                f"{len(frame)} bytes are not the palettes and indices of"
                f" {spec.dtype}{list(spec.shape)}"
            )

        for channel, row in zip(
            channels, np.frombuffer(frame, np.uint8).reshape(len(channels), -1), strict=True
        ):
            channel[:] = (
                row[:PALETTE_BYTES].view(np.uint32).take(row[PALETTE_BYTES:]).reshape(channel.shape)
            )
        return tensor


def find_palettes(tensor: np.ndarray) -> list[tuple[np.ndarray, np.ndarray]]:
    """Each channel's 256 values and its indices into them; none unless it is an 8-bit image."""
    found: list[tuple[np.ndarray, np.ndarray]] = []
    for channel in list_channels(tensor):
        with np.errstate(all="ignore"):
            indices = (channel.view(np.float32) * LEVELS).astype(np.uint8, order="C")
        if np.array_equal((indices / np.float32(LEVELS)).view(np.uint32), channel):
            found.append((UNIT_PALETTE, indices))
            continue

        keys = (channel >> (32 - KEY_BITS)).astype(np.intp)
        table = np.zeros(1 << KEY_BITS, np.uint32)
        table[keys] = channel
        palette = np.resize(np.append(table[table > 0], np.uint32(0)), NUM_COLOURS)
        table[palette >> (32 - KEY_BITS)] = range(NUM_COLOURS)
        indices = table.astype(np.uint8).take(keys)

        # It has too many values, or two with the same key.
        if (palette.take(indices) != channel).any():
            return []
        found.append((palette, indices))
    return found


def list_channels(tensor: np.ndarray) -> list[np.ndarray]:
    """Views of the bits of each channel.

    There are none unless the tensor is a float32 image that is larger than its palettes.
    """
    if tensor.dtype == np.float32 and tensor.ndim == 4 and tensor.size > 2 * PALETTE_BYTES:
        for axis in (1, 3):
            if tensor.shape[axis] <= 4:
                return list(np.moveaxis(tensor.view(np.uint32), axis, 0))
    return []
