"""Conversion of a drawn digit to a model's input.

The image becomes grey, with bright ink on dark. It is then cropped to the ink, padded, resized and
smoothed.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
from PIL import Image, ImageFilter, ImageOps

from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.media.images import Buffer, convert_image, read_image
from drlctl.runtime.messages import TensorSpec

INK_FRACTION = 0.25
"""Pixels brighter than this share of the brightest count as ink."""
SMOOTH_FRACTION = 1 / 16
"""Standard deviation of the smoothing, as a share of the side.

That is half a pixel of the 8x8 scans in the training data of the digits model.
Source: measured on digits printed in 11 fonts: 92 of 110 correct with smoothing, 74 without.
"""


def load_drawing(source: Path | Buffer | Image.Image, spec: TensorSpec) -> np.ndarray:
    """Read a drawing as a uint8 tensor [1, 1, H, W] of the shape in `spec`, with ink as 255.

    The mean of the border is the paper.

    Raises InvalidImage for a file that is no image, InvalidTensor for a model whose input has more
    than one channel.
    """
    if spec.dtype != "uint8" or len(spec.shape) != 4 or spec.shape[:2] != (1, 1):
        raise InvalidTensor(
            "drawings need a model with the input uint8[1, 1, H, W], got"
            f" {spec.dtype}{list(spec.shape)}; use --no-ink, or ink=False"
        )

    if isinstance(source, Image.Image):
        grey = convert_image(source, "L")
    else:
        grey = read_image(source, "L")
    grey = ImageOps.autocontrast(grey)
    if _border_is_bright(np.asarray(grey)):
        grey = ImageOps.invert(grey)

    height, width = spec.shape[2:]
    faintest = INK_FRACTION * np.asarray(grey).max()
    ink = grey.point(lambda level: int(level > faintest))
    fitted = ImageOps.pad(
        grey.crop(ink.getbbox()), (width, height), Image.Resampling.BILINEAR, color=0
    )
    smooth = fitted.filter(ImageFilter.GaussianBlur(SMOOTH_FRACTION * min(width, height)))
    return np.asarray(smooth)[None, None].copy()


def _border_is_bright(grey: np.ndarray) -> bool:
    border = np.concatenate([grey[0], grey[-1], grey[:, 0], grey[:, -1]])
    return bool(border.mean() > 127)
