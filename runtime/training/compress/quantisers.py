"""Quantisers of updates: `Qsgd`, `Sign`, and `Uncompressed`, which changes nothing.

A bucket is a run of elements that share a scale.

`qsgdB`: unbiased stochastic quantisation to B bits.

    Q(v_i) = ||v||_2 sign(v_i) xi_i / s,   xi_i = floor(s |v_i| / ||v||_2 + u),  u uniform in [0, 1)

E Q(v) = v. With s = 2^(B-1) - 1 levels besides 0, one bit remains for the sign. Norms are computed
per bucket. Levels are packed with a fixed width instead of Elias coding, which takes about as many
bytes at 2 to 8 bits and much more time.
Source: Alistarh, Grubic, Li, Tomioka, Vojnovic, "QSGD", NeurIPS 2017 (arXiv:1610.02132), section
3.1 and, for buckets, section 4.
"""

from __future__ import annotations

import numpy as np

from drlctl.runtime.errors import InvalidTensor, MalformedMessage
from drlctl.runtime.training.compress.interface import CompressedUpdate, check_received, read_floats
from drlctl.runtime.transport.codecs.interface import AS_IS, get_parameters
from drlctl.runtime.transport.codecs.raw import AsIs, Frame, write_raw

# ----------------------------------------------------------------
# `identity`: uncompressed float32.


class Uncompressed:
    """Uncompressed values. The frame shares the vector's memory."""

    num_frames = 1

    def encode(self, vector: np.ndarray, rng: np.random.Generator) -> CompressedUpdate:
        """One frame. Uses no randomness."""
        return CompressedUpdate(header=AS_IS, frames=(write_raw(np.ascontiguousarray(vector)),))

    def decode(self, compressed: CompressedUpdate, num_elements: int) -> np.ndarray:
        """A read-only view of the frame."""
        check_received(compressed, self.num_frames)
        get_parameters(compressed.header, AsIs)
        return read_floats(compressed.frames[0], num_elements)


# ----------------------------------------------------------------
# Shared by the quantisers: bit packing and buckets.


def pack(levels: np.ndarray, bits: int) -> bytes:
    """Levels uint8 [n] below 2^bits, with bits 1, 2, 4 or 8 -> ceil(n bits / 8) bytes.

    The first level has the lowest bits.
    """
    per_byte = 8 // bits
    padded = np.zeros(count_packed_bytes(levels.size, bits) * per_byte, dtype=np.uint8)
    padded[: levels.size] = levels
    columns = padded.reshape(-1, per_byte)
    packed = columns[:, 0].copy()
    for index in range(1, per_byte):
        packed |= columns[:, index] << np.uint8(bits * index)
    return packed.tobytes()


def unpack(frame: Frame, bits: int, count: int) -> np.ndarray:
    """The levels uint8 [count] that `pack` wrote.

    Raises MalformedMessage for another size, or padding other than 0.
    """
    if len(frame) != count_packed_bytes(count, bits):
        raise MalformedMessage(
            f"expected {count_packed_bytes(count, bits)} bytes for {count} levels of {bits} bits,"
            f" got {len(frame)}"
        )

    stored = np.frombuffer(frame, dtype=np.uint8)
    per_byte = 8 // bits
    mask = np.uint8(2**bits - 1)
    levels = np.empty((stored.size, per_byte), dtype=np.uint8)
    for index in range(per_byte):
        np.bitwise_and(stored >> np.uint8(bits * index), mask, out=levels[:, index])

    flat = levels.reshape(-1)
    if flat[count:].any():
        raise MalformedMessage(f"padding after {count} levels must be 0")
    return flat[:count]


def count_packed_bytes(count: int, bits: int) -> int:
    """Size of `count` packed levels."""
    return (count * bits + 7) // 8


def count_buckets(num_elements: int, bucket_elements: int) -> int:
    """Number of buckets of a vector. The last may be shorter."""
    return -(-num_elements // bucket_elements)


def sum_buckets(values: np.ndarray, bucket_elements: int) -> np.ndarray:
    """float64 [B]: the sum of each bucket of values [n]."""
    if not values.size:
        return np.zeros(0)
    return np.add.reduceat(values, np.arange(0, values.size, bucket_elements), dtype=np.float64)


def spread(per_bucket: np.ndarray, bucket_elements: int, num_elements: int) -> np.ndarray:
    """Values [B] of the buckets -> [n], one for each element."""
    return np.repeat(per_bucket, bucket_elements)[:num_elements]


_LARGEST = float(np.finfo(np.float32).max)


class Qsgd:
    """Unbiased, with variance at most min(d / s^2, sqrt(d) / s) ||v||^2 in buckets of d elements.

    Frames: norms, levels.
    """

    num_frames = 2

    def __init__(self, bits: int, bucket_elements: int = 512) -> None:
        if bits not in (2, 4, 8) or bucket_elements < 1:
            raise ValueError(
                f"qsgd needs 2, 4 or 8 bits and bucket_elements >= 1, got {bits} and"
                f" {bucket_elements}"
            )
        self._bits = bits
        self._bucket = bucket_elements
        self._num_levels = 2 ** (bits - 1) - 1

    def encode(self, vector: np.ndarray, rng: np.random.Generator) -> CompressedUpdate:
        """B bits per element and a float32 per bucket.

        Raises InvalidTensor if a norm exceeds float32.
        """
        norms = np.sqrt(sum_buckets(np.square(vector, dtype=np.float64), self._bucket))
        if norms.max(initial=0.0) > _LARGEST:
            raise InvalidTensor(
                f"the update's norm {norms.max():.3g} exceeds float32; clip the gradients"
            )

        scales = norms.astype(np.float32)
        inverse = np.divide(
            self._num_levels, scales.astype(np.float64), out=np.zeros(scales.size), where=scales > 0
        )
        scaled = (np.abs(vector) * spread(inverse, self._bucket, vector.size)).astype(np.float32)
        scaled += rng.random(vector.size, dtype=np.float32)
        levels = np.minimum(scaled.astype(np.int16), self._num_levels)

        # -s..s is stored as 0..2 s.
        signed = np.where(np.signbit(vector), -levels, levels) + self._num_levels
        return CompressedUpdate(
            header=AS_IS, frames=(scales.tobytes(), pack(signed.astype(np.uint8), self._bits))
        )

    def decode(self, compressed: CompressedUpdate, num_elements: int) -> np.ndarray:
        """Decode each value as its bucket's norm times its level, divided by the number of levels.

        No value exceeds the norm.
        """
        check_received(compressed, self.num_frames)
        get_parameters(compressed.header, AsIs)
        scales = read_floats(compressed.frames[0], count_buckets(num_elements, self._bucket))
        levels = unpack(compressed.frames[1], self._bits, num_elements)
        if (scales < 0).any() or levels.max(initial=0) > 2 * self._num_levels:
            raise MalformedMessage(
                f"qsgd{self._bits}: expected norms >= 0 and levels <= {2 * self._num_levels}, got"
                f" {scales.min():.3g} and {levels.max()}"
            )

        fractions = (levels.astype(np.float32) - np.float32(self._num_levels)) / np.float32(
            self._num_levels
        )
        return fractions * spread(scales, self._bucket, num_elements)


# ----------------------------------------------------------------
# `sign`: one bit per element, and the mean magnitude per bucket.
#
#     C(p) = (||p||_1 / d) sign(p)
#
# A contraction: ||C(p) - p||^2 = ||p||^2 - ||p||_1^2 / d. It is biased, so use it with error
# feedback.
# Source: Karimireddy, Rebjock, Stich, Jaggi, "Error Feedback Fixes SignSGD", ICML 2019
# (arXiv:1901.09847), algorithm 1 and lemma 8; a scale for each block: Zheng, Huang, Kwok, NeurIPS
# 2019 (arXiv:1905.10936), section 3.2.


class Sign:
    """Signs with a scale per bucket. 0 counts as positive. Frames: scales, signs."""

    num_frames = 2
    bucket_elements = 4096

    def encode(self, vector: np.ndarray, rng: np.random.Generator) -> CompressedUpdate:
        """One bit per element and a float32 per bucket. Uses no randomness."""
        sums = sum_buckets(np.abs(vector), self.bucket_elements)
        sizes = sum_buckets(np.ones(vector.size, dtype=np.float32), self.bucket_elements)
        scales = (sums / sizes).astype(np.float32)
        return CompressedUpdate(
            header=AS_IS, frames=(scales.tobytes(), pack((vector < 0).view(np.uint8), 1))
        )

    def decode(self, compressed: CompressedUpdate, num_elements: int) -> np.ndarray:
        """Decode each value as plus or minus its bucket's scale."""
        check_received(compressed, self.num_frames)
        get_parameters(compressed.header, AsIs)
        scales = read_floats(
            compressed.frames[0], count_buckets(num_elements, self.bucket_elements)
        )
        if (scales < 0).any():
            raise MalformedMessage(f"sign: expected scales >= 0, got {scales.min():.3g}")
        signs = np.float32(1) - np.float32(2) * unpack(compressed.frames[1], 1, num_elements)
        return signs * spread(scales, self.bucket_elements, num_elements)
