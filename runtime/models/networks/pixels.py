"""Input layers that scale the values of images or reduce their resolution."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional

from drlctl.runtime.media.images import ImageSpec

WHITE = 255.0


class PixelInput(nn.Module):
    """A wrapper that scales uint8 images to floats in 0..1 before it calls the network."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, image: torch.Tensor) -> torch.Tensor | list[torch.Tensor]:
        """uint8 [N, C, H, W] -> output of the network"""
        return self.network(image.to(torch.float32) * (1 / WHITE))


class Normalised(nn.Module):
    """A wrapper that converts RGB images in 0..1 to the network's channel order and value range."""

    gain: torch.Tensor
    offset: torch.Tensor

    def __init__(self, network: nn.Module, images: ImageSpec) -> None:
        super().__init__()
        self.network = network
        self.is_blue_first = images.colours == "bgr"
        gain, offset = images.compute_affine()
        self.register_buffer("gain", torch.from_numpy(gain) * WHITE, persistent=False)
        self.register_buffer("offset", torch.from_numpy(offset), persistent=False)

    def forward(self, image: torch.Tensor) -> torch.Tensor | list[torch.Tensor]:
        """float32 [N, C, H, W] -> output of the network"""
        ordered = image.flip(1) if self.is_blue_first else image
        return self.network(ordered * self.gain + self.offset)


class LowResolution(nn.Module):
    """A wrapper that averages blocks of 2 x 2 pixels before it calls the network.

    Incomplete blocks at the border are dropped.
    """

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, image: torch.Tensor) -> torch.Tensor | list[torch.Tensor]:
        """uint8 or float32 [N, C, H, W] -> output of the network for the smaller image"""
        return self.network(functional.avg_pool2d(image.to(torch.float32), 2))
