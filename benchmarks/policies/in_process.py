"""A federated job in one process, without links.

It uses the nodes' trainers, compressors and aggregation.
"""

from __future__ import annotations

import numpy as np

from drlctl.runtime.messages import FitJob, Round
from drlctl.runtime.training.common.tasks import Evaluate, Prepare
from drlctl.runtime.training.federated.server_trainer import ServerTrainer
from drlctl.runtime.training.federated.tasks import Aggregate, Aggregated, Decode, LocalSteps
from drlctl.runtime.training.federated.trainer import ClientTrainer
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.workflows.jobs.fit_checks import resolve_job


class Federated:
    """The server and all clients of a federated job."""

    def __init__(self, job: FitJob) -> None:
        job, start = resolve_job(job)
        self._job = job
        self._clients = [
            ClientTrainer(
                Prepare(job=job, role="client", node=f"device-{index}", client=index, slowdown=1.0),
                lambda *_: None,
            )
            for index in range(job.data.num_clients)
        ]
        self._server = ServerTrainer(
            Prepare(job=job, role="root", node="cloud", client=-1, slowdown=1.0, start=pack(start))
        )
        assert self._server.prepared.weights is not None
        self._weights: np.ndarray = self._server.prepared.weights
        self._num_rounds = 0

    def advance(self, tau: int, *, compare: bool) -> Aggregated:
        """One more round. `compare`: with the estimates for adaptive tau."""
        self._num_rounds += 1
        done = self._round(self._num_rounds, tau, compare=compare)
        self._weights = done.weights
        return done

    def test_loss(self) -> float | None:
        """Of the present weights, as the server reports it."""
        return self._server.evaluate(Evaluate(weights=self._weights)).test_loss

    def _round(self, number: int, tau: int, *, compare: bool) -> Aggregated:
        steps = LocalSteps(
            order=Round(round=number, tau=tau, compare=compare),
            weights=pack([self._weights]),
            sent_round=number - 1,
        )
        replies = [client.local_steps(steps) for client in self._clients]
        updates = tuple(
            self._server.decode(Decode(contribution=done.contribution, payload=done.payload)).update
            for done in replies
        )
        return self._server.aggregate(Aggregate(weights=self._weights, updates=updates))
