"""A drawn camera, and a detector for it that needs no training."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from PIL import Image

from tests.support.models.onnx_files import write

SIDE = 64
SPOT = 4
"""The spot's side in pixels. At an eighth of the resolution, it is too faint for the detector."""


def write_detector(folder: Path) -> Path:
    """Write a detector with the layout `rows`, for values in 0..1.

    Each quarter of the image is as likely as its brightest pixel.
    """
    half = SIDE // 2
    corners = [[x, y, x + half, y + half] for y in (0, half) for x in (0, half)]
    text = f"""(float[1,3,{SIDE},{SIDE}] x) => (float[1,4,6] y) {{
        grey = Conv(x, mean)
        brightest = MaxPool<kernel_shape=[{half},{half}], strides=[{half},{half}]>(grey)
        column = Reshape(brightest, shape)
        scores = MatMul(column, with_class)
        y = Concat<axis=2>(corners, scores)
    }}"""
    mean = np.full((1, 3, 1, 1), 1 / 3, np.float32)
    return write(
        folder,
        text,
        mean=mean,
        shape=[1, 4, 1],
        with_class=np.float32([[1, 0]]),
        corners=np.float32([corners]),
    )


def draw_frames(folder: Path, count: int = 16) -> Path:
    """Write frames in which a white spot changes sides after every second one."""
    folder.mkdir(exist_ok=True)
    for number in range(count):
        left = (16, 48)[number // 2 % 2]
        image = Image.new("RGB", (SIDE, SIDE))
        image.paste("white", (left, 16, left + SPOT, 16 + SPOT))
        image.save(folder / f"{number}.png")
    return folder
