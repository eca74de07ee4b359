"""Entries of a result cache as bytes, for the cache of another node.

When a service moves, the new edge copies the old edge's cache in pages. A page is as many entries as one message carries.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import msgspec
import numpy as np

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.inference.cache.fingerprint import DIGEST_BYTES, Fingerprint
from drlctl.runtime.inference.cache.key import Question
from drlctl.runtime.inference.cache.results import StoredAnswer
from drlctl.runtime.messages import CHUNK_BYTES, TensorSpec
from drlctl.runtime.messages.common import Count, Positive
from drlctl.runtime.transport.codecs.raw import make_tensor_spec, read_raw

PAGE_ENTRIES = 64
"""Most entries of a page. Requests wait while a node writes or stores one."""


class _Row(msgspec.Struct, frozen=True, array_like=True):
    """A StoredAnswer on the wire. `digest` and `sketch` are the fingerprint of its input, and `left_s` is the rest of its lifetime."""

    number: Count
    question: Question
    digest: Annotated[bytes, msgspec.Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
    sketch: bytes | None
    tensors: list[tuple[TensorSpec, bytes]]
    left_s: Positive


_DECODER = msgspec.msgpack.Decoder(Annotated[list[_Row], msgspec.Meta(max_length=PAGE_ENTRIES)])


def write_page(answers: Iterable[StoredAnswer]) -> tuple[np.ndarray, int | None]:
    """A page of the first answers as a uint8 tensor, and the serial number of the last one on it; None for an empty page."""
    rows = list[_Row]()
    num_bytes = 0
    for answer in answers:
        tensors = [(make_tensor_spec(tensor), tensor.tobytes()) for tensor in answer.tensors]
        rows.append(_Row(answer.number, answer.question, answer.key.digest, answer.key.sketch, tensors, answer.left_s))
        num_bytes += sum(tensor.nbytes for tensor in answer.tensors)
        if len(rows) == PAGE_ENTRIES or num_bytes >= CHUNK_BYTES:
            break
    return np.frombuffer(msgspec.msgpack.encode(rows), np.uint8), rows[-1].number if rows else None


def read_page(data: bytes) -> tuple[StoredAnswer, ...]:
    """The answers on a page. Raises MalformedMessage."""
    try:
        rows = _DECODER.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as exc:
        raise MalformedMessage(f"cannot decode a page of the cache: {exc}") from exc
    return tuple(
        StoredAnswer(
            number=row.number,
            question=row.question,
            key=Fingerprint(digest=row.digest, sketch=row.sketch),
            tensors=tuple(read_raw(frame, spec) for spec, frame in row.tensors),
            left_s=row.left_s,
        )
        for row in rows
    )
