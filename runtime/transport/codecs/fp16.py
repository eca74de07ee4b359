"""Codec `fp16`: float32 as IEEE 754 half precision, half the bytes."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.transport.codecs.interface import EncodedTensor, encode_as_is, get_parameters
from drlctl.runtime.transport.codecs.raw import (
    AsIs,
    Frame,
    TensorHeader,
    count_elements,
    count_raw_bytes,
    read_raw,
)

HALF_MAX = 65504.0
"""Largest finite half-precision number. Source: IEEE 754-2008, binary16."""


class Half:
    """Rounds float32 to the nearest half-precision number. Other dtypes are unchanged.

    The relative error is at most 2^-11 from 2^-14 up to 65504, the absolute error at most 2^-25
    below. Larger finite values saturate at 65504, so that large activations do not become infinite.
    Infinities and NaN are preserved.
    Source: IEEE 754-2008, binary16 (11 significant bits).
    """

    def encode(self, tensor: np.ndarray) -> EncodedTensor:
        """Two bytes per float32 element."""
        return encode_as_is(to_half(tensor) if tensor.dtype == np.float32 else tensor)

    def decode(self, header: TensorHeader, frame: Frame, spec: TensorSpec) -> np.ndarray:
        """Widen to float32."""
        get_parameters(header, AsIs)
        if spec.dtype != "float32":
            return read_raw(frame, spec)
        return read_raw(frame, TensorSpec(shape=spec.shape, dtype="float16")).astype(np.float32)

    def bytes_estimate(self, spec: TensorSpec) -> int:
        """The exact size of the encoded frame."""
        if spec.dtype == "float32":
            return 2 * count_elements(spec)
        return count_raw_bytes(spec)


def to_half(tensor: np.ndarray) -> np.ndarray:
    """Round float32 to float16. Finite values saturate at +-65504."""
    with np.errstate(over="ignore"):
        half = tensor.astype(np.float16)
    overflowed = np.isinf(half)
    if overflowed.any():
        overflowed &= np.isfinite(tensor)
        half = np.where(overflowed, np.copysign(np.float16(HALF_MAX), half), half)
    return half
