"""Tasks that a node gives its training thread in every kind of job, and their results.

The kinds include federated, split and gossip jobs.

A job begins with `Prepare` and ends with `Forget`. In between, its server may `Save` its state. The
weights are one vector float32 [P] of the values that training changes. The base is a vector float32
[F] of the frozen values.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import msgspec
import numpy as np

from drlctl.runtime.core.events import TrainingResult, TrainingTask
from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.messages import FitJob, Role, RoundRecord
from drlctl.runtime.training.aggregation.update import read_vectors
from drlctl.runtime.training.tau.control import TauState
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload

if TYPE_CHECKING:
    from drlctl.runtime.training.data.job import JobData

AfterStep = Callable[[str], None]
"""Called after each computation with its kind; those of one kind take about the same time.

It may wait, to emulate a slower tier, or raise to stop.
"""
STEP = "step"
"""A local step."""
GRADIENT = "gradient"
"""A gradient without a step. Adaptive tau needs one in each round."""
EVALUATION = "evaluation"
"""A batch without gradients."""


class Hardware(NamedTuple):
    """The hardware on which a client trains."""

    device: str = "cpu"
    """Name of the torch device."""
    threads: int = 1


ONE_CORE = Hardware()


class Computation[Done](TrainingTask, frozen=True):
    """A task that a method of the node's trainer performs, with the type of its result."""


class CancelTask(TrainingTask, frozen=True):
    """Stop the task with this number after its current step, because nobody awaits it.

    Not queued.
    """


class Held(msgspec.Struct, frozen=True, kw_only=True):
    """Examples of a client that the server has: the first `num` of `total`."""

    num: int
    total: int


class Prepare(TrainingTask, frozen=True, kw_only=True):
    """Load the data, create the network, and restore saved state."""

    job: FitJob
    role: Role
    node: str
    """Name of the node and of its folder."""
    client: int
    """Index of the client, which selects its part of the data; -1 for other roles."""
    slowdown: float
    """Duration of a local step relative to this host."""
    start: Payload = NO_PAYLOAD
    """At the server: the initial weights and the base, from the program that starts the job."""
    hardware: Hardware = ONE_CORE
    checks_data: bool = False
    """Whether a client only reads its own data, and keeps them for the job's next Prepare."""
    data: JobData | None = None
    """The data that the training thread has kept."""

    @property
    def folder(self) -> Path | None:
        """Folder of the job's state on this node; None if the job saves none."""
        if self.job.folder:
            return Path(self.job.folder) / self.node
        return None

    def read_start_weights(self) -> tuple[np.ndarray, np.ndarray]:
        """The weights float32 [P] and the frozen values float32 [F] of the job's model.

        Raises InvalidTensor if they do not fit it.
        """
        facts = self.job.model_facts
        vectors = read_vectors(self.start)
        if [vector.size for vector in vectors] != [facts.num_parameters, facts.num_frozen]:
            raise InvalidTensor(
                f"expected {facts.num_parameters} and {facts.num_frozen} finite weights of"
                f" {self.job.model!r}"
            )
        return vectors[0], vectors[1]


class Prepared(TrainingResult, frozen=True, kw_only=True):
    """The node is ready for the job."""

    num_examples: int = 0
    num_parameters: int = 0
    weights: np.ndarray | None = None
    """Initial weights, only at the server."""
    initial_loss: float | None = None
    """Loss of the untrained network on the test split, only at the server."""
    records: tuple[RoundRecord, ...] = ()
    """Records of earlier rounds, from a checkpoint."""
    attempt: int = 0
    """Number of the last round begun before the checkpoint."""
    tau: TauState | None = None
    base: np.ndarray | None = None
    """The pretrained weights that clients need, float32 [F].

    Only at the server of a transfer-learning job.
    """
    base_digest: str = ""
    """Digest of the base that a client already has."""
    held: dict[str, Held] = msgspec.field(default_factory=dict)
    """Examples that clients have already uploaded, at the server of a centralised job."""
    num_held_back: int = 0
    """Number of the client's own examples that it holds back for evaluation."""
    classes: bytes = b""
    """One bit for each class: whether the client's own data have training examples of it."""
    hardware: str = ""
    """Name of the hardware on which the node trains, for users."""
    left_out: list[str] = msgspec.field(default_factory=list)
    """Lines about the files and folders of its own data that a client does not read."""
    first_weights: np.ndarray | None = None
    """The original weights of the job's model, even after a restart.

    Only at the server of a federated job.
    """


class Save(Computation[TrainingResult], frozen=True, kw_only=True):
    """Save the server's state, from which a restarted server continues."""

    weights: np.ndarray
    records: tuple[RoundRecord, ...]
    attempt: int
    """Number of the last round that has begun. A round that failed counts too."""
    tau: TauState


class Evaluate(Computation["Evaluated"], frozen=True, kw_only=True):
    """Evaluate these weights on the test split."""

    weights: np.ndarray


class Evaluated(TrainingResult, frozen=True, kw_only=True):
    """Accuracy and loss on the test split."""

    accuracy: float | None = None
    test_loss: float | None = None
    consensus_distance: float | None = None
    """Only for the peers of a job without a server."""


class Forget(TrainingTask, frozen=True, kw_only=True):
    """The job has ended on this node: release its networks and data."""

    erase: bool = False
    """Whether to remove its folder too."""
