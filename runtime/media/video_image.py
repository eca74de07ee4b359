"""A decoded frame, which is scaled, converted and turned upright only on demand.

A server that gets a camera's packets repeats this conversion, and must arrive at the same pixels.
"""

from __future__ import annotations

import platform
import threading
from typing import TYPE_CHECKING, Any

import numpy as np

from drlctl.runtime.media.images import MAX_PIXELS
from drlctl.runtime.messages.video import Display

if TYPE_CHECKING:
    import av
    from av.video.reformatter import VideoReformatter

IS_PORTABLE = platform.machine().lower() not in ("x86_64", "amd64")
"""Whether this host converts colours with FFmpeg's portable routines, which are a little slower.

The default ones differ between architectures by a few levels. Most servers are x86-64, so a device
of another architecture needs routines that they can repeat.
"""
_BICUBIC, _POINT, _PORTABLE = 0x4, 0x10, 0x40000 | 0x80000
"""SWS_BICUBIC, SWS_POINT, and SWS_ACCURATE_RND with SWS_BITEXACT. Source: swscale.h of FFmpeg."""
_ROW_PIXELS = 16
"""PyAV converts into a given array only if its width is a multiple of this."""


class VideoImage:
    """Shows a frame as a player does: stretched, turned and mirrored. Any thread may use it.

    Args:
        decoded: The frame as the decoder has returned it.
        display: The way to show it; by default with square pixels, and as the frame says.
    """

    def __init__(self, decoded: av.VideoFrame, display: Display | None = None) -> None:
        self.decoded = decoded
        self.display = display or find_display(decoded, 1.0)
        self._stretched_width = min(
            max(1, round(decoded.width * self.display.pixel_aspect)), MAX_PIXELS // decoded.height
        )
        self._converting = threading.Lock()
        self._pixels: np.ndarray | None = None

    @property
    def size(self) -> tuple[int, int]:
        """The width and height of `pixels`."""
        width, height = self._stretched_width, self.decoded.height
        return (height, width) if self.display.is_turned else (width, height)

    @property
    def pixels(self) -> np.ndarray:
        """uint8 [height, width, 3], red first. The first use converts them."""
        with self._converting:
            if self._pixels is None:
                self._pixels = self._turn_upright(self._convert())
            return self._pixels

    def shrink_to_grey(self, size: tuple[int, int], scaler: VideoReformatter) -> np.ndarray:
        """uint8 [height, width] of this width and height. `scaler` caches its tables."""
        width, height = size[::-1] if self.display.is_turned else size
        with self._converting:
            grey = scaler.reformat(
                self.decoded, width, height, "gray", interpolation="AREA", threads=1
            )
        return self._turn_upright(grey.to_ndarray())

    def _convert(self) -> np.ndarray:
        """NumPy allocates the pixels if possible, because glibc hoards FFmpeg's aligned blocks.

        With those, a camera of 1080p takes over 100 MB more.
        """
        import av

        flags = _BICUBIC
        if self.display.is_portable:  # the default routines repeat the colour samples too
            is_stretched = self._stretched_width != self.decoded.width
            flags = _PORTABLE | (_BICUBIC if is_stretched else _POINT)

        width = self._stretched_width
        self.decoded.colorspace = self.display.colorspace
        options: dict[str, Any] = {
            "interpolation": flags,
            "src_color_range": self.display.color_range,
            "threads": 1,
        }
        if width % _ROW_PIXELS:
            return self.decoded.to_ndarray(format="rgb24", width=width, **options)

        pixels = np.empty((self.decoded.height, width, 3), np.uint8)
        self.decoded.reformat_to(av.VideoFrame.from_numpy_buffer(pixels, "rgb24"), **options)
        return pixels

    def _turn_upright(self, pixels: np.ndarray) -> np.ndarray:
        if self.display.is_turned:
            pixels = pixels.swapaxes(0, 1)
        return pixels[:: self.display.down, :: self.display.across]


def find_display(frame: av.VideoFrame, pixel_aspect: float) -> Display:
    """The stretching, turning and mirroring with which a player shows the frame.

    The display matrix moves (x, y) to (a x + c y, b x + d y). Source: libavutil/display.h of
    FFmpeg.
    """
    a, b, c, d = 1, 0, 0, 1
    if (matrix := frame.side_data.get("DISPLAYMATRIX")) is not None:
        a, b, _, c, d = np.frombuffer(bytes(matrix), np.int32)[:5].tolist()

    is_turned = abs(b) > abs(a)
    across, down = (c, b) if is_turned else (a, d)
    return Display(
        pixel_aspect=pixel_aspect,
        is_turned=is_turned,
        across=-1 if across < 0 else 1,
        down=-1 if down < 0 else 1,
        color_range=int(frame.color_range),
        colorspace=int(frame.colorspace),
        is_portable=IS_PORTABLE,
    )
