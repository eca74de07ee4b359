"""Run a training job in one process, with the nodes' trainers, compressors and aggregation, but without links.

Accuracy and sent bytes are the same as on live nodes, and many seeds are affordable.  Times are not measured, but can be modelled with
a `Clock`.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec
import numpy as np
import torch

from drlctl.runtime.messages import Contribution, DataSpec, FitJob, LocalSpec, NetworkSpec, TauSpec
from drlctl.runtime.models.datasets import load_dataset
from drlctl.runtime.training.central.tasks import CentralSteps, PackExamples, StoreExamples
from drlctl.runtime.training.central.trainer import CentralTrainer, ExampleSource
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.network import evaluate_network, make_job_network
from drlctl.runtime.training.common.tasks import Prepare
from drlctl.runtime.training.federated.server_trainer import ServerTrainer
from drlctl.runtime.training.federated.tasks import Aggregate, Aggregated, Decode, Decoded, Evaluate, LocalSteps
from drlctl.runtime.training.federated.trainer import ClientTrainer
from drlctl.runtime.training.tau.control import AdaptiveTau, FixedTau, RoundReport, TauController
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.runtime.transport.frames import num_bytes, seal

JOB = FitJob(
    network=NetworkSpec(arguments={"pool": 2}),
    data=DataSpec(num_clients=8, alpha=0.5),
    rounds=60,
    local=LocalSpec(),
    tau=TauSpec(tau=10),
    evaluate_every=1 << 20,
)
"""The job that the training benchmarks vary: digits averaged to 32 x 32, 8 clients, Dirichlet(0.5), 600 steps per client."""


class Clock(NamedTuple):
    """The MODELLED duration of a round."""

    step_s: float
    """A local step on a device."""
    exchange_s: float
    """All of a round except local steps."""

    def round_s(self, tau: int) -> float:
        """Duration of a round with tau local steps, which the devices compute in parallel."""
        return tau * self.step_s + self.exchange_s


class JobResult(NamedTuple):
    accuracy: float
    """On the test split."""
    train_loss: float
    """On all clients' examples."""
    validation: float
    """Accuracy on the validation split, by which hyperparameters are chosen."""
    up_bytes: int
    """Size of all contributions with headers."""
    taus: tuple[int, ...]
    """Local steps (tau) of each round."""
    seconds: float
    """The MODELLED duration."""


def seeded_job(job: FitJob, seed: int) -> FitJob:
    """The job with another partition, other initial weights and other minibatches."""
    data, local = msgspec.structs.replace(job.data, seed=seed), msgspec.structs.replace(job.local, seed=1000 * seed)
    return msgspec.structs.replace(job, data=data, local=local, seed=seed)


def run_job(job: FitJob, controller: TauController | None = None, clock: Clock | None = None) -> JobResult:
    """Run a federated or centralised job.  With a controller, it sets a federated job's tau and may stop it when its budget is spent."""
    torch.set_num_threads(1)
    if job.architecture == "centralised":
        return _run_centralised(job)
    return Federated(job).run(controller or FixedTau(tau=job.tau.tau), clock or Clock(0.0, 0.0))


class Federated:
    """The server and all clients of a federated job."""

    def __init__(self, job: FitJob) -> None:
        self._job = job
        self._clients = [
            ClientTrainer(Prepare(job=job, role="client", node=f"device-{index}", client=index, slowdown=1.0), lambda *_: None)
            for index in range(job.data.num_clients)
        ]
        self._server = ServerTrainer(Prepare(job=job, role="root", node="cloud", client=-1, slowdown=1.0), lambda *_: None)
        assert self._server.prepared.weights is not None
        self._weights: np.ndarray = self._server.prepared.weights
        self._up_bytes = 0
        self._num_rounds = 0

    def advance(self, tau: int, *, compare: bool) -> Aggregated:
        """One more round.  `compare`: with the estimates for adaptive tau."""
        self._num_rounds += 1
        done = self._round(self._num_rounds, tau, compare=compare)
        assert done.weights is not None, done.error
        self._weights = done.weights
        return done

    def test_loss(self) -> float | None:
        """Of the present weights, as the server reports it."""
        return self._server.evaluate(Evaluate(job=self._job.name, weights=self._weights)).test_loss

    def run(self, controller: TauController, clock: Clock) -> JobResult:
        state, taus = controller.start(), list[int]()
        while len(taus) < self._job.rounds and not state.finished:
            taus.append(state.tau)
            done = self._round(len(taus), state.tau, compare=isinstance(controller, AdaptiveTau))
            report = RoundReport(
                step_cost=clock.step_s, aggregation_cost=clock.exchange_s, spent=clock.round_s(state.tau), surface=done.surface
            )
            state = controller.next(state, report)
            if not state.discard and done.weights is not None:
                self._weights = done.weights
        return _evaluate(self._job, self._weights, self._up_bytes, tuple(taus), sum(map(clock.round_s, taus)))

    def _round(self, number: int, tau: int, *, compare: bool) -> Aggregated:
        decoded = [self._contribution(client, number, tau, compare=compare) for client in self._clients]
        task = Aggregate(
            job=self._job.name,
            weights=self._weights,
            updates=tuple(each.update for each in decoded if each.update is not None),
            estimates=tuple(each.estimate for each in decoded if each.estimate is not None),
            gradients=tuple(each.gradient for each in decoded if each.gradient is not None),
        )
        return self._server.aggregate(task)

    def _contribution(self, client: ClientTrainer, number: int, tau: int, *, compare: bool) -> Decoded:
        """One client's update as the server decodes it."""
        weights = pack([self._weights])
        steps = LocalSteps(job=self._job.name, round=number, tau=tau, weights=weights, compare=compare, sent_round=number - 1)
        done = client.local_steps(steps)
        assert done.header is not None
        contribution = Contribution(
            request_id=1 << 50,
            job=self._job.name,
            header=done.header,
            compressor=self._job.compressor,
            parameters=done.parameters,
            estimate=done.estimate,
        )
        self._up_bytes += num_bytes(seal(contribution, done.payload))
        decoded = self._server.decode(Decode(contribution=contribution, payload=done.payload))
        assert decoded.update is not None, decoded.error
        return decoded


def _run_centralised(job: FitJob) -> JobResult:
    server = CentralTrainer(Prepare(job=job, role="root", node="cloud", client=-1, slowdown=1.0), lambda *_: None)
    names = tuple(f"device-{index}" for index in range(job.data.num_clients))
    up_bytes = sum(_upload(server, job, index, name) for index, name in enumerate(names))
    assert server.prepared.weights is not None
    weights: np.ndarray = server.prepared.weights
    for number in range(job.rounds):
        done = server.central_steps(
            CentralSteps(job=job.name, round=number, tau=job.tau.tau, weights=weights, clients=names, evaluate=False)
        )
        assert done.weights is not None
        weights = done.weights
    return _evaluate(job, weights, up_bytes, job.rounds * (job.tau.tau,), 0.0)


def _upload(server: CentralTrainer, job: FitJob, client: int, name: str) -> int:
    """Copy all examples of a client to the server, and return their size in bytes."""
    source = ExampleSource(Prepare(job=job, role="client", node=name, client=client, slowdown=1.0))
    first, total, up_bytes = 0, source.prepared.num_examples, 0
    while first < total:
        payload = source.pack(PackExamples(job=job.name, first=first)).payload
        up_bytes += sum(len(frame) for frame in payload.frames)
        first = server.store(StoreExamples(job=job.name, client=name, first=first, total=total, payload=payload)).held.num
    return up_bytes


def _evaluate(job: FitJob, weights: np.ndarray, up_bytes: int, taus: tuple[int, ...], seconds: float) -> JobResult:
    network, splits = make_job_network(job), load_dataset(job.data.source).splits
    flat.from_vector(network, weights)
    (accuracy, _), (validation, _), (_, loss) = (evaluate_network(network, splits[name]) for name in ("test", "validation", "train"))
    return JobResult(accuracy, loss, validation, up_bytes, taus, seconds)
