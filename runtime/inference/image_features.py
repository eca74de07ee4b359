"""Cheap features of pictures, for difficulty prediction and frame filters.

The feature functions take a grey picture, float32 [H, W] with values 0..255.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from drlctl.runtime.errors import InvalidTensor

EDGE_STEP = 32.0
"""Difference of neighbouring grey levels from which on they count as an edge: an eighth of the range, above sensor noise."""
NUM_BINS = 32
"""Number of bins in the grey histogram, 8 levels each."""


def brightness(picture: np.ndarray) -> float:
    """Mean grey level."""
    return float(picture.mean())


def contrast(picture: np.ndarray) -> float:
    """Standard deviation of the grey levels. Source: RMS contrast, Peli, J. Opt. Soc. Am. A 1990."""
    return float(picture.std())


def edge_density(picture: np.ndarray) -> float:
    """Share of horizontal and vertical neighbours with an edge between them, 0..1; 0 for a single pixel."""
    down = np.abs(picture[1:] - picture[:-1])
    across = np.abs(picture[:, 1:] - picture[:, :-1])
    num_edges = np.count_nonzero(down >= EDGE_STEP) + np.count_nonzero(across >= EDGE_STEP)
    return num_edges / (down.size + across.size) if down.size + across.size else 0.0


def entropy(picture: np.ndarray) -> float:
    """Shannon entropy of the grey histogram, bits: 0 for a constant picture, at most log2(NUM_BINS)."""
    bins = np.clip(picture * (NUM_BINS / 256.0), 0, NUM_BINS - 1).astype(np.uint8)
    counts = np.bincount(bins.reshape(-1), minlength=NUM_BINS)
    shares = counts[counts > 0] / picture.size
    return float(-(shares @ np.log2(shares)))


def horizontal_asymmetry(picture: np.ndarray) -> float:
    """Mean difference between the picture and its mirror image, grey levels."""
    return float(np.abs(picture - picture[:, ::-1]).mean())


def sharpness(picture: np.ndarray) -> float:
    """Mean magnitude of the discrete Laplacian, grey levels; 0 below 3x3 pixels. Source: after Pech-Pacheco et al., ICPR 2000."""
    if min(picture.shape) < 3:
        return 0.0
    inner = picture[1:-1, 1:-1]
    laplacian = picture[:-2, 1:-1] + picture[2:, 1:-1] + picture[1:-1, :-2] + picture[1:-1, 2:] - 4.0 * inner
    return float(np.abs(laplacian).mean())


def vertical_asymmetry(picture: np.ndarray) -> float:
    """Mean difference between the picture and its upside-down image, grey levels."""
    return float(np.abs(picture - picture[::-1]).mean())


PICTURE_FEATURES: dict[str, Callable[[np.ndarray], float]] = {
    "brightness": brightness,
    "contrast": contrast,
    "edge_density": edge_density,
    "entropy": entropy,
    "horizontal_asymmetry": horizontal_asymmetry,
    "sharpness": sharpness,
    "vertical_asymmetry": vertical_asymmetry,
}
"""Feature functions by name."""


def picture_features(picture: np.ndarray) -> np.ndarray:
    """All features in the order of their names, float64 [F]."""
    return np.array([measure(picture) for measure in PICTURE_FEATURES.values()])


# ----------------------------------------------------------------
# Grey pictures and thumbnails. Pictures are [..., C, H, W] like model inputs, uint8 or float32.

LUMA = np.array([0.299, 0.587, 0.114], dtype=np.float32)
"""Weights of red, green and blue. Source: ITU-R BT.601, section 2.5.1."""


def grey(picture: np.ndarray) -> np.ndarray:
    """Convert a picture [..., C, H, W] with 1 or 3 channels, and leading dimensions of 1, to grey: float32 [H, W] with the same scale.

    Raises InvalidTensor for other shapes.
    """
    shape = picture.shape
    if len(shape) < 3 or any(extent != 1 for extent in shape[:-3]) or shape[-3] not in (1, 3) or 0 in shape:
        raise InvalidTensor(f"expected a picture [1, C, H, W] or [C, H, W] with 1 or 3 channels, got {list(shape)}")
    planes = picture.reshape(shape[-3:])
    if len(planes) == 1:
        shades: np.ndarray = planes[0].astype(np.float32)
    else:
        shades = np.tensordot(LUMA, planes.astype(np.float32), axes=1)
    return shades


def block_means(planes: np.ndarray, num_rows: int, num_columns: int) -> np.ndarray:
    """Mean of each cell of a grid over the last two dimensions: [..., H, W] -> float32 [..., rows, columns].

    The grid has at most one cell per pixel. The side lengths of cells differ by at most one pixel.
    """
    *lead, height, width = planes.shape
    rows = min(height, num_rows)
    columns = min(width, num_columns)
    values = planes.astype(np.float32)
    if height % rows == 0 and width % columns == 0:  # takes half the time of the general case
        strips = values.reshape(*lead, rows, height // rows, width).sum(axis=-2)
        even: np.ndarray = strips.reshape(*lead, rows, columns, width // columns).mean(axis=-1) / np.float32(height // rows)
        return even
    row_edges = np.arange(rows + 1) * height // rows
    column_edges = np.arange(columns + 1) * width // columns
    sums = np.add.reduceat(np.add.reduceat(values, row_edges[:-1], axis=-2), column_edges[:-1], axis=-1)
    means: np.ndarray = sums / np.outer(np.diff(row_edges), np.diff(column_edges)).astype(np.float32)
    return means


def thumbnail(picture: np.ndarray, side: int) -> np.ndarray:
    """Grey block means of a picture, float32 [at most side, at most side]. Raises InvalidTensor like `grey`."""
    return block_means(grey(picture), side, side)
