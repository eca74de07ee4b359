"""Camera frames with scripted results and costs, for tests without nodes."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from drlctl.experiments.studies.video.knobs import FrameView
from drlctl.experiments.studies.video.measure import Analysis

BLANK = np.zeros((1, 4), dtype=bool)


def cells(*numbers: int) -> np.ndarray:
    """A grid of one row in which these cells are occupied."""
    grid = BLANK.copy()
    grid[0, list(numbers)] = True
    return grid


def analysis(occupied: np.ndarray | None, joules: float) -> Analysis:
    return Analysis(occupied=occupied, energy_joules=joules, uplink_bytes=int(100 * joules), compute_s=joules / 10, latency_s=joules)


class Script:
    """A car that crosses four cells, one every `pace` frames, and is visible only at full resolution.

    Full resolution costs 4 J, half 2 J, a quarter 1 J, and the busy region half of that.
    """

    def __init__(self, pace: int | Sequence[int]) -> None:
        self.pace = pace
        self.asked: list[tuple[FrameView, int]] = []

    def __call__(self, view: FrameView, frame: int) -> Analysis:
        self.asked.append((view, frame))
        joules = 4.0 / view.scale / (2 if view.region == "busy" else 1)
        place = frame // self.pace if isinstance(self.pace, int) else self.pace[frame]
        return analysis(cells(place % 4) if view.scale == 1 else BLANK, joules)
