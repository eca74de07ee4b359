"""Networks that hear a spoken digit in one second of sound at 8 kHz."""

import os
from pathlib import Path

import torch
from torch import nn


class Listener(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        angles = 2 * torch.pi * torch.arange(64)[:, None] * torch.arange(128) / 128
        self.register_buffer(
            "waves",
            torch.cat([angles.cos(), angles.sin()])[:, None] * torch.hann_window(128),
            persistent=False,
        )
        blocks = [
            (nn.Conv1d(64, 64, 5, stride, 2), nn.GroupNorm(4, 64), nn.ReLU())
            for stride in (1, 2, 2)
        ]
        self.layers = nn.Sequential(
            nn.GroupNorm(1, 64), *(layer for block in blocks for layer in block)
        )
        self.head = nn.Linear(64, 10)

    def forward(self, sound: torch.Tensor) -> torch.Tensor:
        parts = nn.functional.conv1d(sound[:, None], self.get_buffer("waves"), stride=80) ** 2
        spectrogram = (parts[:, :64] + parts[:, 64:] + 1e-6).log()
        logits: torch.Tensor = self.head(self.layers(spectrogram).amax(2))
        return logits


class WideListener(nn.Module):
    """10 million parameters. The first client marks each of its steps in the pipe $STEPS."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8000, 1000), nn.ReLU())
        for _ in range(2):
            self.layers.extend([nn.Linear(1000, 1000), nn.ReLU()])
        self.head = nn.Linear(1000, 10)

    def forward(self, sound: torch.Tensor) -> torch.Tensor:
        if self.training and os.environ.get("CLIENT") == "0":
            Path(os.environ["STEPS"]).write_bytes(b".")
        logits: torch.Tensor = self.head(self.layers(sound))
        return logits
