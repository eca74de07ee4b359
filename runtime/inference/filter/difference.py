"""Differences between frames, from grey thumbnails float32 [..., R, C] with values 0..255 to float32 [...].

Source: Kang et al., "NoScope: optimizing neural network queries over video at scale", VLDB 2017, section 5, whose detectors use the mean
squared error of frames or blocks. Mean absolute differences are in grey levels, so that a threshold has the same meaning for all pictures.
"""

from __future__ import annotations

import numpy as np

from drlctl.runtime.inference.image_features import block_means

NUM_BLOCKS = 8
"""Blocks per side. An object of interest is assumed to cover about an eighth of the picture's width."""


def blocked(left: np.ndarray, right: np.ndarray) -> np.ndarray:
    """The largest mean absolute difference of any block, in grey levels. Sensitive to small objects."""
    levels: np.ndarray = block_means(np.abs(left - right), NUM_BLOCKS, NUM_BLOCKS).max(axis=(-2, -1))
    return levels


def mean(left: np.ndarray, right: np.ndarray) -> np.ndarray:
    """The mean absolute difference of the whole frame, in grey levels."""
    levels: np.ndarray = np.abs(left - right).mean(axis=(-2, -1))
    return levels
