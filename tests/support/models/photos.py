"""Generated images and sounds that compress about as well as real ones."""

from __future__ import annotations

import numpy as np
from PIL import Image


def make_photo(width: int, height: int, seed: int = 0) -> Image.Image:
    """Smooth shapes with a sensor's noise."""
    rng = np.random.default_rng(seed)
    coarse = Image.fromarray(rng.integers(20, 230, (9, 12, 3), np.uint8))
    smooth = np.asarray(coarse.resize((width, height), Image.Resampling.BILINEAR))
    return Image.fromarray(smooth + rng.integers(0, 8, smooth.shape, np.uint8))


def normalise(image: Image.Image) -> np.ndarray:
    """The image as ImageNet's networks take it, float32 [1, 3, H, W]."""
    mean, std = np.float32([0.485, 0.456, 0.406]), np.float32([0.229, 0.224, 0.225])
    return ((np.float32(image) / 255 - mean) / std).transpose(2, 0, 1)[None].copy()


def make_samples(count: int) -> np.ndarray:
    """A loud tone with noise, int16 [count]."""
    noise = np.random.default_rng(0).normal(0, 200, count)
    return (9000 * np.sin(np.arange(count) / 9) + noise).astype(np.int16)
