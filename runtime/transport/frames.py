"""The wire format: messages and tensors as frames, without pickle.

    frame 0   b"drl", the protocol number, and MessagePack of [message, tensor specs],
              with [codec, tensor headers] appended unless it is identity
    frame 1+  one tensor each: its raw bytes in C order, or the codec's output
              (runtime/transport/codecs)

Decoding returns a valid message or raises MalformedMessage, whatever a peer sends. Sizes are
checked before memory is allocated, and tensors of the identity codec are read-only views of the
received frames.

`to_frames` and `from_frames` convert messages with arrays. If a worker thread encodes and decodes
the tensors, it uses `pack` and `unpack` (runtime/transport/codecs/payload.py), and the poll loop
uses `seal` and `unseal`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import msgspec
import numpy as np

from drlctl.runtime.errors import InvalidDecision, MalformedMessage
from drlctl.runtime.messages import Message, TensorSpec
from drlctl.runtime.transport.codecs import find_codec
from drlctl.runtime.transport.codecs.payload import (
    IDENTITY,
    MAX_TENSOR_BYTES,
    MAX_TENSORS,
    Payload,
    pack,
    unpack,
)
from drlctl.runtime.transport.codecs.raw import Frame, TensorHeader, count_raw_bytes, get_dtype
from drlctl.runtime.transport.compatibility import MAGIC, check_version, make_unknown_name_error

MAX_FRAMES = 1 + MAX_TENSORS
"""Maximum frames in a message: one header, and one frame per tensor."""
MAX_HEADER_BYTES = 64 * 1024
MAX_LIST_BYTES = 16 << 20
"""Maximum header size for a controller's lists of members and problems.

A member takes about 130 bytes.
"""
HEADER_BYTES = 160
"""Estimated header size of a Work message (measured: 120 to 180)."""

BytesOf = Callable[[Message, Payload], int]
"""Returns the size of a message on the wire, like `count_sealed_bytes`."""


class _Envelope(msgspec.Struct, frozen=True, array_like=True):
    message: Message
    tensors: tuple[TensorSpec, ...] = ()


class _EncodedEnvelope(_Envelope, frozen=True, array_like=True):
    codec: str = IDENTITY
    headers: tuple[TensorHeader, ...] = ()


_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(_EncodedEnvelope)


def to_frames(message: Message, tensors: Sequence[np.ndarray] = ()) -> list[Frame]:
    """Encode a message and its tensors without a codec. Shapes and dtypes are preserved, also 0-d.

    Raises InvalidTensor for tensors that are too large for one message, or have an unsupported
    dtype.
    """
    return seal(message, pack(tensors))


def from_frames(
    frames: Sequence[Frame], max_header_bytes: int = MAX_HEADER_BYTES
) -> tuple[Message, list[np.ndarray]]:
    """A message and its decoded tensors. Raises MalformedMessage."""
    message, payload = unseal(frames, max_header_bytes)
    return message, unpack(payload).tensors


def seal(message: Message, payload: Payload) -> list[Frame]:
    """The frames of a message with a packed payload."""
    if payload.codec == IDENTITY:
        envelope = _Envelope(message, payload.specs)
    else:
        envelope = _EncodedEnvelope(message, payload.specs, payload.codec, payload.headers)
    return [MAGIC + _ENCODER.encode(envelope), *payload.frames]


def check_sizes(frames: Sequence[Frame], max_header_bytes: int = MAX_HEADER_BYTES) -> None:
    """Raise MalformedMessage if a message has too few or too many frames, or too many bytes."""
    if not 1 <= len(frames) <= MAX_FRAMES:
        raise MalformedMessage(f"a message must have 1..{MAX_FRAMES} frames, got {len(frames)}")
    if len(frames[0]) > max_header_bytes:
        raise MalformedMessage(
            f"a header must have at most {max_header_bytes} bytes, got {len(frames[0])}"
        )

    total = sum(map(len, frames[1:]))
    if total > MAX_TENSOR_BYTES:
        raise MalformedMessage(
            f"a message must have at most {MAX_TENSOR_BYTES} bytes of tensors, got {total}"
        )


def count_frame_bytes(frames: Sequence[Frame]) -> int:
    """Total size of the frames."""
    return sum(map(len, frames))


def count_sealed_bytes(message: Message, payload: Payload) -> int:
    """Size of a message on the wire."""
    return count_frame_bytes(seal(message, payload))


def unseal(
    frames: Sequence[Frame], max_header_bytes: int = MAX_HEADER_BYTES
) -> tuple[Message, Payload]:
    """Invert `seal`.

    The tensors stay encoded. Raises MalformedMessage, which may be OtherVersion; so may `unpack`
    later.
    """
    check_sizes(frames, max_header_bytes)
    header = bytes(frames[0])
    if header[: len(MAGIC)] != MAGIC:
        check_version(header)
        raise MalformedMessage(
            f"expected a header that starts with {MAGIC!r}, got {header[:4]!r}: the peer is not"
            " drlctl"
        )

    try:
        envelope = _DECODER.decode(memoryview(header)[len(MAGIC) :])
    # Bad UTF-8 is a plain ValueError.
    except (msgspec.MsgspecError, ValueError, TypeError, RecursionError) as exc:
        check_version(header, exc)
        raise MalformedMessage(f"cannot decode the header of {len(header)} bytes: {exc}") from exc

    if len(envelope.tensors) != len(frames) - 1:
        raise MalformedMessage(
            f"the header has specifications of {len(envelope.tensors)} tensors, but"
            f" {len(frames) - 1} frames follow"
        )
    if envelope.codec != IDENTITY or envelope.headers:
        _check_encoding(envelope)
    if envelope.codec == IDENTITY and envelope.tensors:
        _check_lengths(envelope, frames)

    return envelope.message, Payload(
        specs=envelope.tensors,
        codec=envelope.codec,
        headers=envelope.headers,
        frames=tuple(frames[1:]),
    )


def _check_lengths(envelope: _EncodedEnvelope, frames: Sequence[Frame]) -> None:
    """Raise MalformedMessage unless frames have the sizes of their specifications.

    Frames may be forwarded without being decoded.
    """
    for spec, frame in zip(envelope.tensors, frames[1:], strict=True):
        if len(frame) != count_raw_bytes(spec):
            raise MalformedMessage(
                f"tensor {spec.dtype}{list(spec.shape)} needs {count_raw_bytes(spec)} bytes, got"
                f" {len(frame)}"
            )


def _check_encoding(envelope: _EncodedEnvelope) -> None:
    """Raise MalformedMessage unless the tensors' encoding is valid.

    It refuses an unknown codec, a wrong number of headers, and tensors that are too large after
    decoding.
    """
    try:
        find_codec(envelope.codec)
    except InvalidDecision as exc:
        raise make_unknown_name_error(exc) from exc

    num_headers = len(envelope.headers)
    num_due = 0 if envelope.codec == IDENTITY else len(envelope.tensors)
    if num_headers != num_due:
        raise MalformedMessage(
            f"expected {num_due} headers for {len(envelope.tensors)} tensors in {envelope.codec},"
            f" got {num_headers}"
        )

    # An extent of 0 counts as 1, so that an empty tensor cannot have huge other extents.
    total = sum(
        get_dtype(spec).itemsize * math.prod(max(extent, 1) for extent in spec.shape)
        for spec in envelope.tensors
    )
    if total > MAX_TENSOR_BYTES:
        raise MalformedMessage(
            f"a message must have at most {MAX_TENSOR_BYTES} bytes of decoded tensors, got {total}"
        )
