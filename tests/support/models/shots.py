"""Folders of images in which several frames show each scene."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from PIL import Image


def write_shots(folder: Path, num_shots: int, length: int, max_shift: int = 2) -> Path:
    """Write noisy, shifted frames of 64 x 64 pixels, with names such as `007-012.png`."""
    folder.mkdir(parents=True)
    rng = np.random.default_rng(0)
    for shot in range(num_shots):
        coarse = Image.fromarray(rng.integers(10, 246, (8, 8, 3), np.uint8))
        scene = np.asarray(coarse.resize((72, 72), Image.Resampling.BILINEAR))
        for frame in range(length):
            top, left = rng.integers(max_shift + 1, size=2)
            pixels = scene[top : top + 64, left : left + 64] + rng.integers(-1, 2, (64, 64, 3))
            Image.fromarray(pixels.astype(np.uint8)).save(folder / f"{shot:03}-{frame:03}.png")
    return folder
