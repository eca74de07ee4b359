"""The work that federated learning gives to a node's training thread, and its results.

Clients get `LocalSteps`. A node that aggregates gets `Decode` for each contribution, which is a
client's encoded update, and then `Aggregate`. Weights are float32 [P], where P is the number of
values that the job exchanges.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np

from drlctl.runtime.core.events import TrainingResult
from drlctl.runtime.messages import AirCost, Contribution, MaskingCost, Outcomes, Round
from drlctl.runtime.training.aggregation.update import Update
from drlctl.runtime.training.common.tasks import Computation
from drlctl.runtime.training.tau.adaptive import LossSurface
from drlctl.runtime.transport.codecs.payload import Payload


class LocalSteps(Computation["LocalDone"], frozen=True, kw_only=True):
    """Take `tau` steps from these weights and encode the update."""

    order: Round
    weights: Payload
    """The weights as one tensor, followed by a second tensor if the frozen base model is sent too.
    """
    sent_round: int
    """Round of the last update that was sent, -1 for none.

    Compressor state of later updates is discarded.
    """


class LocalDone(TrainingResult, frozen=True, kw_only=True):
    """A client's encoded update."""

    contribution: Contribution
    payload: Payload = Payload()
    base_digest: str = ""
    """Digest of the frozen base model that the client used, if there is one."""
    compute_s: float = 0.0
    """Duration of the local steps, without compression and disk access."""


class StepsTaken(TrainingResult, frozen=True, kw_only=True):
    """Number of finished local steps in a round. Sent occasionally before LocalDone."""

    round: int
    num_steps: int


class Decode(Computation["Decoded"], frozen=True, kw_only=True):
    """Decode a contribution."""

    contribution: Contribution
    payload: Payload


class Decoded(TrainingResult, frozen=True, kw_only=True):
    """A decoded update."""

    update: Update


class Aggregate(Computation["Aggregated"], frozen=True, kw_only=True):
    """Compute new weights from a round's updates."""

    weights: np.ndarray
    updates: tuple[Update, ...]
    sampled: float = 1.0
    """Share of the clients that were sampled, for privacy accounting."""
    code_rows: tuple[int, ...] = ()
    """Each sender's index, which is its row of a gradient code."""


class Aggregated(TrainingResult, frozen=True, kw_only=True):
    """New weights, and what their round's record says about the aggregation."""

    weights: np.ndarray
    surface: LossSurface | None = None
    epsilon: float | None = None
    drift: float | None = None
    air: AirCost | None = None
    masking: MaskingCost | None = None
    outcomes: list[Outcomes] = msgspec.field(default_factory=list)
    """With secure aggregation: the Outcomes of each class over all clients.

    Zeros unless the scoring is "compare".
    """


class Encode(Computation["EncodedUpdate"], frozen=True, kw_only=True):
    """At an edge: encode the difference of `weights` from `start` as its own update.

    `sent_round` is as in LocalSteps.
    """

    weights: np.ndarray
    start: np.ndarray
    round: int
    sent_round: int


class EncodedUpdate(TrainingResult, frozen=True, kw_only=True):
    """An encoded update: the compressor's header as msgpack, and its frames."""

    parameters: bytes = b""
    payload: Payload


class RunStrategy(Computation["StrategyStep"], frozen=True, kw_only=True):
    """Begin or resume a round of a custom strategy.

    It begins with the weights and clients in `start`, and resumes with `updates`.
    """

    start: tuple[np.ndarray, Sequence[str]] | None = None
    updates: tuple[Update, ...] | None = None


class StrategyStep(TrainingResult, frozen=True, kw_only=True):
    """The weights from which these clients train next; without clients, the result of the round."""

    weights: np.ndarray
    clients: tuple[str, ...] = ()
