"""Sum-weight gossip, in which nodes average their weights pairwise.

They need no server, and do not wait for replies.

    send:     w = w / 2, and (x, w) goes to one peer
    receive:  x = (w x + w_in x_in) / (w + w_in),  w = w + w_in

The sums of w and of w x over all nodes and messages in transit are constant, so gossip conserves
the weighted mean while each exchange moves nodes towards it.
Source: Blot et al., "Gossip training for deep learning", 2016, section 3 (GoSGD); Kempe et al.,
FOCS 2003 (push-sum).
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.runtime.errors import InvalidInput, InvalidTensor
from drlctl.runtime.training.aggregation.update import Vector, find_defect

MIN_WEIGHT = 2.0**-64
"""The weight below which a node stops sending until it receives a message, to avoid underflow."""


class GossipState(msgspec.Struct, frozen=True, kw_only=True):
    """A weight and a vector: the state of a node, or a message."""

    weight: float
    vector: Vector
    """Float32 [P]."""

    def __post_init__(self) -> None:
        if not 0.0 < self.weight < float("inf"):
            raise InvalidInput(f"the gossip weight must be finite and > 0, got {self.weight}")


def start_gossip(vector: Vector, num_nodes: int) -> GossipState:
    """A node's initial state: an equal share of a total weight of 1."""
    return GossipState(weight=1.0 / num_nodes, vector=vector)


def can_send(state: GossipState) -> bool:
    """Whether the weight is large enough to be halved."""
    return state.weight >= MIN_WEIGHT


def send_half(state: GossipState) -> tuple[GossipState, GossipState]:
    """(the node's new state, the message to a peer).

    Pass an undelivered message to `receive`; otherwise its weight is lost.
    """
    half = replace(state, weight=state.weight / 2.0)
    return half, half


def receive(state: GossipState, message: GossipState) -> GossipState:
    """Average a message into the state.

    Raises InvalidTensor for a vector of another length or one that is not finite.
    """
    defect = find_defect(message.vector, state.vector.size)
    if defect is not None:
        raise InvalidTensor(
            f"gossip message is {defect}: got {message.vector.dtype} {message.vector.shape},"
            f" expected {state.vector.shape}"
        )

    total = state.weight + message.weight
    share = message.weight / total
    mixed = (1.0 - share) * state.vector.astype(np.float64) + share * message.vector.astype(
        np.float64
    )
    return GossipState(weight=total, vector=mixed.astype(np.float32))


def pick_ring_peer(node: int, num_nodes: int) -> int:
    """The next node on the ring."""
    return (node + 1) % num_nodes


def pick_random_peer(node: int, num_nodes: int, rng: np.random.Generator) -> int:
    """Pick one of the other nodes uniformly at random. There must be at least two nodes."""
    return int((node + 1 + rng.integers(num_nodes - 1)) % num_nodes)


def compute_consensus(states: Sequence[GossipState]) -> np.ndarray:
    """sum w x / sum w over nodes and messages in transit, float64 [P]. Gossip conserves it."""
    weights = np.array([state.weight for state in states])
    return np.asarray(
        weights / weights.sum() @ np.stack([state.vector for state in states]).astype(np.float64)
    )


def compute_consensus_distance(states: Sequence[GossipState]) -> float:
    """Weighted root mean square distance from the weighted mean.

    Sending and receiving never increase it.
    """
    weights = np.array([state.weight for state in states])
    vectors = np.stack([state.vector for state in states]).astype(np.float64)
    squared = np.square(vectors - compute_consensus(states)).sum(axis=1)
    return float(np.sqrt(weights @ squared / weights.sum()))
