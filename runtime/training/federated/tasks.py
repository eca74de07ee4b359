"""Tasks of federated learning and their results. Weights are float32 [P]."""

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
    sent_round: int
    """Round of the last update that was sent, -1 for none. Compressor state of later updates is discarded."""
    sealed: dict[int, bytes] = msgspec.field(default_factory=dict)
    """In a masked round, the shares that other clients sealed for this one. They are needed to mask the update."""
    num_rounds: int = 0
    """Number of global aggregations that led to the weights."""
    copy: int = 0
    """In a job with backup copies: 0 is the client's own part of the data, 1 the next one, and so on."""
    scoring: Scoring = "no"


class LocalDone(TrainingResult, frozen=True, kw_only=True):
    """A client's encoded update."""

    round: int
    header: UpdateHeader | None = None
    parameters: bytes = b""
    payload: Payload = Payload()
    estimate: tuple[float, float] | None = None
    base_digest: str = ""
    """Digest of the base used, if there is one."""
    compute_s: float = 0.0
    """Duration of the local steps, without compression and disk access."""
    tally: Tally | None = None
    """Score of the round's weights on the held-back examples. None if the task did not ask for it or there are no such examples."""
    outcomes: list[Outcomes] = msgspec.field(default_factory=list)
    """In a round that compares, the Outcomes of the initial and the final weights for each class."""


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
    """With secure aggregation: the Outcomes of each class over all clients, int64 [C, 4]. Zeros unless the round compares."""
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
