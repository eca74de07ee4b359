"""Networks that can be trained in a test."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import nn

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.models.learn.train import train_network, use_one_thread, use_seed
from drlctl.runtime.models.spec.zoo import FitSpec

SIDE = 12


class Skip(nn.Module):
    """A residual block with a depthwise convolution."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.inner = nn.Conv2d(channels, channels, 3, padding=1, groups=channels, bias=False)
        self.norm = nn.BatchNorm2d(channels)
        self.outer = nn.Conv2d(channels, channels, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """[N, C, H, W] -> the same shape"""
        return torch.relu(x + self.outer(torch.relu(self.norm(self.inner(x)))))


class Residual(nn.Module):
    """A classifier of uint8 images: convolution, skip, convolution with stride 2, skip, linear
    layer.
    """

    def __init__(self, channels: int = 16, num_classes: int = 3) -> None:
        super().__init__()
        self.stem = nn.Sequential(
            nn.Conv2d(1, channels, 3, padding=1, bias=False), nn.BatchNorm2d(channels), nn.ReLU()
        )
        self.first = Skip(channels)
        self.down = nn.Sequential(
            nn.Conv2d(channels, 2 * channels, 3, 2, 1, bias=False),
            nn.BatchNorm2d(2 * channels),
            nn.ReLU(),
        )
        self.second = Skip(2 * channels)
        self.classify = nn.Linear(2 * channels, num_classes)

    def forward(self, image: torch.Tensor) -> torch.Tensor:
        """uint8 [N, 1, H, W] -> logits [N, num_classes]"""
        x = self.second(self.down(self.first(self.stem(image.to(torch.float32) / 255))))
        logits: torch.Tensor = self.classify(x.mean((2, 3)))
        return logits


def stripes(num: int, seed: int) -> Examples:
    """Noisy images with horizontal, vertical or no stripes.

    Mirroring and shifting keep the class.
    """
    rng = np.random.default_rng(seed)
    labels = np.arange(num, dtype=np.int64) % 3
    wave = np.where(np.arange(SIDE) % 4 < 2, 1.0, 0.0)
    patterns = np.stack(
        [np.tile(wave[:, None], (1, SIDE)), np.tile(wave, (SIDE, 1)), np.full((SIDE, SIDE), 0.5)]
    )
    images = (
        (40 + 120 * patterns[labels] + rng.normal(0, 20, (num, SIDE, SIDE)))
        .clip(0, 255)
        .astype(np.uint8)
    )
    return Examples(images=images[:, None, None], labels=labels)


def image() -> torch.Tensor:
    """An image as input."""
    return torch.from_numpy(stripes(1, 0).images[0])


def random_norms(network: nn.Module) -> nn.Module:
    """The network with random batch normalisation statistics, as after training."""
    torch.manual_seed(1)
    for module in network.modules():
        if isinstance(module, nn.BatchNorm2d):
            nn.init.uniform_(module.weight, 0.1, 1.0)
            nn.init.uniform_(module.running_var, 0.5, 2.0)
            nn.init.normal_(module.running_mean)
    return network.eval()


def train_seeded(network: nn.Module, examples: Examples, spec: FitSpec, **options: Any) -> None:
    """`train_network` with the specification's seed."""
    with use_seed(spec.seed):
        train_network(network, examples, spec, **options)


def exit_accuracies(network: nn.Module, examples: Examples) -> list[float]:
    """The accuracy of each exit."""
    with use_one_thread(), torch.inference_mode():
        logits = network.eval()(torch.from_numpy(examples.array[:, 0]))
    return [float((each.argmax(1).numpy() == examples.labels).mean()) for each in logits]
