"""Tasks of centralised training, which pack, store and train on the clients' examples."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.core.events import TrainingResult
from drlctl.runtime.training.common.tasks import Computation, Held
from drlctl.runtime.transport.codecs.payload import Payload


class PackExamples(Computation["PackedExamples"], frozen=True, kw_only=True):
    """Pack a client's examples from index `first` on, as many as fit into one message."""

    first: int


class PackedExamples(TrainingResult, frozen=True, kw_only=True):
    """Images and labels, encoded."""

    payload: Payload


class StoreExamples(Computation["StoredExamples"], frozen=True, kw_only=True):
    """Store a client's examples if they are the next ones."""

    client: str
    first: int
    total: int
    payload: Payload


class StoredExamples(TrainingResult, frozen=True, kw_only=True):
    """The client's examples stored so far, and the number of new bytes."""

    held: Held
    new_bytes: int


class CentralSteps(Computation["CentralDone"], frozen=True, kw_only=True):
    """Take `tau` steps on the examples of these clients, from weights float32 [P]."""

    tau: int
    weights: np.ndarray
    clients: tuple[str, ...]


class CentralDone(TrainingResult, frozen=True, kw_only=True):
    """New weights float32 [P]."""

    weights: np.ndarray
    loss: float
    """Mean over the steps."""
    compute_s: float = 0.0
