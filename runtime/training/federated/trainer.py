"""Trainers of federated jobs: local steps at clients; aggregation, evaluation and checkpoints at edges and the server."""

from __future__ import annotations

import time
import zlib

import msgspec
import numpy as np
from torch import nn

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.files import write_atomically
from drlctl.runtime.messages import UpdateHeader
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.checkpoint import resumed
from drlctl.runtime.training.common.local import LocalResult, LocalTrainer, train_on_part
from drlctl.runtime.training.common.network import evaluate_network, make_job_network
from drlctl.runtime.training.common.tasks import AfterStep, Prepare, Prepared, Save, Saved
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.federated.aggregation import Aggregation
from drlctl.runtime.training.federated.tasks import Aggregate, Aggregated, Decode, Decoded, Evaluate, Evaluated, LocalDone, LocalSteps
from drlctl.runtime.training.federated.update_codec import EncodedUpdate, UpdateCodec
from drlctl.runtime.training.transfer.pretraining import find_base
from drlctl.runtime.training.transfer.transferred import Transferred
from drlctl.runtime.transport.codecs.payload import unpack

LOCAL_NAME = "local.safetensors"
MAX_CLIENTS = 1 << 32
"""Seeds of edges start above the seeds of this many clients."""


class ClientTrainer:
    """A client's network, examples and compressor."""

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        job = prepare.job
        self._job = job
        self._node = prepare.node
        self._folder = prepare.folder
        self._after_step = after_step
        self._network = make_job_network(job)
        self._transferred = Transferred(job, job.transfer, self._network) if job.transfer is not None else None
        self._codec = _make_codec(prepare, self._network)
        self._local = self._make_local(prepare.client)
        if self._folder is not None and (self._folder / LOCAL_NAME).is_file():
            self._codec.restore(self._folder)
            self._local.load((self._folder / LOCAL_NAME).read_bytes())
        if self._folder is not None and self._transferred is not None:
            self._transferred.restore(self._folder)
        self.prepared = Prepared(
            job=job.name,
            num_parameters=flat.num_elements(self._network),
            num_examples=self._local.num_examples,
            base_digest=self._transferred.digest if self._transferred is not None else "",
        )

    def _make_local(self, part: int) -> LocalTrainer:
        return train_on_part(self._network, self._job, part, self._transferred.teacher if self._transferred is not None else None)

    def time_step(self) -> float | None:
        """Duration of a local step, measured without changing the weights; None while the base is missing."""
        return None if self._transferred is not None and self._transferred.lacks_base else self._local.time_step()

    def local_steps(self, task: LocalSteps) -> LocalDone:
        """Train, encode the update, and save the state. Raises the errors of `LocalTrainer.run` and compressors, and OSError."""
        weights, *base = unpack(task.weights).tensors
        self._use_base(base)
        began_s = time.perf_counter()
        result = self._train(weights, task)
        compute_s = time.perf_counter() - began_s
        statistics = result.statistics
        gradient = statistics.global_gradient if statistics is not None else None
        written = self._write(result.update, gradient, task)
        if self._folder is not None:
            self._codec.save(self._folder)
            write_atomically(self._folder / LOCAL_NAME, self._local.save())
        header = UpdateHeader(
            client=self._node,
            round=task.round,
            num_examples=result.num_examples,
            num_local_steps=result.num_steps,
            metrics={"loss": result.loss},
        )
        return LocalDone(
            job=task.job,
            round=task.round,
            header=header,
            parameters=written.parameters,
            payload=written.payload,
            estimate=(statistics.rho, statistics.beta) if statistics is not None else None,
            base_digest=self._transferred.digest if self._transferred is not None else "",
            compute_s=compute_s,
        )

    def _train(self, weights: np.ndarray, task: LocalSteps) -> LocalResult:
        return self._local.run(weights, task.tau, lambda kind: self._after_step(task.round, kind), compare=task.compare)

    def _write(self, update: np.ndarray, gradient: np.ndarray | None, task: LocalSteps) -> EncodedUpdate:
        return self._codec.write(update, gradient, number=task.round, sent_round=task.sent_round)

    def _use_base(self, base: list[np.ndarray]) -> None:
        """Use the base sent with the weights, if there is one. Raises InvalidInput if a required base has not arrived, OSError."""
        transferred = self._transferred
        if transferred is None:
            return
        if base:
            transferred.take_over(base[0])
            if self._folder is not None:
                transferred.save(self._folder)
        if transferred.lacks_base:
            raise InvalidInput(f"{self._node} has not received the pretrained network yet; the next round includes it")


class ServerTrainer:
    """Aggregation at the server or at an edge. Only the server has the test split and writes checkpoints."""

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        job = prepare.job
        self._folder = prepare.folder
        self.network = make_job_network(job)
        transferred = Transferred(job, job.transfer, self.network) if job.transfer is not None else None  # freezes layers
        self._codec = _make_codec(prepare, self.network)
        self.prepared = Prepared(job=job.name, num_parameters=flat.num_elements(self.network))
        self._aggregation = Aggregation(job, self.prepared.num_parameters, prepare.role, flat.num_trainable(self.network))
        if prepare.role != "root":
            if self._folder is not None:
                self._codec.restore(self._folder)
            return
        self._test = load_job_data(job.data).test
        if transferred is not None and job.transfer is not None:
            base = find_base(job, job.transfer, self._folder, lambda kind: after_step(0, kind))
            vector = transferred.begin_from(base.network)
            self.prepared = msgspec.structs.replace(self.prepared, base=vector if vector.size else None, base_s=base.trained_s)
        _, loss = evaluate_network(self.network, self._test)
        untrained = msgspec.structs.replace(self.prepared, initial_loss=loss, weights=flat.to_vector(self.network))
        self.prepared = resumed(untrained, self._folder)
        if self._folder is not None:
            self._aggregation.restore(self._folder)

    def decode(self, task: Decode) -> Decoded:
        """Decode a contribution."""
        return self._codec.read(task)

    def aggregate(self, task: Aggregate) -> Aggregated:
        """New weights from a round's updates; at an edge, also the encoded update for the node above.

        Raises the errors of `Aggregation.combine` and compressors, and OSError.
        """
        done = self._aggregation.combine(task, self._folder)
        if task.upwards is None or task.base is None or done.weights is None:
            return done
        update = np.subtract(done.weights, task.base, dtype=np.float32)
        written = self._codec.write(update, None, number=task.upwards.round, sent_round=task.sent_round)
        if self._folder is not None:
            self._codec.save(self._folder)
        return msgspec.structs.replace(done, header=task.upwards, parameters=written.parameters, payload=written.payload)

    def evaluate(self, task: Evaluate) -> Evaluated:
        """Accuracy and loss on the test split."""
        flat.from_vector(self.network, task.weights)
        accuracy, loss = evaluate_network(self.network, self._test)
        return Evaluated(job=task.job, accuracy=accuracy, test_loss=loss)

    def save(self, task: Save) -> Saved:
        """Save the server's state if the job has a folder. Raises OSError."""
        if self._folder is not None:
            self._aggregation.save(task, self._folder)
        return Saved(job=task.job)


def _make_codec(prepare: Prepare, network: nn.Module) -> UpdateCodec:
    return UpdateCodec(prepare.job, flat.num_elements(network), flat.num_trainable(network), codec_seed(prepare))


def codec_seed(prepare: Prepare) -> int:
    """Seed of a node's random compressor, different for each sender: from the number of a client, or the name of an edge."""
    return prepare.client + 1 if prepare.client >= 0 else MAX_CLIENTS + zlib.crc32(prepare.node.encode())
