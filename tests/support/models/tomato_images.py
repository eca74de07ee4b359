"""Images for the detector `tomatoes`."""

from __future__ import annotations

import io

import numpy as np
from PIL import Image

CORNERS = (16, 8, 32, 40)
LIMIT_S = 30.0


def tomato(left: int = CORNERS[0]) -> np.ndarray:
    """uint8 [64, 64, 3] with a red box of 16 x 32 pixels."""
    pixels = np.zeros((64, 64, 3), np.uint8)
    pixels[CORNERS[1] : CORNERS[3], left : left + 16, 0] = 255
    return pixels


def as_png(pixels: np.ndarray) -> bytes:
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, "PNG")
    return file.getvalue()
