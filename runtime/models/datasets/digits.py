"""The built-in data set `digits`: handwritten digits as 8x8 scans, enlarged to 64x64 pixels.

Source: scikit-learn's `load_digits`, which is the test part of UCI "Optical Recognition of
Handwritten Digits" (Alpaydin & Kaynak 1998), 1797 images with values 0..16.
"""

from __future__ import annotations

import numpy as np
from PIL import Image
from sklearn.datasets import load_digits

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.models.datasets.splitting import take

CLASSES = tuple("0123456789")
IMAGE_SIDE = 64
NUM_VALIDATION, NUM_TEST = 337, 360
"""Numbers of images for validation and test. The other 1100 are for training."""


def load_splits(seed: int) -> dict[str, Examples]:
    """Disjoint, stratified examples of "train", "validation" and "test".

    The same seed gives the same splits.
    """
    raw = load_digits()
    everything = Examples(images=enlarge(raw.images), labels=raw.target.astype(np.int64))
    rest, test = take(everything, NUM_TEST, seed)
    train, validation = take(rest, NUM_VALIDATION, seed)
    return {"train": train, "validation": validation, "test": test}


def enlarge(scans: np.ndarray) -> np.ndarray:
    """Enlarge scans [N, 8, 8] with values 0..16 to uint8 [N, 1, 1, 64, 64].

    The interpolation is bilinear, and ink is 255.
    """
    grey = np.rint(scans * (255 / 16)).astype(np.uint8)
    size = (IMAGE_SIDE, IMAGE_SIDE)
    images = [
        np.asarray(Image.fromarray(scan).resize(size, Image.Resampling.BILINEAR)) for scan in grey
    ]
    return np.stack(images)[:, None, None]
