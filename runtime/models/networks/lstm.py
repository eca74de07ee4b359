"""An LSTM classifier that reads the rows of an image as time steps, in several chunks.

    layer 2        h,c ─► ... ─► ... ─► ... ─► classifier
    layer 1        h,c ─► ... ─► ... ─► ...
    rows           chunk 0  chunk 1  chunk 2

Each chunk passes all layers before the next one. So cuts are possible between layers and between
chunks. The tensors of a cut are the states h and c of each layer, and the remaining rows. Sources:
Hochreiter & Schmidhuber, "Long Short-Term Memory", Neural Computation 9(8), 1997; Le, Jaitly,
Hinton, arXiv:1504.00941, section 4.2 (rows as time steps).
"""

from __future__ import annotations

import torch
from torch import nn


class LstmClassifier(nn.Module):
    """Stacked LSTM layers and a linear classifier on the last state."""

    def __init__(
        self, features: int, num_classes: int, hidden: int, layers: int, chunks: int
    ) -> None:
        super().__init__()
        self.layers = nn.ModuleList(
            nn.LSTM(features if index == 0 else hidden, hidden, batch_first=True)
            for index in range(layers)
        )
        self.classify = nn.Linear(hidden, num_classes)
        self.chunks = chunks

    def forward(self, image: torch.Tensor) -> torch.Tensor:
        """Compute logits, float32 [N, num_classes], from images, float32 [N, C, H, W].

        Each row is a time step, whose features are all pixels of the row.
        """
        rest = image.transpose(1, 2).flatten(2)
        states: list[tuple[torch.Tensor, torch.Tensor] | None] = [None] * len(self.layers)
        for length in _compute_chunk_lengths(rest.shape[1], self.chunks):
            steps = rest[:, :length]
            rest = rest[:, length:]
            for index, layer in enumerate(self.layers):
                steps, states[index] = layer(steps, states[index])
        return self.classify(steps[:, -1])


def lstm(
    *,
    channels: int = 1,
    size: int = 32,
    num_classes: int = 10,
    width: float = 1.0,
    layers: int = 2,
    chunks: int = 4,
) -> LstmClassifier:
    """An LSTM for images [channels, size, size].

    It has `layers` layers of 64 times `width` units, and reads the rows in `chunks` parts.
    """
    return LstmClassifier(channels * size, num_classes, max(1, round(64 * width)), layers, chunks)


def _compute_chunk_lengths(total: int, chunks: int) -> list[int]:
    """Divide `total` into chunks of nearly equal length."""
    return [total * (index + 1) // chunks - total * index // chunks for index in range(chunks)]
