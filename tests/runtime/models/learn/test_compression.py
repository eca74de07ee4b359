"""Tests of compressed versions of a trained network."""

from __future__ import annotations

import copy

import pytest
import torch
from msgspec.structs import replace
from torch import nn

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.learn.compression import FORMS, TrainedNetwork, lowres, slim
from drlctl.runtime.models.learn.counting import count_flops
from drlctl.runtime.models.learn.exits import add_exits
from drlctl.runtime.models.learn.train import use_seed
from drlctl.runtime.models.networks.pixels import LowResolution, PixelInput
from drlctl.runtime.models.spec.zoo import FitSpec
from tests.support.models.small_networks import (
    Residual,
    exit_accuracies,
    image,
    stripes,
    train_seeded,
)

FIT = FitSpec(epochs=3, batch_size=20, learning_rate=0.02, max_shift_pixels=0)
SHARES = {"robust": 1.0, "narrow": 1.4, "lowres": 0.3, "pruned": 0.5, "slim": 0.25}


def factory(width: float) -> nn.Module:
    """A residual network with two exits, and 32 channels at width 1."""
    return add_exits(Residual(channels=round(32 * width)), image(), count=1)


@pytest.fixture(scope="module")
def trained() -> TrainedNetwork:
    """The trained network at full width."""
    with use_seed(0):
        network = factory(1.0)
    train = stripes(300, 1)
    train_seeded(network, train, FIT)
    return TrainedNetwork(network=network, factory=factory, train=train, fit=FIT)


@pytest.mark.long
@pytest.mark.parametrize("form", FORMS)
def test_forms_are_smaller_and_still_right(trained: TrainedNetwork, form: str) -> None:
    """Each compressed network has no more FLOPs than expected, the same exits and good accuracy,
    and the original does not change.
    """
    before = copy.deepcopy(trained.network.state_dict())
    shares: list[float] = []
    network = FORMS[form](trained, shares.append)
    assert count_flops(network, image()) <= SHARES[form] * count_flops(trained.network, image())
    assert [tuple(branch.shape) for branch in network(image())] == [(1, 3)] * 2
    assert min(exit_accuracies(network, stripes(90, 2))) > 0.9
    assert all(
        torch.equal(value, before[name]) for name, value in trained.network.state_dict().items()
    )
    assert not network.training
    assert shares[-1] == 1.0


@pytest.mark.slow
def test_narrow_layer_needs_an_early_exit(trained: TrainedNetwork) -> None:
    """A network without early exits has no place for a narrow layer."""
    with pytest.raises(InvalidConfig, match="--exits 1 or more"):
        FORMS["narrow"](
            TrainedNetwork(
                network=Residual(), factory=lambda width: Residual(), train=trained.train, fit=FIT
            )
        )


@pytest.mark.slow
def test_the_seed_determines_the_narrow_layer(trained: TrainedNetwork) -> None:
    brief = replace(trained, train=stripes(40, 1))
    first, second = (FORMS["narrow"](brief).state_dict() for _ in range(2))
    torch.testing.assert_close(first, second)


def test_lower_resolution_averages_blocks() -> None:
    """A lower resolution is the mean of blocks, without incomplete ones."""
    image = torch.tensor([[[[0, 4, 9], [8, 8, 9], [9, 9, 9]]]], dtype=torch.uint8)
    assert LowResolution(nn.Identity())(image).tolist() == [[[[5.0]]]]


def test_pixels_become_shares_of_white() -> None:
    """Pixels 0 to 255 become 0 to 1."""
    torch.testing.assert_close(
        PixelInput(nn.Identity())(torch.tensor([0, 51, 255], dtype=torch.uint8)),
        torch.tensor([0.0, 0.2, 1.0]),
    )


@pytest.mark.slow
def test_networks_of_one_size_cannot_be_scaled_down(trained: TrainedNetwork) -> None:
    """Networks with a fixed input size are refused."""

    class Flat(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.linear = nn.Linear(144, 3)

        def forward(self, image: torch.Tensor) -> list[torch.Tensor]:
            return [self.linear(image.to(torch.float32).flatten(1))]

    flat = TrainedNetwork(
        network=Flat(), factory=lambda width: Flat(), train=trained.train, fit=FIT
    )
    with pytest.raises(InvalidConfig, match="Flat does not work at half"):
        lowres(flat)
    with pytest.raises(InvalidConfig, match="no width"):
        slim(flat)
