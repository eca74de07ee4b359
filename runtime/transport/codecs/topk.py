"""Codec `topkD`: the D percent of the elements with the largest magnitude, and their indices."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.errors import InvalidTensor, MalformedMessage
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.transport.codecs.interface import EncodedTensor, encode_as_is, get_parameters
from drlctl.runtime.transport.codecs.raw import (
    LOSSY_DTYPES,
    AsIs,
    Frame,
    Sparse,
    TensorHeader,
    count_elements,
    count_raw_bytes,
    get_dtype,
    read_raw,
)
from drlctl.runtime.transport.codecs.rice import bound_bytes, read_mask, write_mask


class TopKCodec:
    """Keeps k = ceil(density * n) elements of float32 and float16 exactly, and zeroes the others.

    Other dtypes are unchanged.

    Zeros are not sent. If a tensor has fewer than k other elements, for example after a ReLU, its
    frame is smaller and exact. The frame contains the values in the order of their indices, then
    the indices.
    Source: Aji & Heafield, EMNLP 2017 (arXiv:1704.05021), section 3, applied to activations instead
    of gradients.
    """

    def __init__(self, density_percent: int) -> None:
        self._density_percent = density_percent

    def encode(self, tensor: np.ndarray) -> EncodedTensor:
        """Values and indices. Raises InvalidTensor for infinities and NaN."""
        if tensor.dtype not in LOSSY_DTYPES:
            return encode_as_is(tensor)
        flat = tensor.reshape(-1)
        mask = select_largest(flat, self._count_kept(flat.size))
        values = flat[mask]
        header = TensorHeader(parameters=Sparse(num_kept=values.size))
        return EncodedTensor(header=header, frame=values.tobytes() + write_mask(mask))

    def decode(self, header: TensorHeader, frame: Frame, spec: TensorSpec) -> np.ndarray:
        """Put the values at their indices, and zeros elsewhere."""
        dtype = get_dtype(spec)
        if dtype not in LOSSY_DTYPES:
            get_parameters(header, AsIs)
            return read_raw(frame, spec)

        size = count_elements(spec)
        num_kept = get_parameters(header, Sparse).num_kept
        if num_kept > self._count_kept(size):
            raise MalformedMessage(
                f"topk{self._density_percent} keeps at most {self._count_kept(size)} of {size}"
                f" elements, got {num_kept}"
            )

        end = num_kept * dtype.itemsize
        values = read_raw(frame[:end], TensorSpec(shape=(num_kept,), dtype=spec.dtype))
        dense = np.zeros(size, dtype=dtype)
        dense[read_mask(frame[end:], num_kept, size)] = values
        return dense.reshape(spec.shape)

    def bytes_estimate(self, spec: TensorSpec) -> int:
        """Upper bound of the frame's size.

        The true size depends on the number of zeros, and on the gaps between the kept elements.
        """
        dtype = get_dtype(spec)
        size = count_elements(spec)
        if dtype not in LOSSY_DTYPES:
            return count_raw_bytes(spec)
        return self._count_kept(size) * dtype.itemsize + bound_bytes(self._count_kept(size), size)

    def _count_kept(self, size: int) -> int:
        return -(-size * self._density_percent // 100)


def select_largest(flat: np.ndarray, k: int) -> np.ndarray:
    """bool [n]: the k elements with the largest magnitude, without zeros.

    Of equal elements the first are selected.

    Raises InvalidTensor if an element is not finite.
    """
    magnitudes = np.abs(flat)
    if not magnitudes.size:
        return np.zeros(0, dtype=np.bool_)
    if not np.isfinite(magnitudes.max()):
        raise InvalidTensor(
            "topk cannot encode infinities or NaN; use fp16 or identity, or find their cause"
        )

    smallest_kept = np.partition(magnitudes, magnitudes.size - k)[magnitudes.size - k]
    mask: np.ndarray = magnitudes > smallest_kept
    if smallest_kept > 0:
        ties = np.flatnonzero(magnitudes == smallest_kept)
        mask[ties[: k - np.count_nonzero(mask)]] = True
    return mask
