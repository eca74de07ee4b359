"""The number of cameras that a system carries at an F1."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from functools import cache

import numpy as np

from benchmarks.serving.cameras.footage import FRAMES_PER_S
from benchmarks.serving.cameras.replay import Replay
from benchmarks.serving.cameras.scores import Scores
from benchmarks.serving.cameras.simulated import (
    HEADER_BYTES,
    FrameSkip,
    Limit,
    MakeSender,
    Scheduled,
    simulate,
)

TARGET_F1 = 0.85
COUNTS = (1, 2, 3, 6, 12, 18, 24, 36, 48, 72)
"""With six clips, each of these numbers of cameras plays all clips equally often."""
JPEG = ("jpeg75", "jpeg35", "jpeg15")
H264 = ("h264-24", "h264-30", "h264-36")
MAX_SKIP = 30

ListSettings = Callable[[Limit, int, Sequence[Replay]], Iterator[MakeSender]]
"""The settings worth trying for a number of cameras."""


def _list_skips(codecs: Sequence[str], *, has_tracker: bool) -> ListSettings:
    """For each codec, the two shortest skips that overload neither the link nor the server."""

    def list_settings(limit: Limit, count: int, replays: Sequence[Replay]) -> Iterator[MakeSender]:
        for codec in codecs:
            for skip in range(1, MAX_SKIP):
                sizes = [np.mean(replay.list_bytes(codec, skip)) for replay in replays]
                frame_s = max((np.mean(sizes) + HEADER_BYTES) / limit.bytes_per_s, limit.server_s)
                if count * FRAMES_PER_S * frame_s <= skip:
                    yield FrameSkip(codec, skip, has_tracker)
                    yield FrameSkip(codec, skip + 1, has_tracker)
                    break

    return list_settings


SYSTEMS: dict[str, ListSettings] = {
    "JPEG, frame skip": _list_skips(JPEG, has_tracker=False),
    "H.264 substream, tracker": _list_skips(H264, has_tracker=True),
    "drlctl's scheduler": lambda *_: map(Scheduled, ("camera", *H264)),
}


def tune(system: str, limit: Limit, replays: Sequence[Replay]) -> Callable[[int], Scores]:
    """The scores of a number of cameras, with the system's best settings for these very clips."""

    @cache
    def find_best(count: int) -> Scores:
        tried = (
            simulate(limit, each, count, replays) for each in SYSTEMS[system](limit, count, replays)
        )
        return max(tried, key=lambda scores: scores.f1)

    return find_best


def count_cameras(measure_f1: Callable[[int], float], first: int) -> float:
    """The number of cameras at which the F1 falls to the target, between two of `COUNTS`.

    The search begins with the count `first`. The result is 0 if one camera is too many, and
    infinite if no count is.
    """
    find_f1 = cache(measure_f1)
    index = COUNTS.index(first)
    while find_f1(COUNTS[index]) < TARGET_F1:
        if index == 0:
            return 0.0
        index -= 1

    for fewer, more in itertools.pairwise(COUNTS[index:]):
        if find_f1(more) < TARGET_F1:
            way = (find_f1(fewer) - TARGET_F1) / (find_f1(fewer) - find_f1(more))
            return float(fewer * (more / fewer) ** way)
    return math.inf
