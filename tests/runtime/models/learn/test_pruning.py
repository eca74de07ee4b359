"""Tests of structured pruning."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.learn.counting import count_flops, count_parameters
from drlctl.runtime.models.learn.exits import add_exits
from drlctl.runtime.models.learn.pruning import prune, remove_channels
from tests.support.models.small_networks import Residual, image, random_norms


def network() -> nn.Module:
    """Residual blocks with depthwise convolutions, and three exits."""
    return random_norms(add_exits(Residual(channels=32), image(), count=2))


@pytest.mark.slow
@pytest.mark.parametrize(("has_norms", "share"), [(True, 0.7), (False, 0.5), (False, 0.3)])
def test_work_is_cut_to_the_share_asked_for(*, has_norms: bool, share: float) -> None:
    """The pruned network has at most the given share of the FLOPs, and the same outputs."""
    before = network()
    for name, module in list(before.named_modules()):
        if isinstance(module, nn.BatchNorm2d) and not has_norms:
            before.set_submodule(name, nn.Identity())

    smaller = prune(before, image(), flops_share=share, round_to=1)
    ratio = count_flops(smaller, image()) / count_flops(before, image())
    assert share - 0.15 < ratio <= share
    assert count_parameters(smaller) < count_parameters(before)
    assert [branch.shape for branch in smaller(image())] == [
        branch.shape for branch in before(image())
    ]
    assert {name for name, _ in smaller.named_buffers()} == {
        name for name, _ in before.named_buffers()
    }


def test_the_network_itself_is_left_alone() -> None:
    """Pruning does not change the original network."""
    before = network()
    expected = copy.deepcopy(before.state_dict())
    remove_channels(before, image(), ratio=0.5, importance="l1")
    assert all(torch.equal(value, expected[name]) for name, value in before.state_dict().items())


def test_both_ends_of_a_skip_and_depthwise_filters_lose_together() -> None:
    """The layers of a block keep matching numbers of channels."""
    smaller = remove_channels(network(), image(), ratio=0.4, importance="batch_norm")
    for block in ("first", "second"):
        inner, outer = (smaller.get_submodule(f"{block}.{name}") for name in ("inner", "outer"))
        assert isinstance(inner, nn.Conv2d)
        assert isinstance(outer, nn.Conv2d)
        assert (
            inner.groups
            == inner.in_channels
            == inner.out_channels
            == outer.in_channels
            == outer.out_channels
        )


def test_dead_channels_go_first_and_nothing_changes() -> None:
    """Channels with scale and offset 0 are removed first, which does not change the output."""
    layers = nn.Sequential(
        nn.Conv2d(1, 8, 3),
        nn.BatchNorm2d(8),
        nn.ReLU(),
        nn.Conv2d(8, 16, 3),
        nn.BatchNorm2d(16),
        nn.ReLU(),
    )
    chain = random_norms(
        nn.Sequential(
            *layers,
            nn.Conv2d(16, 16, 3),
            nn.ReLU(),
            nn.AdaptiveAvgPool2d(1),
            nn.Flatten(),
            nn.Linear(16, 3),
        )
    )
    with torch.no_grad():
        for norm, dead in ((chain[1], [1, 4, 6, 7]), (chain[4], list(range(8)))):
            norm.weight[dead], norm.bias[dead] = 0.0, 0.0
            norm.weight.abs_()

    extended = add_exits(chain, torch.zeros(1, 1, 12, 12), count=1)
    smaller = remove_channels(
        extended, torch.zeros(1, 1, 12, 12), ratio=0.5, importance="batch_norm"
    )
    kept = [module.out_channels for module in smaller.modules() if isinstance(module, nn.Conv2d)]
    assert kept == [4, 8, 16]
    images = torch.rand(5, 1, 12, 12)
    torch.testing.assert_close(smaller(images), extended(images), rtol=1e-4, atol=1e-5)


def test_widths_are_rounded_to_blocks() -> None:
    """Numbers of channels stay multiples of 8."""
    smaller = remove_channels(network(), image(), ratio=0.4, importance="l1", round_to=8)
    assert count_parameters(smaller) < count_parameters(network())
    assert all(
        module.out_channels % 8 == 0
        for module in smaller.modules()
        if isinstance(module, nn.Conv2d)
    )


@pytest.mark.slow
def test_impossible_shares_are_refused() -> None:
    """A share that would remove a whole layer is refused."""
    with pytest.raises(InvalidConfig, match="increase flops_share"):
        prune(network(), image(), flops_share=0.001)


class Reshaping(nn.Module):
    """A network with a constant shape in a reshape."""

    def __init__(self) -> None:
        super().__init__()
        self.conv = nn.Conv2d(1, 8, 3, padding=1)
        self.lstm = nn.LSTM(12, 6, batch_first=True)
        self.classify = nn.Linear(8 * 12 * 6, 3)

    def forward(self, image: torch.Tensor) -> list[torch.Tensor]:
        """uint8 [N, 1, 12, 12] -> logits of one exit"""
        rows, _ = self.lstm(self.conv(image.to(torch.float32)).reshape(-1, 8 * 12, 12))
        return [self.classify(rows.reshape(-1, 8 * 12 * 6))]


@pytest.mark.slow
def test_networks_that_cannot_be_pruned_say_so() -> None:
    """Networks with constant shapes are refused."""
    with pytest.raises(InvalidConfig, match="cannot be pruned"):
        remove_channels(Reshaping(), image(), ratio=0.5, importance="l1")
