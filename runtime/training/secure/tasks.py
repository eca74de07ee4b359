"""Tasks of secure aggregation: all steps that need secret keys.

A task is work for a node's training thread. Each client hides its update under random masks, and
gives the others shares of its secrets. From the shares that `threshold` clients reveal, the server
can remove the masks from the sum of the updates, but from no single one. A client's thread gets
`AnswerMasking`, and the server's gets `Unmask`.
"""

from __future__ import annotations

from drlctl.runtime.core.events import TrainingResult
from drlctl.runtime.messages import (
    KeyBook,
    KeyPair,
    KeyShares,
    Masking,
    MaskKeys,
    Revealed,
    Survivors,
)
from drlctl.runtime.training.common.tasks import Computation
from drlctl.runtime.training.federated.tasks import Aggregate, Aggregated


class AnswerMasking(Computation["MaskingAnswered"], frozen=True, kw_only=True):
    """Answer a masking message from the server.

    A Masking creates new keys and discards the secrets of the last round.
    """

    message: Masking | KeyBook | Survivors


class MaskingAnswered(TrainingResult, frozen=True, kw_only=True):
    """The message to send to the server."""

    message: MaskKeys | KeyShares | Revealed


class Unmask(Computation[Aggregated], frozen=True, kw_only=True):
    """Unmask the sum of a round's updates, and compute new weights from it.

    The result is `Aggregated`.
    """

    masked: Aggregate
    threshold: int
    numbers: dict[str, int]
    """Numbers of the sampled clients."""
    weights: dict[str, float]
    """Client -> weight of its update in the sum."""
    keys: dict[int, KeyPair]
    """Client's number -> its public keys."""
    sharers: tuple[int, ...]
    """Numbers of the clients that have sent shares of their secrets."""
    revealed: dict[int, Revealed]
    """Client's number -> the shares that it has revealed."""
