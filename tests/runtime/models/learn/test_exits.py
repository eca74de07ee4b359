"""Tests of adding exits to networks."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.learn.counting import count_flops
from drlctl.runtime.models.learn.exits import ExitPlace, _list_places, _trace, add_exits
from tests.support.models.small_networks import Residual, image, random_norms


def find_places(module: nn.Module, example: torch.Tensor) -> list[ExitPlace]:
    """The places where `add_exits` can add an exit, in order."""
    traced, run = _trace(module, example)
    return _list_places(traced.graph, run)


def chain() -> nn.Module:
    """Convolutions followed by linear layers."""
    features = [
        nn.Conv2d(1, 4, 3),
        nn.BatchNorm2d(4),
        nn.ReLU(inplace=True),
        nn.Conv2d(4, 8, 3),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
    ]
    return nn.Sequential(
        *features, nn.Linear(32, 16), nn.ReLU(), nn.Linear(16, 16), nn.ReLU(), nn.Linear(16, 5)
    )


IMAGES = torch.rand((6, 1, 8, 8), generator=torch.Generator().manual_seed(0))


def images() -> torch.Tensor:
    """A batch of images for the residual network."""
    return torch.randint(0, 256, (5, 1, 12, 12), generator=torch.Generator().manual_seed(0)).to(
        torch.uint8
    )


@pytest.mark.slow
@pytest.mark.parametrize("at", [1, 2, 3])
def test_last_exit_is_the_network(at: int) -> None:
    """The last exit gives the logits of the original network."""
    for network, batch in ((chain().eval(), IMAGES), (random_norms(Residual()), images())):
        logits = add_exits(network, batch[:1], count=at)(batch)
        assert [tuple(branch.shape) for branch in logits] == [(len(batch), logits[-1].shape[1])] * (
            at + 1
        )
        torch.testing.assert_close(logits[-1], network(batch), rtol=0, atol=0)


def test_places_of_a_chain() -> None:
    """There is one possible place between two layers with weights, after activation and pooling.

    Operations: 2*9*4*36 = 2592, 2*9*4*8*16 = 9216, 2*32*16 = 1024, 2*16*16 = 512, 2*16*5 = 160.
    """
    places = find_places(chain(), IMAGES[:1])
    assert [place.shape for place in places] == [(1, 4, 6, 6), (1, 8, 2, 2), (1, 16)]
    done = [2592, 2592 + 9216, 2592 + 9216 + 1024]
    assert [place.compute_fraction for place in places] == pytest.approx(
        [flops / 13504 for flops in done]
    )


def test_places_inside_a_skip_do_not_exist() -> None:
    """Exits are possible only between blocks, not inside a skip connection."""
    assert [place.node.name for place in find_places(Residual(), image())] == [
        "stem_2",
        "relu_1",
        "down_2",
    ]


def test_exits_are_spread_over_the_compute() -> None:
    """A number of exits is spread evenly over the FLOPs."""
    names = [place.node.name for place in find_places(chain(), IMAGES[:1])]
    for at, expected in ((1, names[:1]), (2, names[:2]), (3, names)):
        network = add_exits(chain(), IMAGES[:1], count=at)
        heads = [
            node.args[0].name
            for node in network.graph.nodes
            if str(node.target).startswith("exit_head")
        ]
        assert heads == expected


def test_exits_need_only_their_prefix() -> None:
    """An exit's logits and gradients depend only on the layers before it."""
    network = add_exits(Residual(), images()[:1], count=1).eval()
    before = network(images())
    later = [
        parameter
        for name, parameter in network.named_parameters()
        if name.startswith(("down", "second", "classify"))
    ]
    with torch.no_grad():
        for parameter in later:
            parameter.fill_(float("nan"))

    after = network(images())
    torch.testing.assert_close(after[0], before[0], rtol=0, atol=0)
    assert after[1].isnan().all()
    after[0].sum().backward()
    assert network.get_parameter("stem.0.weight").grad is not None
    assert all(parameter.grad is None for parameter in later)


def test_weights_are_shared_and_the_network_untouched() -> None:
    """The network with exits shares the original's weights, and the original does not change."""
    network = Residual().train()
    parameters = set(network.parameters())
    extended = add_exits(network, image(), count=1)
    assert parameters < set(extended.parameters())
    assert extended.training
    assert network.training
    assert isinstance(network(images()), torch.Tensor)
    assert count_flops(extended, image()) - count_flops(network, image()) == 2 * 16 * 3


def test_seed_draws_the_classifiers() -> None:
    """The exits' initial weights depend on the seed only, and the caller's random state stays the
    same.
    """
    network = Residual()
    torch.manual_seed(3)
    expected = torch.rand(2)
    torch.manual_seed(3)
    first, again, other = (
        add_exits(network, image(), count=1, seed=seed).exit_head_0.classify.weight
        for seed in (1, 1, 2)
    )
    assert torch.equal(torch.rand(2), expected)
    assert torch.equal(first, again)
    assert not torch.equal(first, other)


class Branching(nn.Module):
    """A network whose control flow depends on values."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """[N, C] -> [N, C]"""
        return x if x.sum() > 0 else -x


def test_what_cannot_have_exits_says_why() -> None:
    """The error says why exits cannot be added."""
    with pytest.raises(InvalidConfig, match="cannot be traced"):
        add_exits(Branching(), torch.ones(1, 2), count=1)
    with pytest.raises(InvalidConfig, match="one tensor of logits"):
        add_exits(add_exits(Residual(), image(), count=1), image(), count=1)
    with pytest.raises(InvalidConfig, match=r"places for 1\.\.3"):
        add_exits(Residual(), image(), count=4)
