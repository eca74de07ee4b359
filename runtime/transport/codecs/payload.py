"""Payloads: the tensors of one message as specifications, headers and frames.

Encoding and decoding take compute time, so worker threads may do them. Both report their duration.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from operator import attrgetter

import msgspec
import numpy as np

from drlctl.runtime.errors import InvalidTensor, MalformedMessage
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.transport.codecs import find_codec
from drlctl.runtime.transport.codecs.raw import (
    Frame,
    TensorHeader,
    format_specs,
    make_tensor_spec,
    read_raw,
    write_raw,
)

IDENTITY = "identity"
MAX_TENSOR_BYTES = 64 * 1024 * 1024
"""Limit for all tensors of one message, encoded and decoded.

The largest ImageNet networks have activations below 13 MB.
"""

MAX_TENSORS = 128
"""Limit for the number of tensors in one message.

A language model has two inputs and two outputs for each of its layers.
"""


class Payload(msgspec.Struct, frozen=True, kw_only=True):
    """Encoded tensors, each with a spec, a frame and, unless the codec is identity, a header."""

    specs: tuple[TensorSpec, ...] = ()
    codec: str = IDENTITY
    headers: tuple[TensorHeader, ...] = ()
    frames: tuple[Frame, ...] = ()
    encode_s: float = 0.0
    """Duration of the encoding; 0 for a received payload."""


NO_PAYLOAD = Payload()


class Unpacked(msgspec.Struct, frozen=True, kw_only=True):
    """The decoded tensors of a payload, and the duration of the decoding."""

    tensors: list[np.ndarray]
    decode_s: float


def check_fits(tensors: Sequence[np.ndarray]) -> None:
    """Raise InvalidTensor if the tensors are too many or too large for one message."""
    if len(tensors) > MAX_TENSORS:
        raise InvalidTensor(
            f"one message carries at most {MAX_TENSORS} tensors, got {len(tensors)}: concatenate"
            " them, or cut elsewhere"
        )

    num_bytes = sum(map(attrgetter("nbytes"), tensors))
    if num_bytes > MAX_TENSOR_BYTES:
        raise InvalidTensor(
            f"{format_specs(tensors)} is {num_bytes} bytes; one message carries at most"
            f" {MAX_TENSOR_BYTES}: send smaller tensors"
        )


def pack(tensors: Sequence[np.ndarray], codec: str = IDENTITY) -> Payload:
    """Encode tensors. Shapes and dtypes are preserved, also 0-d.

    Raises InvalidDecision for an unknown codec, InvalidTensor for tensors that it cannot encode or
    that are too large for one message.
    """
    started_s = time.perf_counter()
    check_fits(tensors)
    specs = tuple(map(make_tensor_spec, tensors))
    if codec == IDENTITY:
        frames = tuple(map(write_raw, map(np.ascontiguousarray, tensors)))
        return Payload(specs=specs, frames=frames, encode_s=time.perf_counter() - started_s)

    encode = find_codec(codec).encode
    encoded = [encode(tensor) for tensor in tensors]
    return Payload(
        specs=specs,
        codec=codec,
        headers=tuple(one.header for one in encoded),
        frames=tuple(one.frame for one in encoded),
        encode_s=time.perf_counter() - started_s,
    )


def unpack(payload: Payload) -> Unpacked:
    """Decode a payload.

    Raises MalformedMessage if its frames do not match its specifications and headers.
    """
    started_s = time.perf_counter()
    if payload.codec == IDENTITY:
        tensors = list(map(read_raw, payload.frames, payload.specs, strict=True))
    else:
        decode = find_codec(payload.codec).decode
        tensors = [
            decode(header, frame, spec)
            for header, frame, spec in zip(
                payload.headers, payload.frames, payload.specs, strict=True
            )
        ]
    return Unpacked(tensors=tensors, decode_s=time.perf_counter() - started_s)


def try_unpack(payload: Payload) -> list[np.ndarray]:
    """The tensors of a payload. A malformed one counts as one without tensors."""
    try:
        return unpack(payload).tensors
    except MalformedMessage:
        return []
