"""Tasks of the training thread and their results. Weights are float32 [P]."""

from __future__ import annotations

import msgspec
import numpy as np

from drlctl.runtime.messages import AirCost, Contribution, FitJob, Role, RoundRecord, UpdateHeader
from drlctl.runtime.protocol.events import TrainingResult, TrainingTask
from drlctl.runtime.training.aggregation.update import Update
from drlctl.runtime.training.central.tasks import (
    CentralDone,
    CentralSteps,
    Held,
    PackedExamples,
    PackExamples,
    StoredExamples,
    StoreExamples,
)
from drlctl.runtime.training.gossip.sum_weight import GossipState
from drlctl.runtime.training.secure.tasks import AnswerMasking, MaskingAnswered, Unmask
from drlctl.runtime.training.split.tasks import SplitDone, SplitTask
from drlctl.runtime.training.tau.adaptive import ClientEstimate, LossSurface
from drlctl.runtime.training.tau.control import TauState
from drlctl.runtime.transport.codecs.payload import Payload


class Prepare(TrainingTask, frozen=True, kw_only=True):
    """Create the network, load the data, and restore saved state."""

    job: FitJob
    role: Role
    node: str
    """Name of the node and of its folder."""
    client: int
    slowdown: float
    """Duration of a local step relative to this host."""
    number: int = 0
    """Number of the start request at this node."""


class Prepared(TrainingResult, frozen=True, kw_only=True):
    """The node is ready for the job, or has an error."""

    job: str
    number: int = 0
    """As in `Prepare`."""
    num_examples: int = 0
    num_parameters: int = 0
    weights: np.ndarray | None = None
    """Initial weights, only at the server and at clients of a `local` job."""
    initial_loss: float | None = None
    """Loss of the untrained network on the test split, only at the server."""
    records: tuple[RoundRecord, ...] = ()
    """Records of earlier rounds, from a checkpoint."""
    attempt: int = 0
    """Number of the last round begun before the checkpoint."""
    tau: TauState | None = None
    base: np.ndarray | None = None
    """The pretrained weights that clients need, float32 [F]. Only at the server of a transfer-learning job."""
    base_s: float = 0.0
    """Duration of the base's training at the server."""
    base_digest: str = ""
    """Digest of the base that a client already has."""
    held: dict[str, Held] = msgspec.field(default_factory=dict)
    """Examples that clients have already uploaded, at the server of a centralised job."""
    error: str = ""


class LocalSteps(TrainingTask, frozen=True, kw_only=True):
    """Take `tau` steps from these weights and encode the update."""

    job: str
    round: int
    tau: int
    weights: Payload
    """One tensor, or two with the base."""
    compare: bool
    sent_round: int
    """Round of the last update that was sent, -1 for none. Compressor state of later updates is discarded."""
    sealed: dict[int, bytes] = msgspec.field(default_factory=dict)
    """In a masked round, the shares that other clients sealed for this one. They are needed to mask the update."""
    num_rounds: int = 0
    """Global aggregations that led to the weights."""
    copy: int = 0
    """In a job with backup copies: 0 is the client's own part of the data, 1 the next one, and so on."""


class LocalDone(TrainingResult, frozen=True, kw_only=True):
    """A client's encoded update."""

    job: str
    round: int
    header: UpdateHeader | None = None
    parameters: bytes = b""
    payload: Payload = Payload()
    estimate: tuple[float, float] | None = None
    base_digest: str = ""
    """Digest of the base used, if there is one."""
    compute_s: float = 0.0
    """Duration of the local steps, without compression and disk access."""
    error: str = ""
    """Reason if there is no update."""


class CancelLocal(TrainingTask, frozen=True, kw_only=True):
    """Stop the local steps of a round after the current step. Not queued."""

    round: int


class StepsTaken(TrainingResult, frozen=True, kw_only=True):
    """Number of finished local steps in a round. Sent occasionally before LocalDone."""

    job: str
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

    job: str
    client: str
    round: int
    update: Update | None = None
    estimate: ClientEstimate | None = None
    gradient: np.ndarray | None = None
    error: str = ""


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
    """As in LocalSteps."""
    unmask: Unmask | None = None
    """In a masked round, the data needed to unmask the sum."""
    places: tuple[int, ...] = ()
    """Numbers of the clients that sent the updates, for gradient codes."""


class Aggregated(TrainingResult, frozen=True, kw_only=True):
    """New weights; with `upwards`, also the encoded update."""

    job: str
    weights: np.ndarray | None = None
    surface: LossSurface | None = None
    epsilon: float | None = None
    drift: float | None = None
    air: AirCost | None = None
    header: UpdateHeader | None = None
    parameters: bytes = b""
    payload: Payload = Payload()
    error: str = ""


class Evaluate(TrainingTask, frozen=True, kw_only=True):
    """Evaluate these weights on the test split."""

    job: str
    weights: np.ndarray


class Evaluated(TrainingResult, frozen=True, kw_only=True):
    """Accuracy and loss; None if there is no test split."""

    job: str
    accuracy: float | None = None
    test_loss: float | None = None
    error: str = ""


class Save(TrainingTask, frozen=True, kw_only=True):
    """Save the server's state, from which a restarted server continues."""

    job: str
    weights: np.ndarray
    records: tuple[RoundRecord, ...]
    attempt: int
    tau: TauState


class Saved(TrainingResult, frozen=True, kw_only=True):
    """The state is on disk, or there is an error."""

    job: str
    error: str = ""


class GossipSteps(TrainingTask, frozen=True, kw_only=True):
    """Average the received messages into the weights, then take `tau` steps."""

    job: str
    round: int
    tau: int
    state: GossipState
    incoming: tuple[GossipState, ...]


class GossipDone(TrainingResult, frozen=True, kw_only=True):
    """A peer's weights after its steps."""

    job: str
    round: int
    weight: float = 0.0
    vector: np.ndarray | None = None
    loss: float = 0.0
    compute_s: float = 0.0
    error: str = ""


class Assess(TrainingTask, frozen=True, kw_only=True):
    """Measure the consensus distance of these peers and evaluate their mean; in a `local` job, evaluate each of them."""

    job: str
    states: tuple[GossipState, ...]


class Assessed(TrainingResult, frozen=True, kw_only=True):
    """Result of `Assess`."""

    job: str
    accuracy: float | None = None
    test_loss: float | None = None
    consensus_distance: float | None = None
    error: str = ""


class Forget(TrainingTask, frozen=True, kw_only=True):
    """The job has ended on this node: release its networks and data."""

    job: str


TrainerTask = (
    Prepare
    | LocalSteps
    | CancelLocal
    | Decode
    | Aggregate
    | Evaluate
    | Save
    | GossipSteps
    | Assess
    | Forget
    | SplitTask
    | PackExamples
    | StoreExamples
    | CentralSteps
    | AnswerMasking
)
TrainerResult = (
    Prepared
    | StepsTaken
    | LocalDone
    | Decoded
    | Aggregated
    | Evaluated
    | Saved
    | GossipDone
    | Assessed
    | SplitDone
    | PackedExamples
    | StoredExamples
    | CentralDone
    | MaskingAnswered
)
