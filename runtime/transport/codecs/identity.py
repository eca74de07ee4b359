"""Codec `identity`: the raw bytes of the tensor."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.transport.codecs.interface import EncodedTensor, encode_as_is, get_parameters
from drlctl.runtime.transport.codecs.raw import AsIs, Frame, TensorHeader, count_raw_bytes, read_raw


class IdentityCodec:
    """Exact for all dtypes, without copies."""

    def encode(self, tensor: np.ndarray) -> EncodedTensor:
        """The memory of the tensor."""
        return encode_as_is(tensor)

    def decode(self, header: TensorHeader, frame: Frame, spec: TensorSpec) -> np.ndarray:
        """A read-only view of the frame."""
        get_parameters(header, AsIs)
        return read_raw(frame, spec)

    def bytes_estimate(self, spec: TensorSpec) -> int:
        """The exact size of the encoded frame."""
        return count_raw_bytes(spec)
