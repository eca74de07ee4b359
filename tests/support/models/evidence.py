"""Small models with sample images, on which a build measures agreement."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from drlctl.runtime.inference.engine import Engine
from tests.support.models.onnx_files import EYE, PLAIN, add

BOTH_VARIANTS = ("fp32", "int8")
RED, BLUE = (255, 0, 0), (0, 0, 255)
TRUNK = (
    "a = Conv(x, excess)  b = Relu(a)  c = Conv(b, same)  d = Relu(c)"
    "  e = Conv(d, again)  maps = Relu(e)"
)
"""Three maps: the excess of red over green, that of blue over green, and green."""
TRUNK_WEIGHTS = {
    "excess": np.float32([[1, -1, 0], [0, -1, 1], [0, 1, 0]])[:, :, None, None],
    "same": EYE[:, :, None, None],
    "again": EYE[:, :, None, None],
}


def draw_noise(seed: int, lamp: tuple[int, int, int] | None = None) -> np.ndarray:
    """Grey noise uint8 [16, 16, 3], perhaps with a lamp in its first quarter."""
    pixels = np.random.default_rng(seed).integers(0, 256, (16, 16, 1), np.uint8).repeat(3, axis=2)
    if lamp is not None:
        pixels[:8, :8] = lamp
    return pixels


def add_with_images(file: Path, images: Sequence[np.ndarray], **options: Any) -> Engine:
    """Add a file in fp32 and int8, with these images as its unlabelled sample."""
    (sample := file.parent / "sample").mkdir()
    for number, pixels in enumerate(images):
        Image.fromarray(pixels).save(sample / f"{number}.png")
    return add(file, samples=str(sample), variants=BOTH_VARIANTS, **PLAIN, **options)
