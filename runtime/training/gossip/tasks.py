"""Tasks of gossip learning and of `local` jobs, and their results.

A task is work for a node's training thread. In gossip learning, peers train and average their
models without a server. In a `local` job, each peer trains alone. A model's parameters are its
`vector`. Its `weight` is one number: how much the model counts in an average. The consensus
distance says how far the peers' models are from their mean.
"""

from __future__ import annotations

from drlctl.runtime.core.events import TrainingResult
from drlctl.runtime.training.common.tasks import Computation, Evaluated
from drlctl.runtime.training.gossip.sum_weight import GossipState


class GossipSteps(Computation["GossipDone"], frozen=True, kw_only=True):
    """Average the received messages into the weights, then take `tau` steps."""

    round: int
    tau: int
    state: GossipState
    incoming: tuple[GossipState, ...]


class GossipDone(TrainingResult, frozen=True, kw_only=True):
    """A peer's weights after its steps."""

    state: GossipState
    loss: float
    compute_s: float = 0.0


class Assess(Computation[Evaluated], frozen=True, kw_only=True):
    """Measure the consensus distance of these peers, and evaluate their mean.

    In a `local` job, each of them is evaluated instead.
    """

    states: tuple[GossipState, ...]
