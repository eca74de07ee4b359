"""A small added model, and three clients that each have their own data and classes."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import nn

FACTORY = f"{__name__}:Shades"
COLOURS = {"red": (200, 40, 40), "green": (40, 200, 40), "blue": (40, 40, 200)}
STOCK = {
    "device-0": ("red", "green", "blue"),
    "device-1": ("green", "blue"),
    "device-2": ("red", "green"),
}
MEAN, STD = (0.1, 0.2, 0.3), (0.5, 0.4, 0.3)


class Shades(nn.Module):
    """An ordinary network for floats, with five classes."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.ReLU())
        self.last = nn.Linear(8, 5)

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"logits": self.last(self.body(x).mean((2, 3)))}


def in_sequence() -> nn.Sequential:
    """A network that split learning can cut, also before a layer that works in place."""
    return nn.Sequential(
        nn.Conv2d(3, 4, 3),
        nn.BatchNorm2d(4),
        nn.ReLU(inplace=True),
        nn.Flatten(),
        nn.Dropout(0.3),
        nn.Linear(144, 3),
    )


def paint_shops(folder: Path) -> dict[str, Path]:
    """Device -> its folder, with 12 images of each class to train on and 3 to hold back."""
    rng = np.random.default_rng(0)
    for shop, classes in STOCK.items():
        for name in classes:
            for index in range(15):
                path = folder / shop / ("train" if index < 12 else "test") / name / f"{index}.png"
                path.parent.mkdir(parents=True, exist_ok=True)
                Image.fromarray(
                    (COLOURS[name] + rng.integers(-40, 40, (8, 8, 3))).astype(np.uint8)
                ).save(path)
    return {shop: folder / shop for shop in STOCK}


def plain_scores(state: dict[str, torch.Tensor], folder: Path) -> tuple[int, float]:
    """A state dict's correct predictions and mean loss on a shop's held-out images."""
    network = Shades()
    network.last = nn.Linear(8, len(COLOURS))
    network.load_state_dict(state)
    images, labels = plain_examples(folder / "test")
    logits = network.eval()(images)["logits"]
    num_correct = int((logits.argmax(1) == labels).sum())
    return num_correct, nn.functional.cross_entropy(logits, labels).item()


def plain_examples(folder: Path) -> tuple[torch.Tensor, torch.Tensor]:
    """The images [N, 3, 8, 8] as the networks take them, and their labels."""
    files = sorted(folder.glob("*/*.png"))
    images = torch.tensor(
        (np.stack([np.asarray(Image.open(file)) for file in files]) / 255 - MEAN) / STD,
        dtype=torch.float32,
    )
    labels = torch.tensor([list(COLOURS).index(file.parent.name) for file in files])
    return images.permute(0, 3, 1, 2).contiguous(), labels
