"""Shared building blocks: scaled widths, and a convolution with batch normalisation."""

from __future__ import annotations

from torch import nn


def scale_channels(channels: int, width: float, multiple: int = 8) -> int:
    """Scale a number of channels by the width multiplier.

    The result is rounded to a positive multiple of `multiple`, and not by more than 10 % down.

    Source: Sandler et al., "MobileNetV2", CVPR 2018, section 3.3 (width multiplier); rounding as in
    its authors' code.
    """
    exact = channels * width
    rounded = max(multiple, int(exact + multiple / 2) // multiple * multiple)
    if rounded >= 0.9 * exact:
        return rounded
    return rounded + multiple


def conv_norm(
    in_channels: int, out_channels: int, kernel: int = 3, *, stride: int = 1
) -> nn.Sequential:
    """A padded convolution and batch normalisation."""
    conv = nn.Conv2d(
        in_channels, out_channels, kernel, stride=stride, padding=kernel // 2, bias=False
    )
    return nn.Sequential(conv, nn.BatchNorm2d(out_channels))
