"""Trainers of centralised jobs, in which the server trains on all the clients' uploaded examples.

A round is `tau` steps of K B examples, where K clients have uploaded theirs and B is the job's
batch size. A federated round of K clients has as many sequential steps and as many examples, so
that records compare round by round. With tau 1, equal parts and FedAvg, both take the same expected
step.
Source: McMahan et al., AISTATS 2017 (arXiv:1602.05629), section 2 (FedSGD).
"""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidInput, InvalidTensor
from drlctl.runtime.training.central.received_examples import ReceivedExamples
from drlctl.runtime.training.central.tasks import (
    CentralDone,
    CentralSteps,
    PackedExamples,
    PackExamples,
    StoredExamples,
    StoreExamples,
)
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.checkpoint import (
    make_resume_error,
    resume_prepared,
    save_checkpoint,
)
from drlctl.runtime.training.common.local import LocalTrainer
from drlctl.runtime.training.common.network import evaluate_network, make_server_network
from drlctl.runtime.training.common.tasks import (
    AfterStep,
    Evaluate,
    Evaluated,
    Prepare,
    Prepared,
    Save,
)
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.transport.codecs.payload import pack, unpack

CHUNK_BYTES = 1 << 20
"""Bytes of images in one message.

Small, so that a lost message costs little and requests pass between messages on a slow link.
"""
OPTIMISER_NAME = "optimiser.safetensors"


class ExampleSource:
    """A client's trainer in a centralised job. It has examples and no network."""

    def __init__(self, prepare: Prepare) -> None:
        self._examples = load_job_data(prepare.job).part(prepare.client)
        self.prepared = Prepared(num_examples=len(self._examples.labels))

    def pack(self, task: PackExamples) -> PackedExamples:
        """As many examples as fit into one message, at least one.

        Raises InvalidInput if `task.first` is out of range.
        """
        images = self._examples.array
        labels = self._examples.labels
        if not 0 <= task.first < len(labels):
            raise InvalidInput(f"examples are numbered 0..{len(labels) - 1}, got {task.first}")
        stop = task.first + max(1, CHUNK_BYTES // max(1, images[0].nbytes))
        return PackedExamples(payload=pack([images[task.first : stop], labels[task.first : stop]]))


class CentralTrainer:
    """The server's trainer in a centralised job."""

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        self._job = prepare.job
        self._folder = prepare.folder
        self._after_step = after_step
        self.network = make_server_network(prepare)
        data = load_job_data(self._job)
        self._test = data.test
        self._received = ReceivedExamples(
            data.test,
            len(self._job.data.classes),
            self._folder / "examples" if self._folder is not None else None,
        )
        self._local: LocalTrainer | None = None
        """Takes the gradient steps on the examples of `_clients`; None before the first round."""
        self._clients: tuple[str, ...] = ()
        weights = flat.to_vector(self.network)
        untrained = Prepared(
            num_parameters=weights.size, weights=weights, held=self._received.count_all_held()
        )
        self.prepared = resume_prepared(untrained, self._folder)
        self._optimiser_state = self._read_optimiser_state()

    def store(self, task: StoreExamples) -> StoredExamples:
        """Store a chunk of examples.

        Raises InvalidTensor or MalformedMessage if it is invalid, and OSError.
        """
        tensors = unpack(task.payload).tensors
        if len(tensors) != 2:
            raise InvalidTensor(f"expected images and labels, got {len(tensors)} tensors")
        new_bytes = self._received.add(
            task.client,
            task.first,
            task.total,
            Examples(images=tensors[0].copy(), labels=tensors[1].copy()),
        )
        return StoredExamples(held=self._received.count_held(task.client), new_bytes=new_bytes)

    def central_steps(self, task: CentralSteps) -> CentralDone:
        """Train. Raises InvalidTensor if the weights are no longer finite."""
        result = self._get_trainer(task.clients).run(task.weights, task.tau, self._after_step)
        weights = flat.to_vector(self.network)
        if not np.isfinite(weights).all():
            raise InvalidTensor("the weights have infinities or NaN; lower the learning rate")
        return CentralDone(weights=weights, loss=result.loss)

    def evaluate(self, task: Evaluate) -> Evaluated:
        """Accuracy and loss on the test split.

        The network still has the task's weights from their round.
        """
        accuracy, loss = evaluate_network(self.network, self._test)
        return Evaluated(accuracy=accuracy, test_loss=loss)

    def save(self, task: Save) -> None:
        """Write a checkpoint with the optimiser's state, if the job has a folder.

        Raises OSError.
        """
        if self._folder is not None and self._local is not None:
            save_checkpoint(self._folder, task, {}, {OPTIMISER_NAME: self._local.save()})

    def _read_optimiser_state(self) -> bytes:
        """The optimiser's state from an earlier start of the job; empty if there is none."""
        if self._folder is None or not self.prepared.records:
            return b""
        try:
            return (self._folder / f"{self.prepared.attempt}.{OPTIMISER_NAME}").read_bytes()
        except OSError as exc:
            raise make_resume_error(self._folder, exc) from exc

    def _get_trainer(self, clients: tuple[str, ...]) -> LocalTrainer:
        """The trainer on these clients' examples.

        The optimiser's state is kept when examples of more clients arrive.
        """
        if self._local is None or clients != self._clients:
            if self._local is not None:
                self._optimiser_state = self._local.save()
            spec = replace(self._job.local, batch_size=self._job.local.batch_size * len(clients))
            self._local = LocalTrainer(self.network, self._received.join_examples(clients), spec)
            self._clients = clients
            if self._optimiser_state:
                self._local.load(self._optimiser_state)
        return self._local
