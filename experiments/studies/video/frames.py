"""Load the frames of a fixed camera from a folder of pictures."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np

from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.pictures import SUFFIXES, find_pictures, read_pictures

MIN_FRAMES = 16
"""Half of them are for training, and the background is their median."""


def load_frames(folder: Path, cell: int) -> np.ndarray:
    """All pictures of a folder in the order of the numbers in their names -> uint8 [N, H, W, 3].

    Pictures are cropped at the right and at the bottom to multiples of `cell` pixels.  Raises InvalidDataset for fewer than MIN_FRAMES
    pictures, for different sizes, and for an unreadable picture.
    """
    files = sorted(find_pictures(folder), key=_order)
    if len(files) < MIN_FRAMES:
        raise InvalidDataset(f"{folder} has {len(files)} frames ({', '.join(sorted(SUFFIXES))}); at least {MIN_FRAMES} are needed")
    frames = read_pictures(files, "RGB")
    height, width = (side // cell * cell for side in frames.shape[2:])
    if min(height, width) < 2 * cell:
        size = f"{frames.shape[3]}x{frames.shape[2]}"
        raise InvalidDataset(f"{files[0]} is {size}; at least two cells of {cell} pixels are needed each way")
    return np.ascontiguousarray(frames[:, :, :height, :width].transpose(0, 2, 3, 1))


def _order(file: Path) -> tuple[list[int], str]:
    """2.png before 10.png."""
    return [int(digits) for digits in re.findall(r"\d{1,18}", file.stem)], file.name
