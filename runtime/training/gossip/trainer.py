"""Trainers of gossip and `local` jobs, in which peers take steps and the observer evaluates.

In gossip learning, peers train and average each other's models without a server. In a `local` job,
each peer trains alone. The observer is the node that only measures them. The consensus is the
weighted mean of the peers' models, and the consensus distance says how far they are from it. A
state's `vector` has a model's parameters, and its `weight` says how much that model counts in an
average.
"""

from __future__ import annotations

import functools

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.checkpoint import keep_trained
from drlctl.runtime.training.common.local import LocalTrainer, make_client_spec
from drlctl.runtime.training.common.network import ServerNetwork, make_job_network
from drlctl.runtime.training.common.tasks import AfterStep, Evaluated, Prepare, Prepared, Save
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.gossip.sum_weight import (
    compute_consensus,
    compute_consensus_distance,
    receive,
)
from drlctl.runtime.training.gossip.tasks import Assess, GossipDone, GossipSteps


class PeerTrainer:
    """A peer's network and examples."""

    def __init__(self, prepare: Prepare, after_step: AfterStep) -> None:
        job = prepare.job
        network = make_job_network(job)
        self._prepare = prepare
        self._after_step = after_step
        self._local = LocalTrainer(
            network, load_job_data(job).part(prepare.client), make_client_spec(job, prepare.client)
        )
        self.prepared = Prepared(
            num_parameters=flat.count_elements(network), num_examples=self._local.num_examples
        )

    def time_step(self) -> float:
        """Duration of a local step, measured without changing the weights."""
        return self._local.time_step()

    def gossip_steps(self, task: GossipSteps) -> GossipDone:
        """Average the received messages into the weights, then train.

        Saves the weights of the last round.

        Raises the errors of `LocalTrainer.run`, and OSError.
        """
        state = functools.reduce(receive, task.incoming, task.state)
        result = self._local.run(state.vector, task.tau, self._after_step)
        vector = np.add(state.vector, result.update, dtype=np.float32)
        if self._prepare.folder is not None and task.round >= self._prepare.job.rounds:
            keep_trained(self._prepare.folder, vector)
        return GossipDone(state=replace(state, vector=vector), loss=result.loss)


class ObserverTrainer:
    """The observer's network and the test split."""

    def __init__(self, prepare: Prepare) -> None:
        job = prepare.job
        self._is_local = job.architecture == "local"
        self._server = ServerNetwork(prepare)
        weights = flat.to_vector(self._server.network)
        self.prepared = Prepared(num_parameters=len(weights), weights=weights)

    def assess(self, task: Assess) -> Evaluated:
        """Measure the consensus distance, and the accuracy and loss of the peers' mean weights.

        The distance covers the trained parameters. In a `local` job, each peer is evaluated
        separately, and the results are averaged.
        """
        if self._is_local:
            vectors = [state.vector for state in task.states]
        else:
            vectors = [compute_consensus(task.states).astype(np.float32)]

        accuracy, loss = np.mean(
            [self._server.evaluate(vector) for vector in vectors], axis=0
        ).tolist()
        num_trained = flat.count_trainable(self._server.network)
        trained = [replace(state, vector=state.vector[:num_trained]) for state in task.states]
        return Evaluated(
            accuracy=accuracy,
            test_loss=loss,
            consensus_distance=compute_consensus_distance(trained),
        )

    def save(self, task: Save) -> None:
        """Write no checkpoint, because the peers have the job's state.

        A restarted observer begins the job anew.
        """
