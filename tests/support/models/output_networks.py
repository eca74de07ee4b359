"""Small networks whose predictions are no classes, with random weights, and images for them."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import nn

from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings


class Backbone(nn.Module):
    """Two convolutions with the random weights of a fixed seed."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(3)
        self.first = nn.Conv2d(3, 8, 3, 2, 1)
        self.second = nn.Conv2d(8, 16, 3, 2, 1)

    def features(self, image: torch.Tensor) -> torch.Tensor:
        """float32 [N, 3, H, W] -> [N, 16, H / 4, W / 4]"""
        return torch.relu(self.second(torch.relu(self.first(image))))


class Segmenter(Backbone):
    """A network whose prediction has the logits of five classes for each pixel."""

    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Conv2d(16, 5, 1)

    def forward(self, image: torch.Tensor) -> torch.Tensor:
        """float32 [N, 3, H, W] -> [N, 5, H, W]"""
        logits = self.last(self.features(image))
        logits = logits - logits.mean((2, 3), keepdim=True)  # or one class would win everywhere
        return nn.functional.interpolate(logits, scale_factor=4.0)


class Detector(Backbone):
    """A network whose prediction has the boxes and logits of 16 candidates."""

    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Conv2d(16, 8, 4, 4)

    def forward(self, image: torch.Tensor) -> dict[str, torch.Tensor]:
        """float32 [N, 3, 64, 64] -> logits [N, 16, 4] and boxes [N, 16, 4]"""
        values = self.last(self.features(image)).flatten(2).transpose(1, 2)
        return {"logits": 20 * values[..., :4], "boxes": torch.sigmoid(values[..., 4:])}


class Embedder(Backbone):
    """A network whose prediction is a vector for each image."""

    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Conv2d(16, 16, 1)

    def forward(self, image: torch.Tensor) -> torch.Tensor:
        """float32 [N, 3, H, W] -> [N, 16]"""
        return self.last(self.features(image)).mean((2, 3))


def unlabelled_images(folder: Path, num_images: int = 24) -> ModelOptions:
    """Write images of coloured squares to a new folder.

    Returns options to add a network with them, in fp32 and int8.
    """
    rng = np.random.default_rng(0)
    folder.mkdir()
    for number in range(num_images):
        pixels = np.uint8(rng.integers(0, 256, (4, 4, 3))).repeat(16, axis=0).repeat(16, axis=1)
        Image.fromarray(pixels).save(folder / f"{number}.png")
    return ModelOptions(
        samples=str(folder),
        settings=Settings(preprocess="imagenet"),
        shape=(1, 3, 64, 64),
        variants=("fp32", "int8"),
    )
