"""Tasks of centralised training: pack a client's examples, store them at the server, train on all of them."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.protocol.events import TrainingResult, TrainingTask
from drlctl.runtime.training.common.tasks import Held
from drlctl.runtime.transport.codecs.payload import Payload


class PackExamples(TrainingTask, frozen=True, kw_only=True):
    """Pack a client's examples from index `first` on, as many as fit into one message."""

    job: str
    first: int


class PackedExamples(TrainingResult, frozen=True, kw_only=True):
    """Images and labels, encoded."""

    first: int
    payload: Payload = Payload()


class StoreExamples(TrainingTask, frozen=True, kw_only=True):
    """Store a client's examples if they are the next ones."""

    job: str
    client: str
    first: int
    total: int
    payload: Payload


class StoredExamples(TrainingResult, frozen=True, kw_only=True):
    """The client's examples stored so far, and the number of new bytes."""

    client: str
    held: Held = Held(num=0, total=0)
    new_bytes: int = 0


class CentralSteps(TrainingTask, frozen=True, kw_only=True):
    """Take `tau` steps on the examples of these clients, from weights float32 [P]."""

    job: str
    round: int
    tau: int
    weights: np.ndarray
    clients: tuple[str, ...]
    evaluate: bool


class CentralDone(TrainingResult, frozen=True, kw_only=True):
    """New weights float32 [P], or an error."""

    round: int
    weights: np.ndarray | None = None
    loss: float = 0.0
    """Mean over the steps."""
    accuracy: float | None = None
    test_loss: float | None = None
    compute_s: float = 0.0
    """Duration of the steps, without the evaluation."""
