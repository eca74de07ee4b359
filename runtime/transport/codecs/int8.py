"""Codec `int8`: affine quantisation of a tensor to eight bits, a quarter of float32's bytes."""

from __future__ import annotations

import math

import numpy as np

from drlctl.runtime.errors import InvalidTensor, MalformedMessage
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.transport.codecs.interface import EncodedTensor, encode_as_is, get_parameters
from drlctl.runtime.transport.codecs.raw import (
    LEVELS,
    LOSSY_DTYPES,
    Affine,
    AsIs,
    Frame,
    TensorHeader,
    count_elements,
    count_raw_bytes,
    get_dtype,
    read_raw,
)

SMALLEST_SCALE = float(np.finfo(np.float32).tiny)
"""Smallest normal float32. A smaller scale would lose precision."""


class AffineInt8:
    """Quantises float32 and float16 to 256 levels between the tensor's extremes.

    Other dtypes are unchanged.

    The quantisation is affine because activations after a ReLU have one sign, and a symmetric scale
    would not use half of the levels. The range always contains 0, and 0 is exact, so that zeros
    stay zeros. The error is at most half a step, (max - min) / 255 / 2.
    Source: Jacob et al., CVPR 2018 (arXiv:1712.05877), eq. 1 and section 3, "nudged" zero point.
    """

    def encode(self, tensor: np.ndarray) -> EncodedTensor:
        """One byte per element. Raises InvalidTensor for infinities and NaN."""
        if tensor.dtype not in LOSSY_DTYPES:
            return encode_as_is(tensor)
        flat = tensor.reshape(-1)
        parameters = fit(flat)
        return EncodedTensor(
            header=TensorHeader(parameters=parameters), frame=to_levels(flat, parameters).data
        )

    def decode(self, header: TensorHeader, frame: Frame, spec: TensorSpec) -> np.ndarray:
        """The value in the middle of each level, in the spec's dtype."""
        dtype = get_dtype(spec)
        if dtype not in LOSSY_DTYPES:
            get_parameters(header, AsIs)
            return read_raw(frame, spec)
        parameters = get_parameters(header, Affine)
        levels = read_raw(frame, TensorSpec(shape=(count_elements(spec),), dtype="uint8"))
        return from_levels(levels, parameters, dtype).reshape(spec.shape)

    def bytes_estimate(self, spec: TensorSpec) -> int:
        """The exact size of the encoded frame."""
        if get_dtype(spec) in LOSSY_DTYPES:
            return count_elements(spec)
        return count_raw_bytes(spec)


def fit(flat: np.ndarray) -> Affine:
    """Scale and zero point for floats [n], whose range is extended to contain 0.

    Raises InvalidTensor if one is not finite.
    """
    low = float(flat.min(initial=0.0))
    high = float(flat.max(initial=0.0))
    if not (math.isfinite(low) and math.isfinite(high)):
        raise InvalidTensor(
            "int8 cannot encode infinities or NaN; use fp16 or identity, or find their cause"
        )
    scale = max((high - low) / LEVELS, SMALLEST_SCALE)
    return Affine(scale=scale, zero_point=round(-low / scale))


def to_levels(flat: np.ndarray, parameters: Affine) -> np.ndarray:
    """The nearest uint8 level for each of floats [n]."""
    scaled: np.ndarray = np.divide(flat, np.float32(parameters.scale), dtype=np.float32)
    np.rint(scaled, out=scaled)
    scaled += np.float32(parameters.zero_point)
    np.clip(scaled, 0.0, float(LEVELS), out=scaled)
    return scaled.astype(np.uint8)


def from_levels(levels: np.ndarray, parameters: Affine, dtype: np.dtype[np.floating]) -> np.ndarray:
    """The values [n] of uint8 levels [n]. They saturate at the largest finite value of the dtype.

    Raises MalformedMessage for a scale that is impossible for this dtype.
    """
    limit = float(np.finfo(dtype).max)
    scale = parameters.scale
    zero_point = parameters.zero_point
    if scale * LEVELS > 2.0 * limit * (1.0 + 1e-6):
        raise MalformedMessage(f"int8 scale {scale!r} is too large for {dtype} tensors")

    # The outermost level lies up to half a step outside the tensor's range.
    if scale * max(zero_point, LEVELS - zero_point) >= limit:
        values = (levels.astype(np.float64) - zero_point) * scale
        return np.clip(values, -limit, limit).astype(dtype)

    values = levels.astype(np.float32)
    values -= np.float32(zero_point)
    values *= np.float32(scale)
    return values.astype(dtype, copy=False)
