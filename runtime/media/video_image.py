"""A decoded frame, which is scaled, converted and turned upright only on demand."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

import numpy as np

from drlctl.runtime.media.images import MAX_PIXELS

if TYPE_CHECKING:
    import av


class VideoImage:
    """Shows a frame as a player does: stretched, turned and mirrored. Any thread may use it.

    Args:
        decoded: The frame as the decoder has returned it.
        pixel_aspect: The width of its pixels, divided by their height.
    """

    def __init__(self, decoded: av.VideoFrame, pixel_aspect: float = 1.0) -> None:
        self.decoded = decoded
        self._stretched_width = min(
            max(1, round(decoded.width * pixel_aspect)), MAX_PIXELS // decoded.height
        )
        self._is_turned, self._across, self._down = _read_orientation(decoded)
        self._converting = threading.Lock()
        self._pixels: np.ndarray | None = None

    @property
    def size(self) -> tuple[int, int]:
        """The width and height of `pixels`."""
        width, height = self._stretched_width, self.decoded.height
        return (height, width) if self._is_turned else (width, height)

    @property
    def pixels(self) -> np.ndarray:
        """uint8 [height, width, 3], red first. The first use converts them."""
        with self._converting:
            if self._pixels is None:
                pixels = self.decoded.to_ndarray(
                    format="rgb24",
                    width=self._stretched_width,
                    interpolation="BICUBIC",
                    src_color_range=self.decoded.color_range,
                )
                self._pixels = self._turn_upright(pixels)
            return self._pixels

    def _turn_upright(self, pixels: np.ndarray) -> np.ndarray:
        if self._is_turned:
            pixels = pixels.swapaxes(0, 1)
        return pixels[:: self._down, :: self._across]


def _read_orientation(frame: av.VideoFrame) -> tuple[bool, int, int]:
    """Whether rows and columns change places, and then the directions across and down, 1 or -1.

    The display matrix moves (x, y) to (a x + c y, b x + d y). Source: libavutil/display.h of
    FFmpeg.
    """
    matrix = frame.side_data.get("DISPLAYMATRIX")
    if matrix is None:
        return False, 1, 1

    a, b, _, c, d = np.frombuffer(bytes(matrix), np.int32)[:5].tolist()
    is_turned = abs(b) > abs(a)
    across, down = (c, b) if is_turned else (a, d)
    return is_turned, -1 if across < 0 else 1, -1 if down < 0 else 1
