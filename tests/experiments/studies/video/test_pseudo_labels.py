"""Test of finding motion in front of a still background."""

from __future__ import annotations

import numpy as np

from drlctl.experiments.studies.video.pseudo_labels import background, moving_pixels, occupied_cells
from tests.experiments.studies.video.highway import draw_highway


def test_a_car_is_where_it_was_drawn() -> None:
    """The car's cells are occupied and all others free, also with single flickering pixels."""
    frames, boxes = draw_highway(20, noise=4.0)
    flickering = frames.copy()
    flickering[3, 5, 70] = 255 - flickering[3, 5, 70]
    occupied = occupied_cells(moving_pixels(flickering, background(frames)), 16)
    for index, (top, left, height, width) in enumerate(boxes):
        expected = np.zeros(frames.shape[1:3], dtype=bool)
        expected[top : top + height, left : left + width] = True
        share = expected.reshape(frames.shape[1] // 16, 16, frames.shape[2] // 16, 16).mean((1, 3))
        assert (occupied[index] >= (share > 0.15)).all(), index  # the median filter rounds corners
        assert (occupied[index] <= (share > 0)).all(), index
