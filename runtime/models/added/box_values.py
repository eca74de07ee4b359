"""Checks that a detector's values make sense in a layout, which their shapes do not show.

Shares of the input can have the shape of pixels, and a centre with a size that of two corners. All
candidates of one image count, however unlikely they are, so most detectors need not find anything.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from drlctl.runtime.artifacts.reading import Reading
from drlctl.runtime.errors import InvalidModel, InvalidTensor
from drlctl.runtime.inference.boxes import LAYOUTS, Size, read_candidates

MAX_SHARE = 2.0
"""No corner of a box lies further from the origin, as a share of the input's size."""
MIN_FOR_PATTERN = 20
"""Fewer candidates may share a place or a shape by chance."""
CORNER_SHARE = 1 / 16
"""The part of each side within which many candidates count as crowded into the corner."""
MAX_INVERTED_SHARE = 1 / 3
"""Unlikely candidates can have negative sizes, but most cannot."""
MIN_CORRELATION = 0.5


def check_values(outputs: Sequence[np.ndarray], reading: Reading, size: Size) -> None:
    """Raise InvalidModel if the outputs for one image are no boxes in the layout of `reading`."""
    fault = _find_fault(outputs, reading, size)
    if not fault:
        return

    fitting = [
        f"--boxes {name}"
        for name in LAYOUTS
        if _fits(outputs, Reading(outputs=reading.outputs, boxes=name), size)
    ]
    raise InvalidModel(
        f"the layout {reading.boxes} has {LAYOUTS[reading.boxes].shapes}, but {fault}; give"
        f" {' or '.join([*fitting, '--prediction-type tensors'])}"
    )


def _fits(outputs: Sequence[np.ndarray], reading: Reading, size: Size) -> bool:
    try:
        return not _find_fault(outputs, reading, size)
    except InvalidTensor:
        return False


def _find_fault(outputs: Sequence[np.ndarray], reading: Reading, size: Size) -> str:
    """What is wrong with the candidates; else empty. Raises InvalidTensor for other shapes."""
    with np.errstate(all="ignore"):  # a wrong layout may overflow
        found, _ = read_candidates(outputs, reading, size, min_confidence=0.0)
        found = found[found[:, :4].any(axis=1)].astype(np.float64)
        if not len(found):
            return ""
        if np.any(found[:, 4] % 1):
            return "the detector's classes would be no whole numbers"
        return _find_wrong_unit(found[:, :4], size) or _find_wrong_form(found[:, :4])


def _find_wrong_unit(corners: np.ndarray, size: Size) -> str:
    centres = np.abs(corners[:, :2] + corners[:, 2:]) / 2 / size[::-1]
    is_crowded = len(corners) >= MIN_FOR_PATTERN and np.quantile(centres, 0.95) < CORNER_SHARE
    if corners.max() <= MAX_SHARE or is_crowded:
        return "all of the detector's boxes would shrink into the corner, so they are not in pixels"
    if np.mean(centres.max(axis=1) <= MAX_SHARE) < 0.5:
        return "most of the detector's boxes would lie far outside of the image"
    return ""


def _find_wrong_form(corners: np.ndarray) -> str:
    centres, sizes = (corners[:, :2] + corners[:, 2:]) / 2, corners[:, 2:] - corners[:, :2]
    if np.mean((sizes < 0).any(axis=1)) > MAX_INVERTED_SHARE:
        return "the detector's boxes would have negative sizes"

    # A second corner is always beyond the first, and moves with it.
    if len(corners) >= MIN_FOR_PATTERN and np.mean(sizes > centres) > 0.99:
        correlations = [np.corrcoef(centres[:, axis], sizes[:, axis])[0, 1] for axis in (0, 1)]
        if all(correlation > MIN_CORRELATION for correlation in correlations):
            return "the detector's values are two corners, and no centre and size"
    return ""
