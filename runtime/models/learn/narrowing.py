"""Inserts a narrow (bottleneck) layer into a network.

The input image is hard to reconstruct from the features behind that layer.

    first layers -- narrow -|- wide again -- first early exit and other layers
                    (few channels, low resolution)

The cut is at the narrowest place, so that a device sends little. `drlctl profile --privacy`
measures what an attacker can rebuild.
"""

from __future__ import annotations

import copy

import torch
from torch import fx, nn
from torch.nn import functional

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.models.learn.exits import ExitHead
from drlctl.runtime.models.learn.transfer import mark_new

NUM_NARROW = 64
"""Number of channels at the narrowest place."""


class NarrowLayer(nn.Module):
    """Reduces feature maps [N, C, H, W] to a few channels and half the resolution.

    From these, it makes maps of the original shape again.
    """

    def __init__(self, num_channels: int) -> None:
        super().__init__()
        self.reduce = nn.Conv2d(num_channels, NUM_NARROW, 2, 2, bias=False)
        self.normalise = nn.BatchNorm2d(NUM_NARROW)
        self.clip = nn.ReLU6()
        self.widen = nn.Conv2d(NUM_NARROW, num_channels, 1)

    def forward(self, maps: torch.Tensor) -> torch.Tensor:
        """float32 [N, C, H, W] -> float32 [N, C, H, W]"""
        few = self.clip(self.normalise(self.reduce(maps)))
        return functional.interpolate(self.widen(few), size=maps.shape[2:], mode="nearest")


def add_narrow_layer(network: nn.Module) -> nn.Module:
    """A copy of the network with a narrow layer before its first early exit.

    The layers behind it are trained with it.

    Raises InvalidConfig for a network without early exits from `add_exits`, or if the first one is
    not at feature maps.
    """
    heads = {
        name: layer
        for name, layer in network.named_modules()
        if isinstance(layer, ExitHead) and layer.pooled
    }
    if not isinstance(network, fx.GraphModule) or not heads:
        raise InvalidConfig(
            "a narrow variant needs feature maps at an early exit; build the model with --exits 1"
            " or more"
        )

    narrowed: fx.GraphModule = copy.deepcopy(network)
    name, head = next(iter(heads.items()))
    (maps,) = next(iter(narrowed.graph.find_nodes(op="call_module", target=name))).all_input_nodes
    narrowed.add_submodule("narrow", mark_new(NarrowLayer(head.classify.in_features)))
    with narrowed.graph.inserting_after(maps):
        narrow = narrowed.graph.call_module("narrow", (maps,))

    maps.replace_all_uses_with(narrow, delete_user_cb=lambda user: user is not narrow)
    for node in list(narrowed.graph.nodes)[list(narrowed.graph.nodes).index(narrow) :]:
        if node.op == "call_module":
            narrowed.get_submodule(str(node.target)).requires_grad_(requires_grad=True)

    narrowed.recompile()
    return narrowed
