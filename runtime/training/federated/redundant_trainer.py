"""The trainer of clients that hold copies of other clients' data.

With such copies, a round need not wait for the slowest client.

The data are divided into one part for each client. A client holds its own part (copy 0), and the
following ones (copy 1, 2, ...). The update of a part must not depend on the client that computes
it, so its minibatches follow from the number of the round.
"""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.messages import Round
from drlctl.runtime.training.aggregation.gradient_code import make_encoding
from drlctl.runtime.training.common.local import LocalResult, LocalTrainer
from drlctl.runtime.training.common.tasks import AfterStep, Prepare
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.federated.trainer import ClientTrainer


class RedundantTrainer(ClientTrainer):
    """With the rule `backup`, trains on the one copy that the order names.

    With `coded`, trains on all, and returns a weighted sum.
    """

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        super().__init__(prepare, after_step)
        client = prepare.client
        spec = self._job.stragglers
        data = load_job_data(self._job)
        assert spec is not None
        num_clients = self._job.data.num_clients
        self._held_parts = [(client + copy) % num_clients for copy in range(spec.copies + 1)]
        self._trainers: list[LocalTrainer] = [
            self._make_local(data.part(part), part) for part in self._held_parts
        ]
        sizes = np.array([len(part) for part in data.partition])
        self._factors = (
            make_encoding(num_clients, spec.tolerated)[client] * sizes / sizes.sum()
            if spec.rule == "coded"
            else None
        )
        """For each part, its factor in the gradient code times its share of the examples.

        It is None with the rule `backup`.
        """

    def _train(self, weights: np.ndarray, order: Round) -> LocalResult:
        if self._factors is None:
            return self._train_part(order.copy, weights, order)
        results = [self._train_part(copy, weights, order) for copy in range(len(self._held_parts))]
        combined = self._factors[self._held_parts] @ np.stack(
            [result.update for result in results]
        ).astype(np.float64)
        return replace(
            results[0],
            update=combined.astype(np.float32),
            loss=float(np.mean([result.loss for result in results])),
        )

    def _train_part(self, copy: int, weights: np.ndarray, order: Round) -> LocalResult:
        trainer = self._trainers[copy]
        trainer.continue_at(order.num_rounds * order.tau)
        return trainer.run(weights, order.tau, self._after_step)
