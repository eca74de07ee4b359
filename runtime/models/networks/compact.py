"""Small networks for training on devices.

The default `compact_cnn` has 34,000 parameters, so an update has 135 kB.

They have group normalisation, because the statistics of batch normalisation cannot be averaged over
clients with different classes.
Source: Hsieh, Phanishayee, Mutlu, Gibbons, "The Non-IID Data Quagmire of Decentralized Machine
Learning", ICML 2020, section 5.
"""

from __future__ import annotations

from torch import nn

from drlctl.runtime.models.networks.pixels import PixelInput

CHANNELS = 16
GRID = 4
"""Side of the grid to which feature maps are pooled.

After group normalisation, the mean over a whole image has little information.
"""


def compact_cnn(
    *,
    channels: int = 1,
    num_classes: int = 10,
    width: float = 1.0,
    pool: int = 1,
    pixels: bool = True,
) -> nn.Module:
    """Three strided convolutions with group normalisation, and a linear classifier on 4x4 cells.

    `pixels`: whether inputs are uint8 images, else float32; [N, C, H, W] with sides of at least 8 *
    `pool`.
    `pool`: squares of `pool` x `pool` pixels are averaged first, which makes training faster.
    """
    a, b, c = (max(1, round(CHANNELS * width * factor)) for factor in (1, 2, 4))
    coarser = (nn.AvgPool2d(pool),) if pool > 1 else ()
    network = nn.Sequential(
        *coarser, _block(channels, a), _block(a, b), _block(b, c), *_classifier(c, num_classes)
    )
    return PixelInput(network) if pixels else network


def _block(inputs: int, outputs: int) -> nn.Sequential:
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, 2, 1, bias=False), _norm(outputs), nn.ReLU())


def compact_mlp(
    *,
    channels: int = 1,
    num_classes: int = 10,
    side: int = 8,
    hidden_size: int = 256,
    pixels: bool = True,
) -> nn.Module:
    """One hidden layer on images pooled to `side` x `side`.

    Its training is very fast, and an update of the default network has 77 kB.

    Inputs as for `compact_cnn`, with sides of at least `side`.
    """
    network = nn.Sequential(
        nn.AdaptiveAvgPool2d(side),
        nn.Flatten(),
        nn.Linear(channels * side**2, hidden_size),
        nn.ReLU(),
        nn.Linear(hidden_size, num_classes),
    )
    return PixelInput(network) if pixels else network


def _norm(channels: int) -> nn.GroupNorm:
    return nn.GroupNorm(4 if channels % 4 == 0 else 1, channels)


def _classifier(channels: int, num_classes: int) -> tuple[nn.Module, ...]:
    return nn.AdaptiveAvgPool2d(GRID), nn.Flatten(), nn.Linear(channels * GRID**2, num_classes)
