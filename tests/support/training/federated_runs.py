"""Recorded runs of FedAvg in one process.

They use 8x8 digits, a small network, and label-skewed clients (Dirichlet 0.5).
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.messages import LocalSpec, RoundRecord, UpdateHeader
from drlctl.runtime.models.datasets import load_dataset
from drlctl.runtime.training.aggregation import find_aggregator
from drlctl.runtime.training.aggregation.update import Update, Vector
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.local import LocalTrainer
from drlctl.runtime.training.data.partition import dirichlet
from drlctl.runtime.training.profile.recording import Recording

LEARNING_RATE, BATCH_SIZE = 0.05, 16


@lru_cache
def scans(split: str) -> Examples:
    """The digits at their original 8x8 resolution, centred, float32 [N, 1, 64]."""
    examples = load_dataset("digits").splits[split]
    small = (
        examples.array[:, 0, 0].reshape(-1, 8, 8, 8, 8).mean(axis=(2, 4), dtype=np.float32) / 64 - 1
    )
    return Examples(images=small.reshape(-1, 1, 64), labels=examples.labels)


def network(hidden_size: int) -> nn.Sequential:
    """A network with fixed initial weights."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(64, hidden_size), nn.ReLU(), nn.Linear(hidden_size, 10))


def evaluate(weights: np.ndarray, hidden_size: int) -> tuple[float, float]:
    """Loss and accuracy of the global weights on all clients' examples."""
    model, examples = network(hidden_size), scans("train")
    flat.from_vector(model, weights)
    with torch.no_grad():
        logits, labels = model(torch.tensor(examples.array[:, 0])), torch.tensor(examples.labels)
        loss = functional.cross_entropy(logits, labels).item()
        accuracy = (logits.argmax(1) == labels).double().mean().item()
    return loss, accuracy


def record_run(
    taus: Sequence[int], *, seed: int = 0, num_clients: int = 8, hidden_size: int = 32
) -> Recording:
    """Run FedAvg with these numbers of local steps in its rounds."""
    examples = scans("train")
    partition = dirichlet(examples.labels, num_clients, 0.5, np.random.default_rng(seed))
    parts = [
        Examples(images=examples.images[own], labels=examples.labels[own]) for own in partition
    ]
    specs = [
        LocalSpec(learning_rate=LEARNING_RATE, batch_size=BATCH_SIZE, seed=100 * seed + client)
        for client in range(num_clients)
    ]
    trainers = [
        LocalTrainer(network(hidden_size), part, spec)
        for part, spec in zip(parts, specs, strict=True)
    ]
    aggregator = find_aggregator("fedavg")
    weights: Vector = flat.to_vector(network(hidden_size))
    state = aggregator.start(weights.size)
    initial_loss = evaluate(weights, hidden_size)[0]
    rounds = []
    for number, tau in enumerate(taus):
        began_s = time.perf_counter()
        updates, losses = [], []
        for client, trainer in enumerate(trainers):
            result = trainer.run(weights, tau)
            header = UpdateHeader(
                client=f"c{client}",
                round=number,
                num_examples=result.num_examples,
                num_local_steps=tau,
            )
            updates.append(Update(header=header, delta=result.update))
            losses.append(result.loss)

        compute_s = (time.perf_counter() - began_s) / num_clients
        weights, state = aggregator.aggregate(weights, updates, state)
        loss, accuracy = evaluate(weights, hidden_size)
        up_bytes = num_clients * weights.nbytes
        rounds.append(
            RoundRecord(
                round=number + 1,
                tau=tau,
                at_s=0.0,
                clients=tuple(update.header.client for update in updates),
                loss=float(np.mean(losses)),
                test_loss=loss,
                accuracy=accuracy,
                compute_s=compute_s,
                transfer_s=0.0,
                waiting_s=0.0,
                up_bytes=(up_bytes, 0),
                down_bytes=(up_bytes, 0),
            )
        )
    return Recording(initial_loss=initial_loss, rounds=tuple(rounds))
