"""A frame with its result drawn on it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache

from PIL import Image, ImageDraw, ImageFont

from drlctl.client.responses import FoundObject
from drlctl.frontends.video.results import AnsweredFrame, FrameResult
from drlctl.runtime.host.safe_text import make_printable

COLOURS = ("#3ddc84", "#ffb000", "#4fc3f7", "#ff7eb6", "#fff176", "#b39dff", "#ff8a65", "#64ffda")
"""By class. All are bright, so that black text on them is readable."""
FAILURE_COLOUR = "#ff8a80"
MAX_LABEL_CHARS = 40
SHOWN_LABELS = 3
SCORES_FROM_WIDTH = 500
"""In a narrower image, labels with confidences would cover the objects."""

Box = tuple[float, float, float, float]


def draw_result(answered: AnsweredFrame, limit: tuple[int, int] | None = None) -> Image.Image:
    """The frame with a detector's boxes, a classifier's prediction, or the status of a failure.

    Carried boxes are dashed, and their labels are dark and have their age. `limit`: the largest
    width and height. The frame shrinks before the drawing, so that labels stay readable.
    """
    frame, result = answered
    image = Image.fromarray(frame.pixels)
    full_width = image.width
    if limit is not None:
        image.thumbnail(limit, Image.Resampling.BILINEAR)

    pen = _Pen(image)
    scale = image.width / full_width
    found = [one for one in reversed(result.objects) if all(map(math.isfinite, one.corners))]
    boxes = [pen.clip([corner * scale for corner in one.corners]) for one in found]
    colours = [COLOURS[one.number % len(COLOURS)] for one in found]
    for box, colour in zip(boxes, colours, strict=True):
        pen.draw_box(box, colour, is_dashed=result.is_carried)

    # The most confident object comes last, so that nothing hides its label.
    for one, box, colour in zip(found, boxes, colours, strict=True):
        label = _shorten(name_object(one))
        if result.is_carried:
            label += f", {abs(result.age_s):.1f} s"
        elif image.width >= SCORES_FROM_WIDTH:
            label += f": {one.probability:.0%}"
        pen.draw_label(label, box[:2], colour, is_dark=result.is_carried)

    if caption := _describe_frame(result):
        colour = FAILURE_COLOUR if result.response is None else "white"
        pen.draw_label(caption, (0, image.height), colour, is_dark=True)
    return image


def _describe_frame(result: FrameResult) -> str:
    """The part of the result that boxes do not show."""
    if result.response is None:
        return f"no result: {result.status}"
    if result.is_carried:
        return f"carried for {abs(result.age_s):.1f} s"

    count = SHOWN_LABELS if result.response.prediction is None else 1
    classes = result.response.classes[:count]
    return ", ".join(f"{_shorten(one.name)}: {one.probability:.0%}" for one in classes)


def name_object(found: FoundObject) -> str:
    """The name of its class, or `class 7` if the model has no names."""
    return f"class {found.name}" if found.name == str(found.number) else found.name


def _shorten(name: str) -> str:
    return make_printable(name)[:MAX_LABEL_CHARS]


class _Pen:
    """Draws on one image, with lines and letters that suit its size."""

    def __init__(self, image: Image.Image) -> None:
        self._draw = ImageDraw.Draw(image)
        self._width, self._height = image.size
        self._line_width = max(2, round(max(image.size) / 450))
        self._font_size = max(12, round(max(image.size) / 60))

    def clip(self, corners: Sequence[float]) -> Box:
        left, right = sorted(min(max(x, 0), self._width - 1) for x in corners[0::2])
        top, bottom = sorted(min(max(y, 0), self._height - 1) for y in corners[1::2])
        return left, top, right, bottom

    def draw_box(self, box: Box, colour: str, *, is_dashed: bool) -> None:
        if not is_dashed:
            self._draw.rectangle(box, outline=colour, width=self._line_width)
            return

        left, top, right, bottom = map(round, box)
        dash = 3 * self._line_width
        for x in range(left, right, 2 * dash):
            for y in (top, bottom):
                self._draw.line((x, y, min(x + dash, right), y), colour, self._line_width)
        for y in range(top, bottom, 2 * dash):
            for x in (left, right):
                self._draw.line((x, y, x, min(y + dash, bottom)), colour, self._line_width)

    def draw_label(
        self, text: str, above: tuple[float, float], colour: str, *, is_dark: bool
    ) -> None:
        """Draw a label whose bottom left corner is at `above`, or as near as the image allows."""
        font = _load_font(self._font_size)
        margin = self._font_size // 4
        width = font.getlength(text) + 2 * margin
        height = self._font_size + margin
        left = max(0, min(above[0], self._width - width))
        top = max(0, above[1] - height)

        ground, ink = ("black", colour) if is_dark else (colour, "black")
        self._draw.rectangle((left, top, left + width, top + height), ground, "black")
        self._draw.text((left + margin, top + height / 2), text, ink, font, anchor="lm")


@lru_cache(maxsize=16)
def _load_font(size: int) -> ImageFont.FreeTypeFont | ImageFont.ImageFont:
    try:
        return ImageFont.truetype("DejaVuSans.ttf", size)
    except OSError:  # this host lacks it; Pillow's own font has only ASCII
        return ImageFont.load_default(size)
