"""Transfer learning: reused layers stay frozen, and only the rest is trained and sent."""

from __future__ import annotations

import numpy as np
import torch
from torch import nn

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.messages import LocalSpec, ModelFacts, TensorSpec
from drlctl.runtime.models.networks.compact import compact_cnn
from drlctl.runtime.models.networks.digits import digits_cnn
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.common.layers import list_layer_names
from drlctl.runtime.training.common.local import LocalTrainer
from drlctl.runtime.training.common.watched_step import WatchedStep


def network(num_classes: int, seed: int) -> nn.Sequential:
    """A body of two layers, and a head for `num_classes` classes."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return nn.Sequential(
            nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU()), nn.Linear(8, num_classes)
        )


def drawn_examples() -> Examples:
    """Two separable classes."""
    rng = np.random.default_rng(0)
    labels = rng.integers(0, 2, 40)
    return Examples(
        images=(rng.normal(size=(40, 1, 4)) + 2 * labels[:, None, None]).astype(np.float32),
        labels=labels,
    )


def test_the_base_is_reused_and_never_moves() -> None:
    """After training another task, the body has the base's weights and statistics.

    The vector has only the head.
    """
    base, student = network(5, seed=1), network(2, seed=1)
    student[0].requires_grad_(requires_grad=False)
    start = flat.to_vector(student)
    assert start.size == 18
    result = LocalTrainer(student, drawn_examples(), LocalSpec(learning_rate=0.1)).run(start, 20)
    assert np.abs(result.update).max() > 0
    for expected, got in zip(
        base[0].state_dict().values(), student[0].state_dict().values(), strict=True
    ):
        torch.testing.assert_close(got, expected, atol=0, rtol=0)


def test_layers_are_counted_from_below_through_wrappers_and_lists() -> None:
    """For a plain network, a wrapped one, and one with exits.

    Modules without parameters are not layers.
    """
    assert list_layer_names(network(2, seed=1)) == ("0", "1")
    assert list_layer_names(compact_cnn(width=0.25)) == (
        "network.0",
        "network.1",
        "network.2",
        "network.5",
    )
    staged = digits_cnn(stages=[[[2, 1]], [[3, 1]]], exits=[[1, 0], [2, 0]])
    assert list_layer_names(staged) == (
        "network.stages.0",
        "network.stages.1",
        "network.heads.0",
        "network.heads.1",
    )


def test_early_exits_do_not_count_among_the_lowest_layers() -> None:
    staged = digits_cnn(stages=[[[2, 1]], [[3, 1]]], exits=[[1, 0], [2, 0]])
    image = TensorSpec(shape=(1, 1, 64, 64), dtype="uint8")
    facts = ModelFacts(version="", input=image, outputs=(0, 1))
    batch = torch.randint(256, (2, 1, 64, 64), dtype=torch.uint8)
    step = WatchedStep(staged, facts, batch, "staged")
    assert step.list_layers() == ["network.stages.0", "network.stages.1", "network.heads.1"]
    assert step.trained_outputs == ((0, False), (1, False))
