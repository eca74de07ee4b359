"""Load the frames of a fixed camera from a folder of pictures, a video file or a live source."""

from __future__ import annotations

import re
from contextlib import closing
from itertools import islice
from pathlib import Path

import numpy as np
from PIL import Image

from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.pictures import SUFFIXES, find_pictures, read_pictures
from drlctl.runtime.video import is_video, read_frames, without_password

MIN_FRAMES = 16
"""Half of them are for training, and the background is their median."""
MAX_VIDEO_FRAMES, MAX_VIDEO_SIDE = 300, 480
"""Of a video, so many frames are used, with at most so many pixels on a side."""


def load_frames(source: Path | str, cell: int) -> np.ndarray:
    """The first frames of a video, or all pictures of a folder in the order of the numbers in their names -> uint8 [N, H, W, 3].

    They are cropped at the right and at the bottom to multiples of `cell` pixels.  Raises InvalidDataset for fewer than MIN_FRAMES
    frames, for different sizes, and for one that cannot be read; MissingExtra for a video without the extra `video`.
    """
    frames = _of_video(str(source)) if is_video(str(source)) else _of_folder(Path(source))
    height, width = (side // cell * cell for side in frames.shape[1:3])
    if min(height, width) < 2 * cell:
        size = f"{frames.shape[2]}x{frames.shape[1]}"
        raise InvalidDataset(
            f"{without_password(str(source))} has frames of {size}; at least two cells of {cell} pixels are needed each way"
        )
    return np.ascontiguousarray(frames[:, :height, :width])


def _of_folder(folder: Path) -> np.ndarray:
    files = sorted(find_pictures(folder), key=_order)
    if len(files) < MIN_FRAMES:
        raise InvalidDataset(f"{folder} has {len(files)} frames ({', '.join(sorted(SUFFIXES))}); at least {MIN_FRAMES} are needed")
    return read_pictures(files, "RGB").transpose(0, 2, 3, 1)


def _of_video(source: str) -> np.ndarray:
    with closing(read_frames(source)) as frames:
        pictures = [_shrunk(frame.pixels) for frame in islice(frames, MAX_VIDEO_FRAMES)]
    if len(pictures) < MIN_FRAMES or len({picture.shape for picture in pictures}) > 1:
        sizes = ", ".join(sorted({f"{picture.shape[1]}x{picture.shape[0]}" for picture in pictures}))
        raise InvalidDataset(
            f"{without_password(source)} has {len(pictures)} frames of {sizes}; at least {MIN_FRAMES} of one size are needed"
        )
    return np.stack(pictures)


def _shrunk(pixels: np.ndarray) -> np.ndarray:
    picture = Image.fromarray(pixels)
    picture.thumbnail((MAX_VIDEO_SIDE, MAX_VIDEO_SIDE))
    return np.asarray(picture)


def _order(file: Path) -> tuple[list[int], str]:
    """2.png before 10.png."""
    return [int(digits) for digits in re.findall(r"\d{1,18}", file.stem)], file.name
