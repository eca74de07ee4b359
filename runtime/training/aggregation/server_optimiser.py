"""Server optimisers: apply the combined update of a round to the global weights.

The combined update d takes the place of a negative gradient. Moments are float64 and exist only in `ServerState`.

    plain       w += d
    momentum    m = b1 m + d;  w += m                                    Source: Hsu et al., 2019, section 4.3 (FedAvgM)
    adam        m = b1 m + (1 - b1) d;  v = b2 v + (1 - b2) d^2
                w += lr m / (sqrt(v) + tau), without bias correction     Source: Reddi et al., ICLR 2021, Algorithm 2 (FedAdam)
"""

from __future__ import annotations

from typing import Protocol

import msgspec
import numpy as np

from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.training.aggregation.update import Vector

MOMENTUM = 0.9
"""b1 of FedAvgM and FedAdam."""
SECOND_DECAY = 0.99
"""b2 of FedAdam."""
ADAM_LEARNING_RATE = 0.01
"""lr of FedAdam."""
ADAPTIVITY = 1e-3
"""tau of FedAdam. A larger value makes steps less adaptive. The paper finds that 1e-3 works well across tasks."""

# ----------------------------------------------------------------
# The state of a server optimiser, and its format in a checkpoint.


def _empty() -> np.ndarray:
    return np.zeros(0)


class ServerState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a server optimiser between rounds. Moments that it does not use are empty."""

    num_rounds: int = 0
    first_moment: np.ndarray = msgspec.field(default_factory=_empty)
    """Float64 [P] or [0]."""
    second_moment: np.ndarray = msgspec.field(default_factory=_empty)
    """Float64 [P] or [0]."""


class _Checkpoint(msgspec.Struct, frozen=True, kw_only=True, tag="ServerState"):
    num_rounds: int
    first_moment: bytes
    second_moment: bytes


def encode_state(state: ServerState) -> bytes:
    """MessagePack with the moments as little-endian float64."""
    return msgspec.msgpack.encode(
        _Checkpoint(
            num_rounds=state.num_rounds,
            first_moment=state.first_moment.astype("<f8").tobytes(),
            second_moment=state.second_moment.astype("<f8").tobytes(),
        )
    )


def _moment(raw: bytes, expected: np.ndarray) -> np.ndarray:
    if len(raw) != 8 * expected.size:
        raise MalformedMessage(f"server state has a moment of {len(raw)} bytes, expected {8 * expected.size} for this optimiser and model")
    values = np.frombuffer(raw, "<f8").astype(np.float64)
    if not np.isfinite(values).all():
        raise MalformedMessage("server state has a moment that is not finite; restart from an earlier checkpoint")
    return values


def decode_state(blob: bytes, like: ServerState) -> ServerState:
    """Read the output of `encode_state`. `like` is the optimiser's `start(P)`. Raises MalformedMessage if the state does not fit it."""
    try:
        checkpoint = msgspec.msgpack.decode(blob, type=_Checkpoint)
    except msgspec.MsgspecError as exc:
        raise MalformedMessage(f"not a server state: {exc}") from exc
    if checkpoint.num_rounds < 0:
        raise MalformedMessage(f"server state counts {checkpoint.num_rounds} rounds; expected >= 0")
    return ServerState(
        num_rounds=checkpoint.num_rounds,
        first_moment=_moment(checkpoint.first_moment, like.first_moment),
        second_moment=_moment(checkpoint.second_moment, like.second_moment),
    )


class ServerOptimiser(Protocol):
    """Applies combined updates. The caller keeps its state."""

    def start(self, num_parameters: int) -> ServerState:
        """The state before the first round of a model of P parameters."""
        ...

    def apply(self, weights: Vector, combined: Vector, state: ServerState) -> tuple[Vector, ServerState]:
        """New weights, float32 [P], and the state for the next round. The inputs are unchanged."""
        ...


class Plain(msgspec.Struct, frozen=True, kw_only=True):
    """Adds the combined update. The state has only the number of rounds."""

    def start(self, num_parameters: int) -> ServerState:
        """No moments."""
        return ServerState()

    def apply(self, weights: Vector, combined: Vector, state: ServerState) -> tuple[Vector, ServerState]:
        """w + d."""
        moved = weights.astype(np.float64) + combined.astype(np.float64)
        return moved.astype(np.float32), ServerState(num_rounds=state.num_rounds + 1)


class Momentum(msgspec.Struct, frozen=True, kw_only=True):
    """Heavy-ball momentum on the server (FedAvgM)."""

    def start(self, num_parameters: int) -> ServerState:
        """A first moment of zeros."""
        return ServerState(first_moment=np.zeros(num_parameters))

    def apply(self, weights: Vector, combined: Vector, state: ServerState) -> tuple[Vector, ServerState]:
        """m = b1 m + d;  w + m."""
        first = MOMENTUM * state.first_moment + combined.astype(np.float64)
        moved = weights.astype(np.float64) + first
        return moved.astype(np.float32), ServerState(num_rounds=state.num_rounds + 1, first_moment=first)


class Adam(msgspec.Struct, frozen=True, kw_only=True):
    """Adaptive server steps (FedAdam)."""

    def start(self, num_parameters: int) -> ServerState:
        """First moment 0, second moment tau^2 (Algorithm 2 requires v >= tau^2)."""
        return ServerState(first_moment=np.zeros(num_parameters), second_moment=np.full(num_parameters, ADAPTIVITY**2))

    def apply(self, weights: Vector, combined: Vector, state: ServerState) -> tuple[Vector, ServerState]:
        """One step of Algorithm 2."""
        step = combined.astype(np.float64)
        first = MOMENTUM * state.first_moment + (1.0 - MOMENTUM) * step
        second = SECOND_DECAY * state.second_moment + (1.0 - SECOND_DECAY) * np.square(step)
        moved = weights.astype(np.float64) + ADAM_LEARNING_RATE * first / (np.sqrt(second) + ADAPTIVITY)
        return moved.astype(np.float32), ServerState(num_rounds=state.num_rounds + 1, first_moment=first, second_moment=second)
