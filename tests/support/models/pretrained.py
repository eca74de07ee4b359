"""A small network that stands for a pretrained one."""

from __future__ import annotations

import torch
from torch import nn

FACTORY = f"{__name__}:pretrained"


def pretrained() -> nn.Module:
    """A user's network for 7 classes, whose forward method needs the batch size."""
    return Pretrained()


class Pretrained(nn.Module):
    """Two convolutions and a linear layer."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Sequential(
            nn.Conv2d(3, 8, 3, 2, 1, bias=False), nn.BatchNorm2d(8), nn.ReLU()
        )
        self.second = nn.Sequential(
            nn.Conv2d(8, 16, 3, 2, 1, bias=False), nn.BatchNorm2d(16), nn.ReLU()
        )
        self.third = nn.Sequential(
            nn.Conv2d(16, 16, 3, 1, 1, bias=False), nn.BatchNorm2d(16), nn.ReLU()
        )
        self.last = nn.Linear(16, 7)

    def forward(self, image: torch.Tensor) -> torch.Tensor:
        """float32 [N, 3, H, W] -> logits [N, 7]"""
        num = image.size(0)
        x = self.second(self.first(image))
        logits: torch.Tensor = self.last((x + self.third(x)).mean((2, 3)).view(num, -1))
        return logits
