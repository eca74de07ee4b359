"""Tests of the digits data set and its network."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.models.datasets.digits import enlarge, load_splits
from drlctl.runtime.models.learn.train import Progress, train_network, use_seed
from drlctl.runtime.models.networks.digits import digits_cnn
from drlctl.runtime.models.spec.zoo import FitSpec, ModelSpec


def fit(spec: ModelSpec, train: Examples, progress: Progress) -> nn.Module:
    """The trained network of a specification."""
    with use_seed(spec.fit.seed):
        network = digits_cnn(**spec.arguments)
        train_network(network, train, spec.fit, progress=progress)
    return network


@pytest.fixture(scope="module")
def splits() -> dict[str, Examples]:
    """The data with seed 0."""
    return load_splits(0)


@pytest.mark.slow
def test_splits_are_sized_stratified_and_disjoint(splits: dict[str, Examples]) -> None:
    """The splits have 1100, 337 and 360 different images with the same shares of classes."""
    assert {name: len(part.labels) for name, part in splits.items()} == {
        "train": 1100,
        "validation": 337,
        "test": 360,
    }
    shares = [np.bincount(part.labels, minlength=10) / len(part.labels) for part in splits.values()]
    np.testing.assert_allclose(shares[1], shares[0], atol=0.005)
    np.testing.assert_allclose(shares[2], shares[0], atol=0.005)
    images = [image.tobytes() for part in splits.values() for image in part.images]
    assert len(set(images)) == 1797


def test_images_look_as_documented(splits: dict[str, Examples]) -> None:
    """Images are uint8 [N, 1, 1, 64, 64] with values from 0 to 255, and labels are int64."""
    train = splits["train"]
    assert train.images.shape == (1100, 1, 1, 64, 64)
    assert train.images.dtype == np.uint8
    assert train.images.min() == 0
    assert train.images.max() == 255
    assert train.labels.dtype == np.int64


@pytest.mark.slow
def test_same_seed_same_split(splits: dict[str, Examples]) -> None:
    """Splits depend on the seed only."""
    np.testing.assert_array_equal(load_splits(0)["test"].images, splits["test"].images)
    assert not np.array_equal(load_splits(1)["test"].labels, splits["test"].labels)


def test_enlarging_keeps_flat_areas() -> None:
    """Enlarging a constant image gives a constant image."""
    scans = np.stack([np.full((8, 8), 16.0), np.full((8, 8), 8.0), np.zeros((8, 8))])
    assert [sorted(set(image.ravel().tolist())) for image in enlarge(scans)] == [[255], [128], [0]]


@pytest.mark.slow
def test_every_exit_learns(splits: dict[str, Examples], tiny_spec: ModelSpec) -> None:
    """After a few epochs, every exit is better than chance."""
    told: list[float] = []
    spec = msgspec.structs.replace(
        tiny_spec, fit=FitSpec(epochs=5, learning_rate=0.02, max_shift_pixels=0)
    )
    network = fit(spec, splits["train"], told.append)
    with torch.no_grad():
        logits = network(torch.from_numpy(splits["test"].images[:, 0]))
    accuracies = [(branch.argmax(1).numpy() == splits["test"].labels).mean() for branch in logits]
    assert min(accuracies) > 0.25
    assert (told[-1], len(told)) == (1.0, 5 * (1100 // 32))


def test_shapes_of_the_digits_network() -> None:
    """Activations shrink from 16x32x32 to 128x2x2, and each exit has ten logits."""
    network = digits_cnn().eval()
    shapes: list[tuple[int, ...]] = []
    for stage in network.get_submodule("network.stages").children():
        stage.register_forward_hook(
            lambda module, inputs, output: shapes.append(tuple(output.shape[1:]))
        )

    with torch.no_grad():
        logits = network(torch.zeros((1, 1, 64, 64), dtype=torch.uint8))
    assert shapes == [
        (16, 32, 32),
        (32, 16, 16),
        (48, 8, 8),
        (64, 8, 8),
        (96, 4, 4),
        (96, 4, 4),
        (128, 2, 2),
    ]
    assert [tuple(branch.shape) for branch in logits] == [(1, 10)] * 3
