"""The trainer of clients that hold copies of other clients' data, for rounds that do not wait for the slowest client.

The update of a part must not depend on the client that computes it, so its minibatches follow from the number of the round.
"""

from __future__ import annotations

import msgspec
import numpy as np

from drlctl.runtime.training.aggregation.gradient_code import make_encoding
from drlctl.runtime.training.common.local import LocalResult, LocalTrainer
from drlctl.runtime.training.common.tasks import AfterStep, Prepare
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.federated.tasks import LocalSteps
from drlctl.runtime.training.federated.trainer import ClientTrainer


class RedundantTrainer(ClientTrainer):
    """Trains on the client's own part and on the next ones: all in one combination (`coded`), or one at a time (`backup`)."""

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        super().__init__(prepare, after_step)
        client = prepare.client
        spec = self._job.stragglers
        data = load_job_data(self._job)
        assert spec is not None
        num_clients = self._job.data.num_clients
        self._held = [(client + copy) % num_clients for copy in range(spec.copies + 1)]
        self._trainers: list[LocalTrainer] = [self._make_local(data.part(part), part) for part in self._held]
        sizes = np.array([len(part) for part in data.partition])
        self._factors = make_encoding(num_clients, spec.tolerated)[client] * sizes / sizes.sum() if spec.rule == "coded" else None

    def _train(self, weights: np.ndarray, task: LocalSteps) -> LocalResult:
        if self._factors is None:
            return self._train_part(task.copy, weights, task)
        results = [self._train_part(copy, weights, task) for copy in range(len(self._held))]
        combined = self._factors[self._held] @ np.stack([result.update for result in results]).astype(np.float64)
        return msgspec.structs.replace(
            results[0], update=combined.astype(np.float32), loss=float(np.mean([result.loss for result in results]))
        )

    def _train_part(self, copy: int, weights: np.ndarray, task: LocalSteps) -> LocalResult:
        trainer = self._trainers[copy]
        trainer.continue_at(task.num_rounds * task.tau)
        return trainer.run(weights, task.tau, lambda kind: self._after_step(task.round, kind))
