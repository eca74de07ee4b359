"""A copy of a recording with its results drawn on the frames."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import ExitStack, closing
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from PIL import Image, ImageOps

from drlctl.frontends.cameras.drawing import draw_result
from drlctl.frontends.video.results import AnsweredFrame
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.media.video_decoder import DEFAULT_FRAMES_PER_S

if TYPE_CHECKING:
    import av

FORMATS = {".mp4": "mp4", ".mov": "mov", ".mkv": "matroska"}
"""By suffix. These formats keep the time of each frame."""
TICKS_PER_S = 90_000
X264_OPTIONS = {"preset": "veryfast", "crf": "20", "bf": "0"}
_BT709 = 1
"""The number of this matrix, these primaries and this transfer. Source: ITU-T H.273."""


def _check_path(path: Path) -> None:
    """Raise InvalidInput unless a copy can have this name."""
    if path.suffix.lower() not in FORMATS:
        raise InvalidInput(
            f"the annotated copy of a video must end in {', '.join(FORMATS)}; got {path}"
        )
    if path.exists() or path.is_symlink():
        raise InvalidInput(f"{path} exists, and is never overwritten; delete it, or name another")


def write_copy(answers: Generator[AnsweredFrame], path: Path) -> Generator[AnsweredFrame]:
    """Yield the answers, and write their frames into a new file, each at its time in the source.

    However the frames end, the file is playable. It has no sound. Raises InvalidInput for a live
    source or an unsuitable path, and OSError.
    """
    _check_path(path)
    with closing(answers), ExitStack() as stack:
        writer = None
        for answered in answers:
            if answered.frame.is_live:
                raise InvalidInput(
                    "only a recording gets an annotated copy, and this source is live; `drlctl"
                    " cameras` shows its boxes in a browser"
                )
            if writer is None:
                file = stack.enter_context(path.open("xb"))
                writer = stack.enter_context(closing(_Writer(file, FORMATS[path.suffix.lower()])))
            writer.add(draw_result(answered), answered.frame.at_s)
            yield answered


class _Writer:
    """Encodes H.264. It holds one image back, because the next one tells its duration."""

    def __init__(self, file: BinaryIO, kind: str) -> None:
        import av

        self._container = av.open(file, "w", format=kind)
        self._track: av.VideoStream | None = None
        self._held: tuple[Image.Image, int] | None = None
        self._duration_ticks = TICKS_PER_S // DEFAULT_FRAMES_PER_S

    def add(self, image: Image.Image, at_s: float) -> None:
        at_ticks = round(at_s * TICKS_PER_S)
        held, self._held = self._held, None
        if held is not None:
            self._duration_ticks = max(1, at_ticks - held[1])
            at_ticks = held[1] + self._duration_ticks
            self._encode(*held)
        self._held = (image, at_ticks)

    def _encode(self, image: Image.Image, at_ticks: int) -> None:
        import av

        track = self._track = self._track or self._add_track(image)
        size = (track.codec_context.width, track.codec_context.height)
        frame = av.VideoFrame.from_image(_fit(image, size))
        frame = frame.reformat(format="yuv420p", dst_colorspace="ITU709", dst_color_range="MPEG")
        frame.time_base = Fraction(1, TICKS_PER_S)
        frame.pts = at_ticks
        frame.duration = self._duration_ticks
        self._container.mux(track.encode(frame))

    def _add_track(self, first: Image.Image) -> av.VideoStream:
        rate = Fraction(TICKS_PER_S, self._duration_ticks).limit_denominator(1001)
        track = self._container.add_stream("libx264", rate, X264_OPTIONS)
        codec = track.codec_context
        codec.width, codec.height = (side + side % 2 for side in first.size)  # as 4:2:0 needs
        codec.pix_fmt = "yuv420p"
        track.time_base = codec.time_base = Fraction(1, TICKS_PER_S)
        codec.colorspace = codec.color_primaries = codec.color_trc = _BT709
        return track

    def close(self) -> None:
        with self._container:
            if self._held is not None:
                self._encode(*self._held)
            if self._track is not None:
                self._container.mux(self._track.encode())


def _fit(image: Image.Image, size: tuple[int, int]) -> Image.Image:
    """The image in the size of the track, which stays when that of the source changes."""
    is_nearly_equal = all(0 <= ours - its <= 1 for ours, its in zip(size, image.size, strict=True))
    return image.crop((0, 0, *size)) if is_nearly_equal else ImageOps.pad(image, size)
