"""The trainer of a node: local steps, aggregation, evaluation and checkpoints of one job. Needs the `train` extra.

The training thread (runtime/training/worker.py) imports this module when a job starts.
"""

from __future__ import annotations

import time
import zlib
from pathlib import Path

import msgspec
import numpy as np
import torch
from torch import nn
from torch.nn import functional

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.files import write_atomically
from drlctl.runtime.messages import FitJob, UpdateHeader
from drlctl.runtime.models.networks.factories import make_network
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.checkpoint import keep_trained
from drlctl.runtime.training.common.local import LocalResult, LocalTrainer
from drlctl.runtime.training.common.steps import AfterStep
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.federated.aggregation import Server
from drlctl.runtime.training.federated.tasks import (
    Aggregate,
    Aggregated,
    Assess,
    Assessed,
    Decode,
    Decoded,
    Evaluate,
    Evaluated,
    GossipDone,
    GossipSteps,
    LocalDone,
    LocalSteps,
    Prepare,
    Prepared,
    Save,
    Saved,
)
from drlctl.runtime.training.federated.update_codec import UpdateCodec, Written
from drlctl.runtime.training.gossip.sum_weight import consensus_distance, receive, weighted_consensus
from drlctl.runtime.training.transfer.pretraining import find_base
from drlctl.runtime.training.transfer.transferred import Transferred
from drlctl.runtime.transport.codecs.payload import unpack

LOCAL_NAME = "local.safetensors"
EVALUATION_BATCH = 256
MAX_CLIENTS = 1 << 32
"""Seeds of edges start above the seeds of this many clients."""


class Trainer:
    """Networks and data of one job at one node. For one thread.

    Raises DrlctlErrors for a job that cannot run here: an unknown factory, data set, compressor or aggregator, or saved state of another
    network.
    """

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        job = prepare.job
        self._job, self._node, self._after_step = job, prepare.node, after_step
        self._folder = Path(job.folder) / prepare.node if job.folder else None
        self._network = make_job_network(job)
        self._transferred = Transferred(job, job.transfer, self._network) if job.transfer is not None else None
        num_parameters, self._num_trained = flat.num_elements(self._network), flat.num_trainable(self._network)
        self._codec = UpdateCodec(job, num_parameters, self._num_trained, codec_seed(prepare))
        self._server = Server(job, num_parameters, prepare.role, self._num_trained)
        self._local: LocalTrainer | None = None
        self._test: Examples | None = None
        self.prepared = Prepared(job=job.name, num_parameters=num_parameters)
        """The node's answer to `Prepare`."""
        match prepare.role:
            case "client" | "peer":
                self._prepare_client(prepare.client)
            case "root" | "observer":
                self._prepare_server()
            case "aggregator" if self._folder is not None:
                self._codec.restore(self._folder)
            case _:
                pass  # nodes in between need only the size of the network

    def _prepare_client(self, client: int) -> None:
        transferred = self._transferred
        self._local = self._make_local(client)
        if self._folder is not None and (self._folder / LOCAL_NAME).is_file():
            self._codec.restore(self._folder)
            self._local.load((self._folder / LOCAL_NAME).read_bytes())
        if transferred is not None and self._folder is not None:
            transferred.restore(self._folder)
        own = flat.to_vector(self._network) if self._job.architecture == "local" else None
        digest = transferred.digest if transferred is not None else ""
        num_examples = self._local.num_examples
        self.prepared = msgspec.structs.replace(self.prepared, num_examples=num_examples, weights=own, base_digest=digest)

    def _make_local(self, part: int) -> LocalTrainer:
        """Local training on a part of the data, with the seed of the client that owns it."""
        spec = msgspec.structs.replace(self._job.local, seed=self._job.local.seed + part)
        teacher = self._transferred.teacher if self._transferred is not None else None
        return LocalTrainer(self._network, load_job_data(self._job.data).part(part), spec, teacher)

    def _prepare_server(self) -> None:
        """Initial weights: the network's own, or those saved by an earlier start of the same job."""
        self._test = load_job_data(self._job.data).test
        if self._transferred is not None and self._job.transfer is not None:
            base = find_base(self._job, self._job.transfer, self._folder, lambda kind: self._after_step(0, kind))
            vector = self._transferred.begin_from(base.network)
            self.prepared = msgspec.structs.replace(self.prepared, base=vector if vector.size else None, base_s=base.trained_s)
        self.prepared = msgspec.structs.replace(self.prepared, initial_loss=evaluate_network(self._network, self._test)[1])
        found = self._server.load(self._folder) if self._folder is not None else None
        if found is None:
            self.prepared = msgspec.structs.replace(self.prepared, weights=flat.to_vector(self._network))
            return
        kept, weights = found
        self.prepared = msgspec.structs.replace(self.prepared, weights=weights, records=kept.records, attempt=kept.attempt, tau=kept.tau)

    @property
    def network(self) -> nn.Module:
        """The job's network, with the weights used last."""
        return self._network

    def time_step(self) -> float | None:
        """Duration of a local step, measured without changing the weights; None if this node takes none."""
        if self._local is None or (self._transferred is not None and self._transferred.lacks_base):
            return None
        return self._local.time_step()

    # ------------------------------------------------------------ tasks

    def local_steps(self, task: LocalSteps) -> LocalDone:
        """Train, encode the update, and save the state. Raises the errors of `LocalTrainer.run` and compressors, and OSError."""
        assert self._local is not None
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
        assert self._local is not None
        return self._local.run(weights, task.tau, lambda kind: self._after_step(task.round, kind), compare=task.compare)

    def _write(self, update: np.ndarray, gradient: np.ndarray | None, task: LocalSteps) -> Written:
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

    def decode(self, task: Decode) -> Decoded:
        """Decode a contribution."""
        return self._codec.read(task)

    def aggregate(self, task: Aggregate) -> Aggregated:
        """New weights from a round's updates; at an edge, also the encoded update for the node above.

        Raises the errors of `Server.combine` and compressors, and OSError.
        """
        combined = self._server.combine(task, self._folder)
        weights = combined.weights
        done = Aggregated(job=task.job, **combined._asdict())
        if task.upwards is None or task.base is None:
            return done
        update = np.subtract(weights, task.base, dtype=np.float32)
        written = self._codec.write(update, None, number=task.upwards.round, sent_round=task.sent_round)
        if self._folder is not None:
            self._codec.save(self._folder)
        return msgspec.structs.replace(done, header=task.upwards, parameters=written.parameters, payload=written.payload)

    def evaluate(self, task: Evaluate) -> Evaluated:
        """Accuracy and loss on the test split, if there is one."""
        accuracy, loss = self._accuracy_and_loss(task.weights) if self._test is not None else (None, None)
        return Evaluated(job=task.job, accuracy=accuracy, test_loss=loss)

    def gossip_steps(self, task: GossipSteps) -> GossipDone:
        """Average the received messages into the weights, then train. Saves the weights of the last round.

        Raises the errors of `LocalTrainer.run`, and OSError.
        """
        assert self._local is not None
        state = task.state
        for message in task.incoming:
            state = receive(state, message)
        result = self._local.run(state.vector, task.tau, lambda kind: self._after_step(task.round, kind))
        vector = np.add(state.vector, result.update, dtype=np.float32)
        if self._folder is not None and task.round >= self._job.rounds:
            keep_trained(self._folder, vector)
        return GossipDone(job=task.job, round=task.round, weight=state.weight, vector=vector, loss=result.loss)

    def assess(self, task: Assess) -> Assessed:
        """Consensus distance of the trained parameters, and accuracy and loss of the peers' mean. In a `local` job, the mean of their
        figures.
        """
        vectors = [state.vector for state in task.states]
        if self._job.architecture != "local":
            vectors = [weighted_consensus(task.states).astype(np.float32)]
        accuracy, loss = np.mean([self._accuracy_and_loss(vector) for vector in vectors], axis=0).tolist()
        trained = [msgspec.structs.replace(state, vector=state.vector[: self._num_trained]) for state in task.states]
        return Assessed(job=task.job, accuracy=accuracy, test_loss=loss, consensus_distance=consensus_distance(trained))

    def _accuracy_and_loss(self, weights: np.ndarray) -> tuple[float, float]:
        """(accuracy, loss) of weights float32 [P] on the test split."""
        assert self._test is not None
        flat.from_vector(self._network, weights)
        return evaluate_network(self._network, self._test)

    def save(self, task: Save) -> Saved:
        """Save the server's state if the job has a folder. Raises OSError."""
        if self._folder is not None:
            self._server.save(task, self._folder)
        return Saved(job=task.job)


def evaluate_network(network: nn.Module, examples: Examples) -> tuple[float, float]:
    """(accuracy, mean cross entropy) of the last exit."""
    network.eval()
    right, loss = 0, 0.0
    with torch.no_grad():
        for start in range(0, len(examples.labels), EVALUATION_BATCH):
            labels = torch.from_numpy(examples.labels[start : start + EVALUATION_BATCH])
            outputs = network(torch.from_numpy(examples.array[start : start + EVALUATION_BATCH, 0]))
            logits = outputs[-1] if isinstance(outputs, (list, tuple)) else outputs
            right += int((logits.argmax(dim=1) == labels).sum())
            loss += float(functional.cross_entropy(logits, labels, reduction="sum"))
    return right / len(examples.labels), loss / len(examples.labels)


def codec_seed(prepare: Prepare) -> int:
    """Seed of a node's random compressor, different for each sender: from the number of a client, or the name of an edge."""
    return prepare.client + 1 if prepare.client >= 0 else MAX_CLIENTS + zlib.crc32(prepare.node.encode())


def make_job_network(job: FitJob) -> nn.Module:
    """The job's network with its initial weights. Raises InvalidModel."""
    return make_network(job.network.factory, job.network.arguments, job.seed)
