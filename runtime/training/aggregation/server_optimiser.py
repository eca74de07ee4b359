"""Server optimisers: apply the combined update of a round to the global weights.

The combined update d takes the place of a negative gradient. Moments are float64 and exist only in
`ServerState`.

    plain       w += d
    momentum    m = b1 m + d;  w += m
                Source: Hsu et al., 2019, section 4.3 (FedAvgM)
    adam        m = b1 m + (1 - b1) d;  v = b2 v + (1 - b2) d^2
                w += lr m / (sqrt(v) + tau), without bias correction
                Source: Reddi et al., ICLR 2021, Algorithm 2 (FedAdam)
"""

from __future__ import annotations

from abc import ABC, abstractmethod

import msgspec
import numpy as np
from msgspec.structs import astuple

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.training.aggregation.blocks import split_columns
from drlctl.runtime.training.aggregation.update import Vector

MOMENTUM = 0.9
"""b1 of FedAvgM and FedAdam."""
SECOND_DECAY = 0.99
"""b2 of FedAdam."""
ADAM_LEARNING_RATE = 0.01
"""lr of FedAdam."""
ADAPTIVITY = 1e-3
"""tau of FedAdam.

A larger value makes steps less adaptive. The paper finds that 1e-3 works well across tasks.
"""

_UNUSED = np.zeros(0)


class ServerState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a server optimiser between rounds. Moments that it does not use are empty."""

    first_moment: np.ndarray = _UNUSED
    """Float64 [P] or [0]."""
    second_moment: np.ndarray = _UNUSED
    """Float64 [P] or [0]."""


class _Checkpoint(msgspec.Struct, frozen=True, kw_only=True, tag="ServerState"):
    first_moment: bytes
    second_moment: bytes


def encode_state(state: ServerState) -> bytes:
    """MessagePack with the moments as little-endian float64."""
    first = state.first_moment.astype("<f8").tobytes()
    second = state.second_moment.astype("<f8").tobytes()
    return msgspec.msgpack.encode(_Checkpoint(first_moment=first, second_moment=second))


def _read_moment(raw: bytes, expected: np.ndarray) -> np.ndarray:
    if len(raw) != 8 * expected.size:
        raise MalformedMessage(
            f"server state has a moment of {len(raw)} bytes, expected {8 * expected.size} for this"
            " optimiser and model"
        )

    values = np.frombuffer(raw, "<f8").astype(np.float64)
    if not np.isfinite(values).all():
        raise MalformedMessage(
            "server state has a moment that is not finite; restart from an earlier checkpoint"
        )
    return values


def decode_state(blob: bytes, like: ServerState) -> ServerState:
    """Read the output of `encode_state`.

    `like` is the optimiser's `start(P)`. Raises MalformedMessage if the state does not fit it.
    """
    try:
        checkpoint = msgspec.msgpack.decode(blob, type=_Checkpoint)
    except msgspec.MsgspecError as exc:
        raise MalformedMessage(f"not a server state: {exc}") from exc
    return ServerState(
        first_moment=_read_moment(checkpoint.first_moment, like.first_moment),
        second_moment=_read_moment(checkpoint.second_moment, like.second_moment),
    )


class ServerOptimiser:
    """Adds the combined update as it is. Subclasses have moments, which the caller keeps."""

    def start(self, num_parameters: int) -> ServerState:
        """The state before the first round of a model of P parameters."""
        return ServerState()

    def apply(
        self, weights: Vector, combined: Vector, state: ServerState
    ) -> tuple[Vector, ServerState]:
        """New weights, float32 [P], and the state for the next round. The inputs are unchanged."""
        return np.add(weights, combined, dtype=np.float32), state


class _WithMoments(ServerOptimiser, ABC):
    """Takes its steps in float64, one block of coordinates at a time."""

    def apply(
        self, weights: Vector, combined: Vector, state: ServerState
    ) -> tuple[Vector, ServerState]:
        new_weights = np.empty_like(weights)
        moments = astuple(state)
        new_moments = tuple(map(np.empty_like, moments))
        for columns in split_columns(weights.size):
            first, second = (moment[columns] for moment in moments)
            step, after = self._step(
                combined[columns].astype(np.float64),
                ServerState(first_moment=first, second_moment=second),
            )
            new_weights[columns] = weights[columns] + step
            for whole, part in zip(new_moments, astuple(after), strict=True):
                whole[columns] = part
        return new_weights, ServerState(first_moment=new_moments[0], second_moment=new_moments[1])

    @abstractmethod
    def _step(self, combined: np.ndarray, state: ServerState) -> tuple[np.ndarray, ServerState]:
        """The change of the weights, and the next moments."""


class Momentum(_WithMoments):
    """Heavy-ball momentum on the server (FedAvgM)."""

    def start(self, num_parameters: int) -> ServerState:
        """A first moment of zeros."""
        return ServerState(first_moment=np.zeros(num_parameters))

    def _step(self, combined: np.ndarray, state: ServerState) -> tuple[np.ndarray, ServerState]:
        first = MOMENTUM * state.first_moment + combined
        return first, ServerState(first_moment=first)


class Adam(_WithMoments):
    """Adaptive server steps (FedAdam)."""

    def start(self, num_parameters: int) -> ServerState:
        """First moment 0, second moment tau^2 (Algorithm 2 requires v >= tau^2)."""
        return ServerState(
            first_moment=np.zeros(num_parameters),
            second_moment=np.full(num_parameters, ADAPTIVITY**2),
        )

    def _step(self, combined: np.ndarray, state: ServerState) -> tuple[np.ndarray, ServerState]:
        first = MOMENTUM * state.first_moment + (1.0 - MOMENTUM) * combined
        second = SECOND_DECAY * state.second_moment + (1.0 - SECOND_DECAY) * np.square(combined)
        return ADAM_LEARNING_RATE * first / (np.sqrt(second) + ADAPTIVITY), ServerState(
            first_moment=first, second_moment=second
        )
