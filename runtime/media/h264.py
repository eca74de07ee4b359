"""Encodes a model's input images, uint8 [1, C, H, W], as H.264, and reads them from its frames."""

from __future__ import annotations

from fractions import Fraction
from typing import TYPE_CHECKING

import numpy as np

from drlctl.runtime.messages.video import Track

if TYPE_CHECKING:
    import av

OPTIONS = {
    "preset": "superfast",
    "tune": "zerolatency",
    "x264-params": "keyint=infinite:scenecut=0:ipratio=1",
}
"""The options of x264: each frame gives one packet at once, and only the first is a key frame.

For 640 x 384 pixels, `ultrafast` saves 0.3 ms and needs 13 % more bytes. The key frame has the
quality of all others, so a test on still images holds for a video.
"""
_ACCURATE = 0x2 | 0x2000 | 0x40000
"""SWS_BILINEAR, SWS_FULL_CHR_H_INT and SWS_ACCURATE_RND. The default darkens by 1.4 levels."""
_FORMATS = {1: ("gray", (0,)), 3: ("gbrp", (1, 2, 0))}
"""The number of channels -> FFmpeg's planar format, and the channel in each of its planes."""


class H264Encoder:
    """Encodes images of one shape, at a constant quantiser `qp`."""

    def __init__(self, shape: tuple[int, ...], qp: int) -> None:
        import av
        from av.video.reformatter import VideoReformatter

        height, width = (side + side % 2 for side in shape[2:])  # colours have half the resolution
        self.track = Track("h264", width, height)
        self._reformatter = VideoReformatter()
        self._num_frames = 0
        self._context = av.CodecContext.create("libx264", "w")
        self._context.width = width
        self._context.height = height
        self._context.pix_fmt = "yuv420p"
        self._context.time_base = Fraction(1, 25)
        self._context.thread_count = 1
        self._context.options = {**OPTIONS, "qp": str(qp)}

    def encode(self, image: np.ndarray) -> bytes:
        """The packet of the next image."""
        import av

        _, channels, height, width = image.shape
        if height % 2 or width % 2:
            image = np.pad(image, ((0, 0), (0, 0), (0, height % 2), (0, width % 2)), "edge")

        kind, order = _FORMATS[channels]
        planar = av.VideoFrame(self.track.width, self.track.height, kind)
        for plane, channel in zip(planar.planes, order, strict=True):
            _view_plane(plane)[:] = image[0, channel]

        frame = self._reformatter.reformat(
            planar, format="yuv420p", dst_color_range="MPEG", threads=1
        )
        frame.pts = self._num_frames
        self._num_frames += 1
        return b"".join(map(bytes, self._context.encode(frame)))


def read_input(frame: av.VideoFrame, shape: tuple[int, ...]) -> np.ndarray:
    """The image of this shape in a decoded frame. Raises ValueError if the frame is too small."""
    _, channels, height, width = shape
    kind, order = _FORMATS[channels]
    planar = frame.reformat(
        format=kind,
        interpolation=_ACCURATE,
        src_color_range="MPEG",
        dst_color_range="JPEG",
        threads=1,
    )
    image = np.empty(shape, np.uint8)
    for plane, channel in zip(planar.planes, order, strict=True):
        image[0, channel] = _view_plane(plane)[:height, :width]
    return image


def _view_plane(plane: av.video.plane.VideoPlane) -> np.ndarray:
    rows = np.frombuffer(memoryview(plane), np.uint8).reshape(plane.height, plane.line_size)
    return rows[:, : plane.width]
