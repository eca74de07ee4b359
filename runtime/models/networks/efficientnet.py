"""EfficientNet-Lite and MobileNetV2, for photographs.

They have the parameter names of the timm package, so that its weights can be loaded.

Sources: Tan & Le, "EfficientNet: Rethinking Model Scaling for Convolutional Neural Networks", ICML
2019, table 1; the Lite versions have no squeeze-and-excitation, ReLU6 in place of swish, and a stem
and head of fixed width. Sandler et al., "MobileNetV2: Inverted Residuals and Linear Bottlenecks",
CVPR 2018, table 2.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import nn

from drlctl.runtime.models.networks.blocks import scale_channels


class Group(NamedTuple):
    """Blocks with the same number of output channels."""

    expansion: int
    kernel: int
    stride: int
    """Stride of the first block; the other blocks have stride 1."""
    channels: int
    num_blocks: int


EFFICIENTNET = (
    Group(1, 3, 1, 16, 1),
    Group(6, 3, 2, 24, 2),
    Group(6, 5, 2, 40, 2),
    Group(6, 3, 2, 80, 3),
    Group(6, 5, 1, 112, 3),
    Group(6, 5, 2, 192, 4),
    Group(6, 3, 1, 320, 1),
)
MOBILENET = (
    Group(1, 3, 1, 16, 1),
    Group(6, 3, 2, 24, 2),
    Group(6, 3, 2, 32, 3),
    Group(6, 3, 2, 64, 4),
    Group(6, 3, 1, 96, 3),
    Group(6, 3, 2, 160, 3),
    Group(6, 3, 1, 320, 1),
)
STEM, HEAD = 32, 1280
"""Channels of the first and of the last convolution."""


class Separable(nn.Module):
    """A depthwise convolution and a 1x1 one that projects."""

    def __init__(self, inside: int, outside: int, group: Group, stride: int) -> None:
        super().__init__()
        self.conv_dw = _depthwise(inside, group.kernel, stride)
        self.bn1 = nn.BatchNorm2d(inside)
        self.act1 = nn.ReLU6()
        self.conv_pw = nn.Conv2d(inside, outside, 1, bias=False)
        self.bn2 = nn.BatchNorm2d(outside)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """float32 [N, in, H, W] -> float32 [N, out, H/stride, W/stride]"""
        return self.bn2(self.conv_pw(self.act1(self.bn1(self.conv_dw(x)))))


class InvertedResidual(nn.Module):
    """An expanding 1x1 convolution, a depthwise one, and a projecting 1x1 one.

    The block has a skip connection if the shapes allow it.
    """

    def __init__(self, inside: int, outside: int, group: Group, stride: int) -> None:
        super().__init__()
        hidden = inside * group.expansion
        self.conv_pw = nn.Conv2d(inside, hidden, 1, bias=False)
        self.bn1 = nn.BatchNorm2d(hidden)
        self.conv_dw = _depthwise(hidden, group.kernel, stride)
        self.bn2 = nn.BatchNorm2d(hidden)
        self.conv_pwl = nn.Conv2d(hidden, outside, 1, bias=False)
        self.bn3 = nn.BatchNorm2d(outside)
        self.act1 = nn.ReLU6()
        self.act2 = nn.ReLU6()
        self.has_skip = stride == 1 and inside == outside

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """float32 [N, in, H, W] -> float32 [N, out, H/stride, W/stride]"""
        result: torch.Tensor = self.bn3(
            self.conv_pwl(self.act2(self.bn2(self.conv_dw(self.act1(self.bn1(self.conv_pw(x)))))))
        )
        return x + result if self.has_skip else result


class PhotographNetwork(nn.Module):
    """A stem, groups of blocks, a 1x1 convolution, average pooling and a linear classifier."""

    def __init__(self, groups: Sequence[Group], num_classes: int) -> None:
        super().__init__()
        self.conv_stem = nn.Conv2d(3, STEM, 3, 2, 1, bias=False)
        self.bn1 = nn.BatchNorm2d(STEM)
        self.act1 = nn.ReLU6()
        inside = STEM
        blocks = list[nn.Module]()
        for group in groups:
            make = InvertedResidual if group.expansion > 1 else Separable
            first = make(inside, group.channels, group, group.stride)
            others = (
                make(group.channels, group.channels, group, 1) for _ in range(group.num_blocks - 1)
            )
            blocks.append(nn.Sequential(first, *others))
            inside = group.channels

        self.blocks = nn.Sequential(*blocks)
        self.conv_head = nn.Conv2d(inside, HEAD, 1, bias=False)
        self.bn2 = nn.BatchNorm2d(HEAD)
        self.act2 = nn.ReLU6()
        self.classifier = nn.Linear(HEAD, num_classes)

    def forward(self, image: torch.Tensor) -> torch.Tensor:
        """float32 [N, 3, H, W], normalised -> logits [N, num_classes]"""
        features = self.blocks(self.act1(self.bn1(self.conv_stem(image))))
        return self.classifier(self.act2(self.bn2(self.conv_head(features))).mean((2, 3)))


def efficientnet_lite(
    *, num_classes: int = 1000, width: float = 1.0, depth: float = 1.0
) -> nn.Module:
    """EfficientNet-Lite0. `width` and `depth` are (1, 1.1) for Lite1 and (1.1, 1.2) for Lite2."""
    last = len(EFFICIENTNET) - 1
    groups = [
        group._replace(
            channels=scale_channels(group.channels, width),
            num_blocks=group.num_blocks
            if number in {0, last}
            else math.ceil(group.num_blocks * depth),
        )
        for number, group in enumerate(EFFICIENTNET)
    ]
    return PhotographNetwork(groups, num_classes)


def mobilenet_v2(*, num_classes: int = 1000, width: float = 1.0) -> nn.Module:
    """MobileNetV2."""
    return PhotographNetwork(
        [group._replace(channels=scale_channels(group.channels, width)) for group in MOBILENET],
        num_classes,
    )


def _depthwise(channels: int, kernel: int, stride: int) -> nn.Module:
    return nn.Conv2d(channels, channels, kernel, stride, kernel // 2, groups=channels, bias=False)
