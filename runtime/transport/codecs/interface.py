"""The interface of codecs, which encode a tensor as a header and one frame."""

from __future__ import annotations

from typing import Protocol

import msgspec
import numpy as np

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.transport.codecs.raw import AsIs, Frame, Parameters, TensorHeader, write_raw

AS_IS = TensorHeader(parameters=AsIs())


class EncodedTensor(msgspec.Struct, frozen=True, kw_only=True):
    """An encoded tensor."""

    header: TensorHeader
    frame: Frame


class Codec(Protocol):
    """Encodes and decodes tensors. Stateless, so that threads can share an instance.

    A lossy codec leaves tensors of some dtypes unchanged; its description lists them.
    """

    def encode(self, tensor: np.ndarray) -> EncodedTensor:
        """Encode an array with a dtype in `DType`.

        Raises InvalidTensor for values that the codec cannot encode.
        """
        ...

    def decode(self, header: TensorHeader, frame: Frame, spec: TensorSpec) -> np.ndarray:
        """Decode an array with exactly this specification.

        Raises MalformedMessage for an invalid header or frame.

        Allocates at most a small multiple of the specified size. The caller checks the
        specification itself.
        """
        ...

    def bytes_estimate(self, spec: TensorSpec) -> int:
        """Upper bound of the frame's size, without encoding.

        An image codec gives only a typical size.
        """
        ...


def encode_as_is(tensor: np.ndarray) -> EncodedTensor:
    """The raw bytes of the tensor, without a copy if they are in C order."""
    return EncodedTensor(header=AS_IS, frame=write_raw(np.asarray(tensor, order="C")))


def get_parameters[P: Parameters](header: TensorHeader, kind: type[P]) -> P:
    """The parameters of an uncompressed frame.

    Raises MalformedMessage if they are those of another codec.
    """
    if not isinstance(header.parameters, kind) or header.compressed:
        raise MalformedMessage(
            f"expected an uncompressed frame with {kind.__name__} parameters, got {header}"
        )
    return header.parameters
