"""The cache's fingerprints: an exact digest, and a sketch that similar inputs nearly share.

The sketch has one sign bit per random direction. Two inputs whose pooled and centred values have an
angle a differ in a share a / pi of the bits on average. The brightness and contrast of a whole
input do not change it. If they change a model's predictions, no distance bound helps (digits-cnn
answers 4 % of brightened scans differently), so calibrate with data that contain such changes.
Source: Charikar, "Similarity estimation techniques from rounding algorithms", STOC 2002, section 3.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import lru_cache

import msgspec
import numpy as np

from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.inference.thumbnails import average_blocks
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.transport.codecs.payload import Payload

DIGEST_BYTES = 32
SKETCH_BITS = 256
MAX_SIDE = 16
"""Planes are pooled to at most this side length, which reduces noise, small shifts and computation.
"""


class Fingerprint(msgspec.Struct, frozen=True, kw_only=True):
    """Digest and, optionally, sketch of an input."""

    digest: bytes
    sketch: bytes | None = None

    @property
    def num_bytes(self) -> int:
        """Total size of the digest and the sketch."""
        return len(self.digest) + len(self.sketch or b"")


class Sketcher(msgspec.Struct, frozen=True):
    """Computes sketches for the tensors of one cut. All nodes compute the same ones."""

    specs: Sequence[TensorSpec]

    def sketch(self, tensors: Sequence[np.ndarray]) -> bytes | None:
        """Packed sign bits; None for an input that is constant, empty or not finite.

        Raises InvalidTensor if the shapes differ from the specifications.
        """
        if [tensor.shape for tensor in tensors] != (shapes := [spec.shape for spec in self.specs]):
            raise InvalidTensor(
                f"expected tensors of shapes {shapes}, got {[tensor.shape for tensor in tensors]}"
            )
        if not tensors:
            return None

        # Inputs that overflow are not finite, and have no sketch.
        with np.errstate(over="ignore", invalid="ignore"):
            values = np.concatenate([_pool_and_centre(tensor) for tensor in tensors])

        if not values.any() or not np.isfinite(values).all():
            return None
        return np.packbits(values @ _draw_directions(len(values)) > 0).tobytes()


@lru_cache(maxsize=16)
def _draw_directions(num_values: int) -> np.ndarray:
    return np.random.default_rng(0).standard_normal((num_values, SKETCH_BITS), dtype=np.float32)


def _pool_and_centre(tensor: np.ndarray) -> np.ndarray:
    """Pooled values minus their mean, float32 [num_values]; exactly 0 for constant tensors."""
    if tensor.size == 0:
        return np.empty(0, dtype=np.float32)
    pooled = tensor if tensor.ndim < 2 else average_blocks(tensor, MAX_SIDE, MAX_SIDE)
    values = pooled.reshape(-1).astype(np.float32)
    if values.min() == values.max():
        return np.zeros_like(values)
    return values - values.mean()


def hash_payload(payload: Payload) -> bytes:
    """BLAKE2b-256 of codec, specifications, headers and frames with their lengths.

    Equal frames with equal headers decode to equal tensors, so hits need no decoding. The same
    tensors in two lossless codecs have different digests, and do not hit each other's entries.
    """
    digest = hashlib.blake2b(
        msgspec.msgpack.encode((payload.codec, payload.specs, payload.headers)),
        digest_size=DIGEST_BYTES,
    )
    for frame in payload.frames:
        digest.update(len(frame).to_bytes(8, "little"))
        digest.update(frame)
    return digest.digest()
