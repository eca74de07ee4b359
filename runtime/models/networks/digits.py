"""The network of the model `digits-cnn`: seven stages of 3x3 convolutions with three exits."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn

from drlctl.runtime.models.networks.blocks import conv_norm
from drlctl.runtime.models.networks.pixels import PixelInput

STAGES = (
    ((16, 2), (16, 1)),
    ((32, 2), (32, 1), (32, 1)),
    ((48, 2), (48, 1), (48, 1), (48, 1)),
    ((64, 1), (64, 1), (64, 1)),
    ((64, 1), (64, 1), (96, 2)),
    ((96, 1), (96, 1), (96, 1)),
    ((128, 1), (128, 2)),
)
"""(channels, stride) of each convolution, stage by stage."""
EXITS = ((3, 3), (5, 3), (7, 0))
"""(number of stages before it, rank) of each exit.

The classifier has a bottleneck of `rank` features, or none if it is 0.
"""


class Head(nn.Module):
    """Global average pooling and a linear classifier, with a bottleneck unless `rank` is 0."""

    def __init__(self, in_channels: int, num_classes: int, rank: int) -> None:
        super().__init__()
        features = (nn.Linear(in_channels, rank), nn.BatchNorm1d(rank)) if rank else ()
        self.classify = nn.Sequential(*features, nn.Linear(rank or in_channels, num_classes))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """float32 [N, C, H, W] -> logits float32 [N, num_classes]"""
        return self.classify(x.mean((2, 3)))


class StagedCnn(nn.Module):
    """A sequence of stages with the heads of the exits."""

    def __init__(
        self,
        num_classes: int,
        stages: Sequence[Sequence[Sequence[int]]],
        exits: Sequence[Sequence[int]],
    ) -> None:
        super().__init__()
        self.exit_ends = tuple(end for end, _ in exits)
        self.stages = nn.ModuleList()
        channels = 1
        widths = []
        for convolutions in stages:
            layers: list[nn.Module] = []
            for out, stride in convolutions:
                layers += [conv_norm(channels, out, stride=stride), nn.ReLU()]
                channels = out
            self.stages.append(nn.Sequential(*layers))
            widths.append(channels)
        self.heads = nn.ModuleList(Head(widths[end - 1], num_classes, rank) for end, rank in exits)

    def forward(self, x: torch.Tensor) -> list[torch.Tensor]:
        """float32 [N, 1, H, W] -> logits float32 [N, num_classes] of each exit"""
        logits = []
        for number, stage in enumerate(self.stages, start=1):
            x = stage(x)
            if number in self.exit_ends:
                logits.append(self.heads[self.exit_ends.index(number)](x))
        return logits


def digits_cnn(
    *,
    num_classes: int = 10,
    stages: Sequence[Sequence[Sequence[int]]] = STAGES,
    exits: Sequence[Sequence[int]] = EXITS,
) -> PixelInput:
    """The network for uint8 images [N, 1, H, W].

    `exits` must rise, and the last one must be after the last stage.
    """
    return PixelInput(StagedCnn(num_classes, stages, exits))
