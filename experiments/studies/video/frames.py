"""The frames of a camera, as the JPEG files that it would send at each resolution."""

from __future__ import annotations

import io
import re
from collections.abc import Generator
from contextlib import closing
from itertools import islice
from pathlib import Path

import numpy as np
from PIL import Image

from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.host.passwords import hide_password
from drlctl.runtime.media.images import find_images, read_image
from drlctl.runtime.media.motion import MotionEstimator
from drlctl.runtime.media.video import is_video, read_frames
from drlctl.runtime.media.video_image import VideoImage

MIN_FRAMES = 16
DIVISORS = (1, 2, 4, 8)
"""The study divides width and height by each of these."""
JPEG_QUALITY = 90

FramesBySize = dict[tuple[int, int], list[np.ndarray]]
"""Width and height, the largest first -> the file of each frame, uint8 [number of bytes]."""


def encode_frames(source: str, count: int) -> FramesBySize:
    """Encode the first frames of a video, or the first images of a folder.

    Images are in the order of the numbers in their names.

    Raises InvalidDataset for too few frames, for different sizes, and for one that cannot be read;
    MissingExtra for a video.
    """
    frames: FramesBySize = {}
    sizes = []
    with closing(_read_images(source)) as images:
        for image in islice(images, count):
            sizes.append(image.size)
            # Two divisors can give a tiny image the same size. The dict keeps one of them.
            for size, smaller in {each.size: each for each in map(image.reduce, DIVISORS)}.items():
                file = io.BytesIO()
                smaller.save(file, "jpeg", quality=JPEG_QUALITY)
                frames.setdefault(size, []).append(np.frombuffer(file.getvalue(), np.uint8))

    if len(sizes) < MIN_FRAMES or len(set(sizes)) > 1:
        raise InvalidDataset(
            f"expected at least {MIN_FRAMES} frames of one size, got {len(sizes)} frames of"
            f" {len(set(sizes))} sizes from {hide_password(source)}; give a video, or a folder with"
            " the frames of one camera"
        )
    return frames


def find_motion(frames: FramesBySize) -> list[np.ndarray | None]:
    """The motion field up to each frame, as in `Motion`. Raises MissingExtra."""
    estimator = MotionEstimator()
    import av

    images = (read_image(file.data, "RGB") for file in next(iter(frames.values())))
    decoded = (av.VideoFrame.from_ndarray(np.asarray(image), "rgb24") for image in images)
    return [estimator.follow(VideoImage(frame)).field for frame in decoded]


def _read_images(source: str) -> Generator[Image.Image]:
    if is_video(source):
        with closing(read_frames(source)) as frames:
            for frame in frames:
                yield Image.fromarray(frame.pixels)
    else:
        for file in sorted(find_images(Path(source)), key=_find_numbers):
            yield read_image(file, "RGB")


def _find_numbers(file: Path) -> list[int]:
    """The numbers in a file's name, as a sort key that puts 2.png before 10.png."""
    return [int(digits) for digits in re.findall(r"\d{1,18}", file.stem)]
