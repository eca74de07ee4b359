"""The trainer of the server or an edge in a federated job: aggregation, evaluation and checkpoints.

If the clients have their own data, it only averages vectors. It then needs neither torch nor the
network's code.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import TYPE_CHECKING

import numpy as np
from msgspec.structs import replace
from safetensors.numpy import load_file

from drlctl.runtime.config.factories import import_factory
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.training.aggregation.update import find_defect
from drlctl.runtime.training.common.checkpoint import (
    find_weights_file,
    make_resume_error,
    resume_prepared,
)
from drlctl.runtime.training.common.tasks import Evaluate, Evaluated, Prepare, Prepared, Save
from drlctl.runtime.training.federated.aggregation import Aggregation
from drlctl.runtime.training.federated.strategy_state import pack_attributes, restore_attributes
from drlctl.runtime.training.federated.tasks import (
    Aggregate,
    Aggregated,
    Decode,
    Decoded,
    Encode,
    EncodedUpdate,
    RunStrategy,
    StrategyStep,
)
from drlctl.runtime.training.federated.update_codec import UpdateCodec, derive_codec_seed

if TYPE_CHECKING:
    from drlctl.runtime.training.common.network import ServerNetwork


class ServerTrainer:
    """Aggregation at the server or at an edge.

    Only the server, whose role is `root`, evaluates and writes checkpoints.

    An edge of a hierarchical job aggregates its own clients, and sends the result up as one update.
    """

    def __init__(self, prepare: Prepare) -> None:
        job = prepare.job
        self._folder = prepare.folder
        self._test_network: ServerNetwork | None = None
        """The network with the test data.

        None at an edge, and if the clients have their own data.
        """
        self.num_trained = job.model_facts.num_trained
        """Number of values in the weights that have gradients."""
        self.prepared = _take_first_weights(prepare, job.model_facts.num_parameters)
        """The result of `prepare`. Only at the server does it have weights."""
        if self.prepared.weights is not None and not job.data.is_own:
            from drlctl.runtime.training.common.network import ServerNetwork  # imports torch

            self._test_network = ServerNetwork(prepare)
            _, loss = self._test_network.evaluate(self.prepared.weights)
            self.prepared = replace(self.prepared, initial_loss=loss)
        self._codec = UpdateCodec(
            job, self.prepared.num_parameters, self.num_trained, derive_codec_seed(prepare)
        )
        self._aggregation = Aggregation(
            job, self.prepared.num_parameters, prepare.role, self.num_trained
        )
        if self._folder is not None and prepare.role == "root":
            self.prepared = resume_prepared(self.prepared, self._folder)
            self._aggregation.restore(self._folder)
        elif self._folder is not None:
            self._codec.restore(self._folder)

    def decode(self, task: Decode) -> Decoded:
        """Decode a contribution."""
        return self._codec.read(task)

    def aggregate(self, task: Aggregate) -> Aggregated:
        """New weights from a round's updates. Raises the errors of `Aggregation.combine`."""
        return self._aggregation.combine(task, self._folder)

    def encode(self, task: Encode) -> EncodedUpdate:
        """An edge's update for the upstream node. Raises the errors of compressors, and OSError."""
        written = self._codec.write(
            task.weights - task.start, None, number=task.round, sent_round=task.sent_round
        )
        if self._folder is not None:
            self._codec.save(self._folder)
        return written

    def evaluate(self, task: Evaluate) -> Evaluated:
        """Accuracy and loss on the test split."""
        assert self._test_network is not None, "clients evaluate if they have their own data"
        accuracy, loss = self._test_network.evaluate(task.weights)
        return Evaluated(accuracy=accuracy, test_loss=loss)

    def save(self, task: Save) -> None:
        """Save the server's state if the job has a folder. Raises OSError."""
        if self._folder is not None:
            self._aggregation.save(task, self._folder, {})


class StrategyTrainer(ServerTrainer):
    """The server's trainer with a custom strategy (strategy.py).

    `TrainingAccess.resolve` has put the operator's copy into the job.
    """

    def __init__(self, prepare: Prepare) -> None:
        super().__init__(replace(prepare, job=replace(prepare.job, aggregator="fedavg")))
        self._strategy = import_factory(prepare.job.aggregator)()
        if self._folder is not None and self.prepared.records:
            try:
                restore_attributes(self._strategy, load_file(find_weights_file(self._folder)))
            except (ValueError, KeyError) as exc:
                raise make_resume_error(self._folder, exc) from exc

    def save(self, task: Save) -> None:
        """Save the state of the server and of the strategy. Raises OSError."""
        if self._folder is not None:
            self._aggregation.save(task, self._folder, pack_attributes(self._strategy))

    def run_strategy(self, task: RunStrategy) -> StrategyStep:
        """Run the strategy to its next step.

        Raises whatever it raises, and InvalidInput for an invalid step.
        """
        if task.start:
            weights, self._drawn = task.start
            self._round = self._strategy.run_round(weights.copy(), list(self._drawn))
            if not isinstance(self._round, Generator):
                raise InvalidInput(
                    "a strategy's run_round must be a generator: get the updates with `updates ="
                    " yield weights, clients`"
                )

        try:
            weights, clients = self._round.send(task.updates)
        except StopIteration as end:
            return StrategyStep(weights=self._check_weights(end.value))

        if not set() < set(clients) <= set(self._drawn):
            raise InvalidInput(
                f"a strategy must yield a list with some of the clients {', '.join(self._drawn)},"
                f" got {clients!r}"
            )
        return StrategyStep(weights=self._check_weights(weights), clients=tuple(map(str, clients)))

    def _check_weights(self, given: object) -> np.ndarray:
        weights = np.array(given, np.float32)
        if defect := find_defect(weights, self.prepared.num_parameters):
            raise InvalidInput(
                f"the strategy's weights are {defect}: expected {self.prepared.num_parameters}"
                " finite values"
            )
        return weights


def _take_first_weights(prepare: Prepare, num_parameters: int) -> Prepared:
    """The result of `prepare` before any checkpoint is read.

    Its `base` has the frozen values, which the clients do not train.
    """
    if prepare.role != "root":
        return Prepared(num_parameters=num_parameters)
    weights, frozen = prepare.read_start_weights()
    return Prepared(
        num_parameters=num_parameters,
        weights=weights,
        first_weights=weights,
        base=frozen if frozen.size else None,
    )
