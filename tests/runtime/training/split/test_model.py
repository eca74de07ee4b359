"""Client model and server model of a split network."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from drlctl.runtime.errors import InvalidDecision, InvalidModel
from drlctl.runtime.models.networks.compact import compact_cnn
from drlctl.runtime.models.networks.digits import digits_cnn
from drlctl.runtime.training.common import flat
from drlctl.runtime.training.split.model import split_model

IMAGES = torch.from_numpy(
    np.random.default_rng(0).integers(0, 256, (4, 1, 12, 12)).astype(np.uint8)
)


def multi_exit() -> nn.Module:
    """Three stages with exits after the first and the last."""
    return digits_cnn(stages=(((3, 1),), ((4, 2),), ((5, 1),)), exits=((1, 0), (3, 0)))


def outputs(module: nn.Module, *inputs: torch.Tensor) -> list[torch.Tensor]:
    """The outputs as a list, for every kind of module."""
    out = module(*inputs)
    return [out] if isinstance(out, torch.Tensor) else list(out)


@pytest.mark.parametrize(
    ("network", "cut", "inputs"),
    [
        *((multi_exit(), cut, IMAGES) for cut in (1, 2, 3)),
        *((compact_cnn(width=0.25), cut, IMAGES) for cut in (1, 2, 3, 5)),
        (
            compact_cnn(width=0.25, pool=2),
            2,
            IMAGES.repeat_interleave(2, 2).repeat_interleave(2, 3),
        ),
    ],
)
def test_one_behind_the_other_is_the_network(
    network: nn.Module, cut: int, inputs: torch.Tensor
) -> None:
    """The logits of all exits are bit-identical, and every weight of the network is on exactly one
    side.
    """
    front, back = split_model(network, cut)
    for whole, halves in zip(
        outputs(network, inputs), outputs(back, *outputs(front, inputs)), strict=True
    ):
        torch.testing.assert_close(halves, whole, rtol=0, atol=0)

    assert flat.count_elements(front) + flat.count_elements(back) == flat.count_elements(network)
    flat.from_vector(front, flat.to_vector(front) + np.float32(1))
    flat.from_vector(back, flat.to_vector(back) + np.float32(1))
    assert {id(p) for half in (front, back) for p in half.parameters()} == {
        id(p) for p in network.parameters()
    }


def test_what_cannot_be_cut_is_refused() -> None:
    """An invalid cut, a side without trainable weights, shared weights, an unordered network."""
    for cut in (0, 4):
        with pytest.raises(InvalidDecision, match=r"must be in 1\.\.3"):
            split_model(multi_exit(), cut)
    with pytest.raises(InvalidDecision, match="nothing is left to train"):
        split_model(nn.Sequential(nn.Flatten(), nn.Linear(4, 2)), 1)
    shared = nn.Linear(4, 4)
    with pytest.raises(InvalidModel, match="share weights"):
        split_model(nn.Sequential(shared, nn.ReLU(), shared), 1)
    with pytest.raises(InvalidModel, match="Sequential"):
        split_model(nn.Linear(4, 4), 1)
