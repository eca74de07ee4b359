"""Test of the video application's assumptions on 51 real frames in $DRLCTL_DATA/video/frames."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import pytest

from drlctl.experiments.studies.video.frames import load_frames
from drlctl.experiments.studies.video.geometry import CELL, busy_region
from drlctl.experiments.studies.video.measure import f1, hold_last
from drlctl.experiments.studies.video.pseudo_labels import background, moving_pixels, occupied_cells

FOLDER = Path(os.environ.get("DRLCTL_DATA", "")) / "video" / "frames"


@pytest.mark.skipif(not os.environ.get("DRLCTL_DATA") or not FOLDER.is_dir(), reason="needs $DRLCTL_DATA/video/frames, a recorded camera")
def test_motion_is_local_and_changes_between_frames() -> None:
    """A region smaller than the frame contains most motion, and agreement falls with the number of skipped frames."""
    frames = load_frames(FOLDER, CELL)
    half = len(frames) // 2
    occupied = occupied_cells(moving_pixels(frames, background(frames[:half])), CELL)
    assert 0.01 < occupied.mean() < 0.2
    region = busy_region(occupied[:half], 0.95)
    assert region.rows * region.columns < 0.8 * occupied[0].size
    assert occupied[half:][:, *region.cells].sum() > 0.8 * occupied[half:].sum()
    kept = [
        f1(occupied, np.stack(hold_last([each if n % every == 0 else None for n, each in enumerate(occupied)], occupied[0])))
        for every in (1, 2, 3)
    ]
    assert kept[0] == 1.0
    assert kept == sorted(kept, reverse=True)
