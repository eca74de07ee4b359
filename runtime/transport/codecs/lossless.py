"""Codecs `X+zstd` and `X+lz4`: lossless compression of the frames of any codec X.

Frames are not byte-shuffled before compression. On the cuts of digits-cnn, shuffling as in Blosc
made them larger (58 % instead of 52 % of the raw bytes with zstd, 79 % instead of 62 % with lz4),
because half of the activations after a ReLU are zeros. It also takes time.
"""

from __future__ import annotations

from compression import zstd
from typing import Protocol

import lz4.block
import numpy as np
from msgspec.structs import replace

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.transport.codecs.interface import Codec, EncodedTensor
from drlctl.runtime.transport.codecs.raw import Frame, TensorHeader

ZSTD_LEVEL = 1
"""The fastest of the regular levels.

Level 3 is slower, and activations get no smaller (within 0.5 %).
"""


class ByteCompressor(Protocol):
    """A stateless compressor. Its output is deterministic for one version of its library."""

    def compress(self, data: Frame) -> bytes:
        """Compress any bytes."""
        ...

    def decompress(self, data: Frame, max_bytes: int) -> bytes:
        """Invert `compress`.

        Raises MalformedMessage for an incomplete stream, or one of more than `max_bytes`.
        """
        ...


class Zstd:
    """Zstandard, one frame with its content size. Source: RFC 8878.

    Each call creates a context (about 20 us for compression and decompression), because threads
    must not share them.
    """

    def compress(self, data: Frame) -> bytes:
        """Compress the data into one zstd frame."""
        return zstd.compress(data, ZSTD_LEVEL)

    def decompress(self, data: Frame, max_bytes: int) -> bytes:
        """Decompress one zstd frame.

        Checks the announced size first, because the library allocates a window of that size.
        """
        try:
            announced = zstd.get_frame_info(data).decompressed_size
            if announced is None or announced > max_bytes:
                raise MalformedMessage(
                    f"expected at most {max_bytes} bytes, the zstd frame announces {announced}"
                )
            reader = zstd.ZstdDecompressor()
            decoded = reader.decompress(data, announced + 1)
        except zstd.ZstdError as exc:
            raise MalformedMessage(
                f"cannot decode the zstd frame of {len(data)} bytes: {exc}"
            ) from exc

        if not reader.eof or reader.unused_data:
            raise MalformedMessage(
                f"cannot decode {len(data)} bytes, which are not exactly one zstd frame"
            )
        return decoded


class Lz4:
    """LZ4, one block without a frame. Source: the LZ4 block format description, lz4.org."""

    def compress(self, data: Frame) -> bytes:
        """Compress the data into one LZ4 block, without a size prefix."""
        return lz4.block.compress(data, store_size=False)

    def decompress(self, data: Frame, max_bytes: int) -> bytes:
        """Decompress into a buffer of `max_bytes`."""
        try:
            decoded: bytes = lz4.block.decompress(data, uncompressed_size=max_bytes)
        except lz4.block.LZ4BlockError as exc:
            raise MalformedMessage(
                f"cannot decode the lz4 block of {len(data)} bytes to at most {max_bytes} bytes:"
                f" {exc}"
            ) from exc
        return decoded


class CompressedCodec:
    """Compresses the frames of another codec, unless compression makes them larger."""

    def __init__(self, inner: Codec, compressor: ByteCompressor) -> None:
        self._inner = inner
        self._compressor = compressor

    def encode(self, tensor: np.ndarray) -> EncodedTensor:
        """Encode with the inner codec, and compress the frame if that makes it smaller.

        Raises the errors of the inner codec.
        """
        inner = self._inner.encode(tensor)
        compressed = self._compressor.compress(inner.frame)
        if len(compressed) >= len(inner.frame):
            return inner
        return EncodedTensor(header=replace(inner.header, compressed=True), frame=compressed)

    def decode(self, header: TensorHeader, frame: Frame, spec: TensorSpec) -> np.ndarray:
        """Decompress, up to the upper bound of the inner codec, and decode."""
        if not header.compressed:
            return self._inner.decode(header, frame, spec)
        data = self._compressor.decompress(frame, self._inner.bytes_estimate(spec))
        if len(data) <= len(frame):
            raise MalformedMessage(
                f"expected a compressed frame to be smaller, got {len(frame)} bytes for {len(data)}"
            )
        return self._inner.decode(TensorHeader(parameters=header.parameters), data, spec)

    def bytes_estimate(self, spec: TensorSpec) -> int:
        """The inner codec's bound, because compression depends on the values."""
        return self._inner.bytes_estimate(spec)
