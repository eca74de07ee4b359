"""The work that federated learning gives to a node's training thread, and its results.

Clients get `LocalSteps`. A node that aggregates gets `Decode` for each contribution, which is a client's encoded update, and then
`Aggregate`. Weights are float32 [P], where P is the number of values that the job exchanges.
"""

from __future__ import annotations

import msgspec
import numpy as np

from drlctl.runtime.messages import AirCost, Contribution, Outcomes, Scoring, Tally, UpdateHeader
from drlctl.runtime.protocol.events import TrainingResult, TrainingTask
from drlctl.runtime.training.aggregation.update import Update
from drlctl.runtime.training.tau.adaptive import ClientEstimate, LossSurface
from drlctl.runtime.transport.codecs.payload import Payload


class LocalSteps(TrainingTask, frozen=True, kw_only=True):
    """Take `tau` steps from these weights and encode the update."""

    job: str
    round: int
    tau: int
    weights: Payload
    """The weights as one tensor, followed by a second tensor if the frozen base model is sent too."""
    compare: bool
    """For adaptive tau: whether the client estimates its loss surface, by comparing its own weights with these."""
    sent_round: int
    """Round of the last update that was sent, -1 for none. Compressor state of later updates is discarded."""
    sealed: dict[int, bytes] = msgspec.field(default_factory=dict)
    """In a masked round, the shares that other clients sealed for this one. They are needed to mask the update."""
    num_rounds: int = 0
    """Number of global aggregations that led to the weights."""
    copy: int = 0
    """In a job with backup copies: 0 is the client's own part of the data, 1 the next one, and so on."""
    scoring: Scoring = "no"
    """Whether the client scores the weights on its held-back examples: before its steps (`first`), or in their place (`only`).
    With "compare", these are the job's initial weights. The client takes no steps, and compares them with those that it scored last."""


class LocalDone(TrainingResult, frozen=True, kw_only=True):
    """A client's encoded update."""

    round: int
    header: UpdateHeader | None = None
    parameters: bytes = b""
    """The compressor's header for `payload`, as msgpack."""
    payload: Payload = Payload()
    estimate: tuple[float, float] | None = None
    """For adaptive tau: the Lipschitz constants of the client's loss and of its gradient."""
    base_digest: str = ""
    """Digest of the frozen base model that the client used, if there is one."""
    compute_s: float = 0.0
    """Duration of the local steps, without compression and disk access."""
    tally: Tally | None = None
    """Score of the round's weights on the held-back examples. None if the task did not ask for it or there are no such examples."""
    outcomes: list[Outcomes] = msgspec.field(default_factory=list)
    """With the scoring "compare", for each class: how many examples neither, one or both of the initial and final weights get right."""


class CancelLocal(TrainingTask, frozen=True, kw_only=True):
    """Stop the local steps of a round after the current step. Not queued."""

    round: int


class StepsTaken(TrainingResult, frozen=True, kw_only=True):
    """Number of finished local steps in a round. Sent occasionally before LocalDone."""

    round: int
    num_steps: int


class Decode(TrainingTask, frozen=True, kw_only=True):
    """Decode a contribution."""

    contribution: Contribution
    payload: Payload

    @property
    def job(self) -> str:
        """Name of its job."""
        return self.contribution.job

    @property
    def client(self) -> str:
        """Name of the sender."""
        return self.contribution.header.client

    @property
    def round(self) -> int:
        """Number of its round."""
        return self.contribution.header.round


class Decoded(TrainingResult, frozen=True, kw_only=True):
    """A decoded update, or an error."""

    client: str
    round: int
    update: Update | None = None
    estimate: ClientEstimate | None = None
    gradient: np.ndarray | None = None


class Aggregate(TrainingTask, frozen=True, kw_only=True):
    """Compute new weights from a round's updates."""

    job: str
    weights: np.ndarray
    updates: tuple[Update, ...]
    estimates: tuple[ClientEstimate, ...] = ()
    gradients: tuple[np.ndarray, ...] = ()
    sampled: float = 1.0
    """Share of the clients that were sampled, for privacy accounting."""
    upwards: UpdateHeader | None = None
    """At an edge aggregator, the header of its own update. The update is the difference from `base`, encoded for the node above."""
    base: np.ndarray | None = None
    """The weights from which the edge aggregator's update is counted; not the frozen base model."""
    sent_round: int = -1
    """Round of the last update that was sent, -1 for none. Compressor state of later updates is discarded."""
    places: tuple[int, ...] = ()
    """Numbers of the clients that sent the updates, for gradient codes."""


class Aggregated(TrainingResult, frozen=True, kw_only=True):
    """New weights; with `upwards`, also the encoded update."""

    weights: np.ndarray | None = None
    surface: LossSurface | None = None
    epsilon: float | None = None
    drift: float | None = None
    air: AirCost | None = None
    outcomes: np.ndarray | None = None
    """With secure aggregation: the Outcomes of each class over all clients, int64 [C, 4]. Zeros unless the scoring is "compare"."""
    header: UpdateHeader | None = None
    parameters: bytes = b""
    payload: Payload = Payload()


class Evaluate(TrainingTask, frozen=True, kw_only=True):
    """Evaluate these weights on the test split."""

    job: str
    weights: np.ndarray


class Evaluated(TrainingResult, frozen=True, kw_only=True):
    """Accuracy and loss; None if there is no test split."""

    accuracy: float | None = None
    test_loss: float | None = None
