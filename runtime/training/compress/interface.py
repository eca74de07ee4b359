"""Interfaces of compressors, the sender's state, and error feedback.

    Operator           vector -> frames, stateless: quantisation, sparsification, or one inside the
                       other
    UpdateCompressor   an operator with state between rounds: none, its error, or the momentum as
                       well

The job gives the compressor's name, so headers contain only parameters that depend on the values.
The state is returned, not changed in place, so that a sender whose message failed can continue from
the old one.
"""

from __future__ import annotations

from typing import Protocol

import msgspec
import numpy as np
from msgspec.structs import replace
from safetensors import SafetensorError
from safetensors.numpy import load, save

from drlctl.runtime.errors import InvalidCheckpoint, InvalidTensor, MalformedMessage
from drlctl.runtime.transport.codecs.raw import Frame, TensorHeader

# ----------------------------------------------------------------
# The sender's state between rounds, and its file format.

_EMPTY = np.zeros(0, dtype=np.float32)


class CompressorState(msgspec.Struct, frozen=True, kw_only=True):
    """State of one sender.

    Arrays are float32 [num_elements], or empty if a compressor does not use them.
    """

    num_elements: int
    round_number: int = 0
    """Rounds sent so far."""
    residual: np.ndarray = _EMPTY
    """Values that were passed in and not yet sent."""
    momentum: np.ndarray = _EMPTY
    """Velocity of the momentum correction."""


def save_state(state: CompressorState) -> bytes:
    """The state in the safetensors format."""
    counts = np.array([state.num_elements, state.round_number], dtype=np.int64)
    return save({"counts": counts, "residual": state.residual, "momentum": state.momentum})


def load_state(data: bytes) -> CompressorState:
    """Read the output of `save_state`. Raises InvalidCheckpoint for anything else."""
    try:
        arrays = load(data)
        num_elements, round_number = (int(count) for count in arrays["counts"])
        residual = arrays["residual"]
        momentum = arrays["momentum"]
    except (SafetensorError, KeyError, ValueError, TypeError) as exc:
        raise InvalidCheckpoint(f"not a compressor state ({len(data)} bytes): {exc}") from exc

    for array in (residual, momentum):
        if (
            array.dtype != np.float32
            or array.shape not in ((num_elements,), (0,))
            or not np.isfinite(array).all()
        ):
            raise InvalidCheckpoint(
                f"compressor state: expected finite float32 [{num_elements}] or [0], got"
                f" {array.dtype}{list(array.shape)}"
            )

    if num_elements < 0 or round_number < 0:
        raise InvalidCheckpoint(
            f"compressor state: expected counts >= 0, got {num_elements} elements and"
            f" {round_number} rounds"
        )

    return CompressorState(
        num_elements=num_elements, round_number=round_number, residual=residual, momentum=momentum
    )


class CompressedUpdate(msgspec.Struct, frozen=True, kw_only=True):
    """One compressed update."""

    header: TensorHeader
    frames: tuple[Frame, ...]


class Operator(Protocol):
    """Encodes and decodes float32 vectors [n]. Stateless and thread-safe."""

    num_frames: int
    """Frames of every encoded vector."""

    def encode(self, vector: np.ndarray, rng: np.random.Generator) -> CompressedUpdate:
        """Encode finite values. `rng` is the source of randomness."""
        ...

    def decode(self, compressed: CompressedUpdate, num_elements: int) -> np.ndarray:
        """Decode float32 [num_elements].

        Raises MalformedMessage. Allocates at most a small multiple of the vector's bytes.
        """
        ...


def check_update(vector: np.ndarray, state: CompressorState) -> None:
    """Raise InvalidTensor unless the vector is finite float32 [n], with n as in the state."""
    if vector.dtype != np.float32 or vector.ndim != 1:
        raise InvalidTensor(
            f"an update must be float32 [n], got {vector.dtype}{list(vector.shape)}"
        )
    if vector.size != state.num_elements:
        raise InvalidTensor(
            f"the state is for updates of {state.num_elements} elements, got {vector.size}; start a"
            " new one"
        )
    check_finite(vector)


def check_finite(vector: np.ndarray) -> None:
    """Raise InvalidTensor for infinities and NaN, which an average would spread to every node."""
    if not np.isfinite(vector).all():
        raise InvalidTensor(
            "an update has infinities or NaN; lower the learning rate, clip the gradients, or look"
            " for huge values in the data"
        )


def check_received(compressed: CompressedUpdate, num_frames: int) -> None:
    """Raise MalformedMessage for another number of frames."""
    if len(compressed.frames) != num_frames:
        raise MalformedMessage(f"expected {num_frames} frames, got {len(compressed.frames)}")


def read_floats(frame: Frame, count: int) -> np.ndarray:
    """A read-only view, float32 [count], all finite. Raises MalformedMessage."""
    if len(frame) != 4 * count:
        raise MalformedMessage(
            f"expected {4 * count} bytes for {count} float32 values, got {len(frame)}"
        )
    values = np.frombuffer(frame, np.float32)
    if not np.isfinite(values).all():
        raise MalformedMessage("a received update has infinities or NaN")
    return values


# ----------------------------------------------------------------
# Compressors from operators: without state, and with error feedback.
#
#     error feedback    p_t = g_t + e_t,   send C(p_t),   e_{t+1} = p_t - C(p_t)
#
# The sum of all sent vectors plus the remaining error equals the sum of all inputs, so compression
# delays values and loses none. An update sent in a round that fails is lost. An update that was
# never sent does not enter the error. If the learning rate changes, pass in steps that include it;
# otherwise old errors are applied with the new rate.
# Source: Karimireddy et al., ICML 2019 (arXiv:1901.09847), algorithm 2.


class UpdateCompressor:
    """An operator as senders and receivers use it. The caller keeps the `CompressorState`.

    This class remembers nothing between rounds, which suits exact and unbiased operators.
    """

    def __init__(self, operator: Operator) -> None:
        self._operator = operator

    def start(self, num_elements: int) -> CompressorState:
        """The state before the first round."""
        return CompressorState(num_elements=num_elements)

    def compress(
        self, vector: np.ndarray, state: CompressorState, rng: np.random.Generator
    ) -> tuple[CompressedUpdate, CompressorState]:
        """Compress float32 [n]. Use the returned state once the message is sent.

        Raises InvalidTensor for a dtype or shape other than the state's, infinities and NaN.
        """
        check_update(vector, state)
        compressed = self._operator.encode(vector, rng)
        return compressed, replace(state, round_number=state.round_number + 1)

    def decompress(self, compressed: CompressedUpdate, num_elements: int) -> np.ndarray:
        """Decode float32 [num_elements].

        Raises MalformedMessage. Allocates no more than `Operator.decode`.
        """
        return self._operator.decode(compressed, num_elements)

    def for_rounds(self, num_rounds: int) -> UpdateCompressor:
        """Adapt the compressor's schedule, if it has one, to a job of `num_rounds` >= 1 rounds."""
        return self


class ErrorFeedback(UpdateCompressor):
    """Adds the accumulated compression error to each update. For contractions, biased or not."""

    def start(self, num_elements: int) -> CompressorState:
        """Zero error."""
        return CompressorState(
            num_elements=num_elements, residual=np.zeros(num_elements, dtype=np.float32)
        )

    def compress(
        self, vector: np.ndarray, state: CompressorState, rng: np.random.Generator
    ) -> tuple[CompressedUpdate, CompressorState]:
        """Compress float32 [n] plus the residual. Use the returned state once the message is sent.

        The new residual is the difference from the vector that the receiver will decode.
        Raises InvalidTensor for a dtype or shape other than the state's, infinities and NaN.
        """
        check_update(vector, state)
        corrected = vector + state.residual
        check_finite(corrected)
        compressed = self._operator.encode(corrected, rng)
        residual = corrected - self._operator.decode(compressed, vector.size)
        return compressed, replace(state, round_number=state.round_number + 1, residual=residual)
