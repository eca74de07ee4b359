"""Tests of gradient coding: any n - s clients give the update of all data."""

from __future__ import annotations

import itertools

import numpy as np
import pytest
import torch

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import (
    DataSpec,
    FitJob,
    LocalSpec,
    NetworkSpec,
    Round,
    StragglerSpec,
    TauSpec,
    UpdateHeader,
)
from drlctl.runtime.models.learn.train import compute_loss
from drlctl.runtime.training.aggregation.gradient_code import decode, make_encoding
from drlctl.runtime.training.aggregation.update import Update
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.network import make_job_network
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.federated.server_trainer import ServerTrainer
from drlctl.runtime.training.federated.tasks import Aggregate, Decode, LocalSteps
from drlctl.runtime.training.federated.trainer import ClientTrainer
from drlctl.runtime.training.trainers import make_trainer
from drlctl.runtime.transport.codecs.payload import pack
from tests.support.training.facts import add_facts, make_prepare

SIZES = [(2, 1), (3, 1), (4, 1), (4, 2), (4, 3), (5, 2), (8, 1)]


@pytest.mark.parametrize(("num_clients", "tolerated"), SIZES)
def test_every_choice_of_missing_clients_gives_the_sum(num_clients: int, tolerated: int) -> None:
    """Each client holds s + 1 parts, and the sum is exact to 1e-6 whoever is missing."""
    factors = make_encoding(num_clients, tolerated)
    assert (np.count_nonzero(factors, axis=1) == tolerated + 1).all()
    parts = np.random.default_rng(0).standard_normal((num_clients, 50))
    sent = (factors @ parts).astype(np.float32)
    for places in itertools.combinations(range(num_clients), num_clients - tolerated):
        found = decode([update(str(place), sent[place]) for place in places], places, factors)
        np.testing.assert_allclose(found.delta, parts.sum(axis=0), atol=1e-6 * np.abs(parts).sum())


def test_too_few_answers_are_refused() -> None:
    """Without n - s answers the sum is unknown."""
    with pytest.raises(InvalidInput, match=r"clients \[0, 1\] of 4 do not give the sum"):
        decode([update("a", np.zeros(1, np.float32))] * 2, (0, 1), make_encoding(4, 1))


@pytest.mark.slow
@pytest.mark.parametrize("tolerated", [1, 2])
def test_one_step_is_the_gradient_of_the_whole_batch(tolerated: int) -> None:
    """Clients and server of a job with one step on all examples: for every choice of missing
    clients, the new weights are those of one step with the gradient over all data, to 1e-6.
    """
    num_clients, rate = 4, 0.1
    job = FitJob(
        network=NetworkSpec(factory="drlctl.runtime.models.networks.compact:compact_mlp"),
        data=DataSpec(num_clients=num_clients, examples_per_client=40),
        local=LocalSpec(learning_rate=rate, batch_size=40),
        tau=TauSpec(tau=1),
        stragglers=StragglerSpec(tolerated=tolerated),
    )
    server = trainer(job, -1)
    weights = server.prepared.weights
    assert weights is not None
    sent = []
    for client in range(num_clients):
        steps = LocalSteps(order=Round(round=1, tau=1), weights=pack([weights]), sent_round=-1)
        done = trainer(job, client).local_steps(steps)
        decoded = server.decode(Decode(contribution=done.contribution, payload=done.payload))
        assert decoded.update is not None
        sent.append(decoded.update)

    expected = weights[: server.num_trained] - rate * whole_gradient(job)
    for places in itertools.combinations(range(num_clients), num_clients - tolerated):
        task = Aggregate(
            weights=weights, updates=tuple(sent[place] for place in places), code_rows=places
        )
        found = server.aggregate(task).weights
        assert found is not None
        np.testing.assert_allclose(found[: len(expected)], expected, rtol=0, atol=1e-6)


def whole_gradient(job: FitJob) -> np.ndarray:
    """The gradient of the mean loss over the examples of all clients."""
    job = add_facts(job)
    data, network = load_job_data(job), make_job_network(job)
    parts = [data.part(client) for client in range(job.data.num_clients)]
    inputs = torch.tensor(np.concatenate([part.array[:, 0] for part in parts]))
    network.train()
    torch.autograd.backward(
        compute_loss(network, inputs, torch.tensor(np.concatenate([part.labels for part in parts])))
    )
    return flat.read_gradients(network)


def trainer(job: FitJob, client: int) -> ClientTrainer | ServerTrainer:
    """The trainer of a client, or of the server for -1."""
    role = "root" if client < 0 else "client"
    made = make_trainer(
        make_prepare(job=job, role=role, node=f"{role}-{client}", client=client, slowdown=1.0),
        lambda *_: None,
    )
    assert isinstance(made, ClientTrainer | ServerTrainer)
    return made


def update(client: str, delta: np.ndarray) -> Update:
    """An update with these values."""
    return Update(header=UpdateHeader(client=client, round=1, num_examples=1), delta=delta)
