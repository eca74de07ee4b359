"""Measurements of a codec on given tensors: bytes and times."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from drlctl.runtime.transport.codecs.payload import pack, unpack


class CodecCost(msgspec.Struct, frozen=True, kw_only=True):
    """Cost of a codec on N samples. A sample is the tensors of one cut for one input. Arrays are [N]."""

    raw_bytes: np.ndarray
    """int64: size with the identity codec."""
    num_bytes: np.ndarray
    """int64: size of the frames, without the message header."""
    encode_s: np.ndarray
    """float64: shortest time of the repetitions."""
    decode_s: np.ndarray


def measure_codec(codec: str, samples: Sequence[Sequence[np.ndarray]], repeats: int = 3) -> CodecCost:
    """Encode and decode each sample `repeats` times.

    Raises InvalidDecision for an unknown codec, InvalidTensor for values that it cannot encode.
    """
    raw_bytes = np.array([sum(tensor.nbytes for tensor in sample) for sample in samples], dtype=np.int64)
    num_bytes = np.empty(len(samples), dtype=np.int64)
    encode_s, decode_s = np.empty((2, repeats, len(samples)))
    for repeat in range(repeats):
        for index, sample in enumerate(samples):
            payload = pack(sample, codec)
            num_bytes[index] = sum(len(frame) for frame in payload.frames)
            encode_s[repeat, index] = payload.encode_s
            decode_s[repeat, index] = unpack(payload).decode_s
    return CodecCost(raw_bytes=raw_bytes, num_bytes=num_bytes, encode_s=encode_s.min(axis=0), decode_s=decode_s.min(axis=0))
