"""A federated job in one process, with the nodes' trainers, compressors and aggregation, but without links."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.messages import Contribution, FitJob
from drlctl.runtime.training.common.tasks import Prepare
from drlctl.runtime.training.federated.server_trainer import ServerTrainer
from drlctl.runtime.training.federated.tasks import Aggregate, Aggregated, Decode, Decoded, Evaluate, LocalSteps
from drlctl.runtime.training.federated.trainer import ClientTrainer
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.workflows.jobs.fit_checks import resolve_job


class Federated:
    """The server and all clients of a federated job."""

    def __init__(self, job: FitJob) -> None:
        job, start = resolve_job(job)
        self._job = job
        self._clients = [
            ClientTrainer(Prepare(job=job, role="client", node=f"device-{index}", client=index, slowdown=1.0), lambda *_: None)
            for index in range(job.data.num_clients)
        ]
        self._server = ServerTrainer(Prepare(job=job, role="root", node="cloud", client=-1, slowdown=1.0, start=pack(start)))
        assert self._server.prepared.weights is not None
        self._weights: np.ndarray = self._server.prepared.weights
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
        decoded = self._server.decode(Decode(contribution=contribution, payload=done.payload))
        assert decoded.update is not None, decoded.error
        return decoded
