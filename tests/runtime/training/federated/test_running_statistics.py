"""Running statistics of batch normalisation are averaged between clients, and never treated as
gradients.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidCheckpoint, InvalidInput, InvalidTensor
from drlctl.runtime.messages import (
    Contribution,
    DataSpec,
    FitJob,
    LocalSpec,
    PrivacyConfig,
    UpdateHeader,
)
from drlctl.runtime.models.datasets import load_dataset
from drlctl.runtime.training.aggregation import find_aggregator
from drlctl.runtime.training.aggregation.update import Update
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.local import LocalTrainer
from drlctl.runtime.training.common.network import evaluate_network, make_job_network
from drlctl.runtime.training.compress import COMPRESSORS
from drlctl.runtime.training.compress.interface import CompressorState, save_state
from drlctl.runtime.training.federated.aggregation import Aggregation
from drlctl.runtime.training.federated.tasks import Aggregate, Decode, Decoded
from drlctl.runtime.training.federated.update_codec import MEMORY_NAME, UpdateCodec
from drlctl.runtime.training.gossip.sum_weight import GossipState
from drlctl.runtime.training.gossip.tasks import Assess
from drlctl.runtime.training.gossip.trainer import ObserverTrainer
from drlctl.runtime.transport.codecs.payload import Payload, pack, unpack
from tests.support.training.facts import make_prepare
from tests.support.training.updates import updates_of
from tests.support.training.wires import make_job

TRAINED, SIZE = 40, 43
"""Values that have gradients, and all values: three are running statistics."""


def normalised_network() -> nn.Module:
    """Two convolutions with batch normalisation, for 64 x 64 pixels averaged to 8 x 8."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        layers = [
            nn.Conv2d(1, 16, 3, padding=1),
            nn.BatchNorm2d(16),
            nn.ReLU(),
            nn.Conv2d(16, 32, 3, padding=1),
            nn.BatchNorm2d(32),
        ]
        return nn.Sequential(
            _Pixels(), *layers, nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(512, 10)
        )


class _Pixels(nn.Module):
    def forward(self, image: torch.Tensor) -> torch.Tensor:
        return nn.functional.avg_pool2d(image.float() / 255, 8)


@pytest.mark.long
@pytest.mark.parametrize("name", ["fedadam", "fedavg", "fedavgm", "norm_clipped"])
def test_a_network_with_batch_normalisation_learns_under_every_server_optimiser(name: str) -> None:
    """Three clients, ten rounds of ten steps, on scanned digits."""
    splits = load_dataset("digits").splits
    train, evaluated = splits["train"], normalised_network()
    weights: np.ndarray = flat.to_vector(evaluated)
    parts = np.array_split(np.random.default_rng(0).permutation(len(train.labels)), 3)
    spec = LocalSpec(learning_rate=0.05, batch_size=32)
    clients = [
        LocalTrainer(
            normalised_network(),
            Examples(images=train.images[part], labels=train.labels[part]),
            spec,
        )
        for part in parts
    ]
    aggregator = find_aggregator(name)
    state = aggregator.start(weights.size)
    for _ in range(10):
        updates = updates_of(np.stack([client.run(weights, 10).update for client in clients]))
        weights, state = aggregator.aggregate(
            weights, updates, state, flat.count_trainable(evaluated)
        )

    flat.from_vector(evaluated, weights)
    assert evaluate_network(evaluated, splits["test"])[0] > 0.9


def test_the_vector_has_weights_and_running_statistics() -> None:
    """The count of batches is not in the vector."""
    network = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3))
    assert (flat.count_trainable(network), flat.to_vector(network).size) == (15, 21)


def test_everything_inside_a_frozen_module_is_left_out() -> None:
    """Also a normalisation layer without parameters."""
    network = nn.Sequential(
        nn.Sequential(nn.Linear(2, 3), nn.Sequential(nn.BatchNorm1d(3, affine=False))),
        nn.Linear(3, 1),
    )
    assert flat.count_elements(network) == 9 + 6 + 4
    network[0].requires_grad_(requires_grad=False)
    assert flat.count_elements(network) == 4


def exchange(compressor: str) -> UpdateCodec:
    """A node's codec."""
    return UpdateCodec(FitJob(compressor=compressor), SIZE, TRAINED, 1)


def sent(
    sender: UpdateCodec, update: np.ndarray, number: int, compressor: str
) -> tuple[Contribution, Payload]:
    """An encoded update."""
    written = sender.write(update, None, number=number, sent_round=number - 1)
    header = UpdateHeader(client="a", round=number, num_examples=1)
    return Contribution(header=header, parameters=written.parameters), written.payload


def read(receiver: UpdateCodec, contribution: Contribution, payload: Payload) -> Decoded:
    """The decoded update."""
    return receiver.read(Decode(contribution=contribution, payload=payload))


@pytest.mark.parametrize("compressor", COMPRESSORS)
def test_statistics_cross_a_link_as_they_are(compressor: str) -> None:
    """With every compressor and in every round. They do not enter the compressor's state."""
    sender, receiver = exchange(compressor), exchange(compressor)
    rng = np.random.default_rng(0)
    for number in range(1, 4):
        update = rng.normal(size=SIZE).astype(np.float32)
        update[TRAINED:] *= 1000.0
        decoded = read(receiver, *sent(sender, update, number, compressor)).update
        assert decoded is not None
        np.testing.assert_array_equal(decoded.delta[TRAINED:], update[TRAINED:])
        assert np.abs(decoded.delta[:TRAINED]).max() < 100.0


def test_statistics_that_are_none_are_refused() -> None:
    """Missing, of another length or type, or not finite.

    The sender also refuses statistics that are not finite.
    """
    sender, receiver = exchange("identity"), exchange("identity")
    contribution, payload = sent(sender, np.ones(SIZE, np.float32), 1, "identity")
    frame = unpack(payload).tensors[0]
    bad = [
        np.ones(2, np.float32),
        np.ones(3, np.int32),
        np.float32([1, 2, np.nan]),
        np.float32([1, 2, np.inf]),
    ]
    for tensors in ([], [frame], *([frame, each] for each in bad)):
        with pytest.raises(InvalidInput, match="running statistics are"):
            read(receiver, contribution, pack(tensors))

    with pytest.raises(InvalidTensor, match="infinities or NaN"):
        sent(sender, np.append(np.zeros(SIZE - 1, np.float32), np.float32(np.nan)), 2, "identity")


def test_a_saved_memory_is_used_again(tmp_path: Path) -> None:
    """The state of another network is refused."""
    residual = np.zeros(TRAINED, np.float32)
    residual[3] = 7.0
    (tmp_path / MEMORY_NAME).write_bytes(
        save_state(CompressorState(num_elements=TRAINED, round_number=4, residual=residual))
    )
    sender = exchange("topk1+ef")
    sender.restore(tmp_path)
    decoded = read(
        exchange("topk1+ef"), *sent(sender, np.zeros(SIZE, np.float32), 5, "topk1+ef")
    ).update
    assert decoded is not None
    assert (np.flatnonzero(decoded.delta).tolist(), decoded.delta[3]) == ([3], 7.0)
    (tmp_path / MEMORY_NAME).write_bytes(save_state(CompressorState(num_elements=SIZE + 1)))
    with pytest.raises(
        InvalidCheckpoint, match=f"{SIZE + 1} values, expected {TRAINED}; remove it"
    ):
        sender.restore(tmp_path)


def with_statistics(trained: np.ndarray, statistics: np.ndarray) -> tuple[Update, ...]:
    """Updates with gradients and statistics."""
    return tuple(updates_of(np.concatenate([trained, statistics], axis=1).astype(np.float32)))


def test_statistics_have_no_part_in_drift() -> None:
    """Clients have equal gradients and different means."""
    updates = with_statistics(np.ones((2, TRAINED)), np.array([[9, 9, 9], [-9, -9, -9]]))
    server = Aggregation(FitJob(), SIZE, num_trained=TRAINED)
    combined = server.combine(Aggregate(weights=np.zeros(SIZE, np.float32), updates=updates))
    assert combined.drift == pytest.approx(0.0, abs=1e-9)
    np.testing.assert_array_equal(combined.weights, [1.0] * TRAINED + [0.0] * 3)


def test_statistics_have_no_part_in_the_consensus_distance() -> None:
    """Peers with equal weights and different statistics have distance 0."""
    job = make_job("gossip", 2)
    observer = ObserverTrainer(
        make_prepare(job=job, role="observer", node="cloud", client=-1, slowdown=1.0)
    )
    start = observer.prepared.weights
    assert start is not None
    other = start.copy()
    other[flat.count_trainable(make_job_network(job)) :] += 1.0
    states = tuple(GossipState(weight=0.5, vector=vector) for vector in (start, other))
    assert observer.assess(Assess(states=states)).consensus_distance == 0.0


def test_privacy_clips_statistics_on_their_own() -> None:
    """Large statistics do not reduce the gradient, and the whole update stays within the bound."""
    job = FitJob(
        privacy=PrivacyConfig(max_norm=1.0, noise_multiplier=0.0, sampling_fraction=1.0),
        data=DataSpec(num_clients=1),
    )
    server = Aggregation(job, SIZE, num_trained=TRAINED)
    updates = with_statistics(np.ones((1, TRAINED)), np.array([[1e6, 0, 0]]))
    private = server.combine(Aggregate(weights=np.zeros(SIZE, np.float32), updates=updates)).weights
    assert np.linalg.norm(private) == pytest.approx(1.0, rel=1e-6)
    np.testing.assert_allclose(private[:TRAINED], np.sqrt(0.5 / TRAINED), rtol=1e-6)
