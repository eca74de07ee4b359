"""The motion between the frames of a video, and boxes that move with it.

A video encoder searches for the motion of each block. So a small grey copy of each frame is encoded
as MPEG-4 and decoded again, only for its vectors, which takes about a millisecond. They move boxes
as well as the vectors of an H.264 camera do. Unlike those, they exist for every source and every
frame, are upright, and span exactly one step.

Positions and distances are shares of the frame's width and height.
"""

from __future__ import annotations

import math
from fractions import Fraction
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from drlctl.runtime.host.extras import needs_extra

if TYPE_CHECKING:
    import av

    from drlctl.runtime.media.video_image import VideoImage

NUM_PIXELS = 384 * 384
"""The size of the grey copy. With 240 x 240, the F1 on a motorway was 0.04 lower."""
MACROBLOCK, BLOCK = 16, 8
"""The sides of MPEG-4's units in pixels. A macroblock has one vector, or one for each block."""
MAX_SIDE = 2048
THUMBNAIL_SIDE = 32
"""As in the frame filter, so that a difference has the same meaning."""
CUT_SHARE, CUT_LEVELS = 0.45, 20.0
"""A new scene has no match for this share of its blocks, and differs by these grey levels.

The cuts of a film had shares from 0.5. Blocks without texture often find no match either, which the
second condition tells apart.
"""
SAMPLES = np.linspace(-1 / 3, 1 / 3, 6)
"""Where a box is sampled along each side, from its centre. Its rim is mostly background."""
MAX_GROWTH = 0.15
"""The largest change of a box's size in one step. It bounds the harm of wrong vectors."""

_ENCODER_OPTIONS = {
    "flags": "+mv4",  # a vector for each block
    "dia_size": "2",  # these two widen the search
    "last_pred": "2",
    "qmin": "4",
    "qmax": "4",
    "g": str(2**30),  # these three prevent key frames, which have no vectors
    "sc_threshold": str(10**9),
    "strict": "experimental",
}
_DECODER_OPTIONS = {"flags2": "+export_mvs", "skip_idct": "all"}


class Motion(NamedTuple):
    """The step from one frame to the next."""

    field: np.ndarray | None
    """float32 [rows, columns, 2]: how far each block has moved across and down; NaN if unknown.

    None if the frame begins a scene: it is the first, follows a cut, or has another size.
    """
    thumbnail: np.ndarray
    """float32 [THUMBNAIL_SIDE, THUMBNAIL_SIDE]: the new frame's grey levels."""


class MotionEstimator:
    """Follows the frames of one video. Raises MissingExtra without PyAV."""

    def __init__(self) -> None:
        with needs_extra("video", "following the motion in a video"):
            from av.video.reformatter import VideoReformatter

        self._scaler = VideoReformatter()
        self._search: _BlockSearch | None = None
        self._thumbnail = np.zeros((THUMBNAIL_SIDE, THUMBNAIL_SIDE), np.float32)

    def restart(self) -> None:
        """Let the next image begin a scene."""
        self._search = None

    def follow(self, image: VideoImage) -> Motion:
        """The motion since the image of the last call."""
        if self._search is None or self._search.image_size != image.size:
            self._search = _BlockSearch(image.size)

        grey = image.shrink_to_grey(self._search.size, self._scaler)
        field = self._search.find_field(grey)
        before, self._thumbnail = self._thumbnail, _make_thumbnail(grey)

        is_cut = (
            field is not None
            and np.isnan(field).mean() > CUT_SHARE
            and np.abs(self._thumbnail - before).mean() > CUT_LEVELS
        )
        return Motion(None if is_cut else field, self._thumbnail)


class _BlockSearch:
    """An encoder and its decoder, for the grey copies of images of one width and height."""

    def __init__(self, image_size: tuple[int, int]) -> None:
        import av

        self.image_size = image_size
        scale = min(1.0, math.sqrt(NUM_PIXELS / math.prod(image_size)))
        width, height = (
            THUMBNAIL_SIDE * max(1, round(min(scale * side, MAX_SIDE) / THUMBNAIL_SIDE))
            for side in image_size
        )
        self.size = width, height
        self._planes = np.full((height * 3 // 2, width), 128, np.uint8)
        self._num_frames = 0

        self._encoder = av.CodecContext.create("mpeg4", "w")
        self._encoder.width, self._encoder.height = self.size
        self._encoder.pix_fmt = "yuv420p"
        self._encoder.time_base = Fraction(1, 25)
        self._encoder.thread_count = 1
        self._encoder.options = dict(_ENCODER_OPTIONS)

        self._decoder = av.CodecContext.create("mpeg4", "r")
        self._decoder.thread_count = 1
        self._decoder.options = dict(_DECODER_OPTIONS)

    def find_field(self, grey: np.ndarray) -> np.ndarray | None:
        """The motion since the last image, as in `Motion`; None for the first."""
        import av

        self._planes[: len(grey)] = grey
        frame = av.VideoFrame.from_ndarray(self._planes, format="yuv420p")
        frame.pts = self._num_frames
        self._num_frames += 1

        (packet,) = self._encoder.encode(frame)
        (decoded,) = self._decoder.decode(packet)
        return None if decoded.key_frame else _read_field(decoded)


def _read_field(frame: av.VideoFrame) -> np.ndarray:
    from av.sidedata.motionvectors import MotionVectors

    field = np.full((frame.height // BLOCK, frame.width // BLOCK, 2), np.nan, np.float32)
    exported = frame.side_data.get("MOTION_VECTORS")
    if not isinstance(exported, MotionVectors):  # no block has a match
        return field

    # A vector points from the centre of a block to where it was.
    vectors = exported.to_ndarray()
    moves = -np.stack([vectors["motion_x"] / frame.width, vectors["motion_y"] / frame.height], 1)
    moves /= vectors["motion_scale"][:, None]

    reach = (vectors["w"] == MACROBLOCK).astype(int)
    rows, columns = vectors["dst_y"] // BLOCK, vectors["dst_x"] // BLOCK
    for row in (rows - reach, rows):
        for column in (columns - reach, columns):
            field[row, column] = moves
    return field


def _make_thumbnail(grey: np.ndarray) -> np.ndarray:
    strips = grey.reshape(THUMBNAIL_SIDE, -1, grey.shape[1]).mean(axis=1, dtype=np.float32)
    return strips.reshape(THUMBNAIL_SIDE, THUMBNAIL_SIDE, -1).mean(axis=2)


def move_boxes(boxes: np.ndarray, field: np.ndarray) -> np.ndarray:
    """Move each box by the median motion of its middle. `-field` moves them back.

    A row of `boxes` is x1, y1, x2, y2 and any further columns, which are kept. Boxes whose centre
    leaves the frame are dropped, and the others may reach beyond it.
    """
    if not len(boxes):
        return boxes

    centres = (boxes[:, :2] + boxes[:, 2:4]) / 2
    sides = boxes[:, 2:4] - boxes[:, :2]
    grid = np.array(field.shape[1::-1])[:, None]
    points = centres[:, :, None] + sides[:, :, None] * SAMPLES
    columns, rows = (points * grid).astype(int).clip(0, grid - 1).swapaxes(0, 1)
    samples = field[rows[:, :, None], columns[:, None, :]]

    centres = centres + _find_medians(samples)
    sides = sides * (1 + _estimate_growth(samples, sides))[:, None]

    moved = boxes.copy()
    moved[:, :2] = centres - sides / 2
    moved[:, 2:4] = centres + sides / 2
    return moved[((centres > 0) & (centres < 1)).all(axis=1)]


def _estimate_growth(samples: np.ndarray, sides: np.ndarray) -> np.ndarray:
    """The relative change of each box's size, from how far its halves move apart.

    It counts only as far as both directions agree, as they do when an object's distance changes.
    """
    half = len(SAMPLES) // 2
    across = _find_medians(samples[:, :, half:, 0]) - _find_medians(samples[:, :, :half, 0])
    down = _find_medians(samples[:, half:, :, 1]) - _find_medians(samples[:, :half, :, 1])
    distances = np.maximum(2 * SAMPLES[half:].mean() * sides, 1e-6)
    rates = np.stack([across, down], axis=1) / distances

    least = np.minimum(np.abs(rates).min(axis=1), MAX_GROWTH)
    return np.where(across * down > 0, np.sign(across) * least, 0.0)


def _find_medians(samples: np.ndarray) -> np.ndarray:
    """The median of the known values of each box, or else 0: [N, rows, columns, ...] -> [N, ...].

    `np.nanmedian` takes several times as long.
    """
    ordered = np.sort(samples.reshape(len(samples), -1, *samples.shape[3:]), axis=1)
    num_known = np.count_nonzero(~np.isnan(ordered), axis=1, keepdims=True)
    middle = np.concatenate([(num_known - 1) // 2, num_known // 2], axis=1)
    return np.nan_to_num(np.take_along_axis(ordered, middle, axis=1).mean(axis=1))
