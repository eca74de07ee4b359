"""Scores what an application has seen of one camera, whichever system has answered.

A frame is judged by the newest answer that has arrived by its deadline, and is of no later frame.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from benchmarks.serving.cameras.footage import FIRST_SCORED, NUM_FRAMES
from drlctl.runtime.inference.boxes import MIN_IOU, compute_f1, compute_overlaps

SLO_S = 0.3
SURE = 0.5
"""In the F1, an object without a partner is an error only from this confidence.

The detector flickers around its threshold of 0.25. The strict F1 counts all objects.
"""
TRACK_IOU = 0.3
"""The least overlap of one object's boxes in nearby frames."""
TRACK_FRAMES = 5
"""An object is new if it was absent for so many frames, and then stays for as many."""
NO_OBJECTS = np.zeros((0, 6), np.float32)


class Answer(NamedTuple):
    """The objects [N, 6] that a system gives for a frame. Frames are counted over all loops."""

    frame: int
    arrived_at_s: float
    objects: np.ndarray


class Scores(NamedTuple):
    """Of one camera."""

    f1: float
    strict_f1: float
    on_time_share: float
    """Of the frames, those with an answer of their own within the SLO."""
    delays_s: list[float]
    """For each new object, from its first frame until an answer has it; infinite if none has."""


class Reference:
    """The objects of each frame of some footage. Simulations repeat many questions about them."""

    def __init__(self, objects: list[np.ndarray]) -> None:
        self.objects = objects
        self.new_tracks = [_find_new_tracks(objects, frame) for frame in range(len(objects))]
        self._f1s: dict[tuple[int, bytes], tuple[float, float]] = {}

    def compute_f1s(self, frame: int, found: np.ndarray) -> tuple[float, float]:
        """The F1 and the strict F1 of the objects that were found in a frame."""
        key = frame, found.tobytes()
        if key not in self._f1s:
            expected = self.objects[frame]
            self._f1s[key] = compute_f1(found, expected, SURE), compute_f1(found, expected, 0)
        return self._f1s[key]


def score(
    answers: Sequence[Answer], reference: Reference, sent_at_s: Sequence[float], frames: range
) -> Scores:
    """Score one camera's `frames`."""
    by_frame = {answer.frame: answer for answer in answers}
    scored = [frame for frame in frames if frame % NUM_FRAMES >= FIRST_SCORED]
    rows = []
    for frame in scored:
        newest = _find_newest(by_frame, frame, sent_at_s[frame] + SLO_S)
        objects = NO_OBJECTS if newest is None else newest.objects
        is_on_time = newest is not None and newest.frame == frame
        rows.append((*reference.compute_f1s(frame % NUM_FRAMES, objects), is_on_time))

    delays_s = [
        _find_first_sight_s(by_frame, frame, track) - sent_at_s[frame]
        for frame in scored
        for track in reference.new_tracks[frame % NUM_FRAMES]
    ]
    f1, strict_f1, on_time_share = np.mean(rows, axis=0).tolist()
    return Scores(f1, strict_f1, on_time_share, delays_s)


def _find_newest(by_frame: dict[int, Answer], frame: int, due_at_s: float) -> Answer | None:
    earlier = (by_frame[number] for number in range(frame, -1, -1) if number in by_frame)
    return next((answer for answer in earlier if answer.arrived_at_s <= due_at_s), None)


def _find_new_tracks(reference: Sequence[np.ndarray], frame: int) -> list[list[np.ndarray]]:
    """For each object that is new in this frame, its row [1, 6] in this and the next frames."""
    before = np.vstack([NO_OBJECTS, *reference[max(0, frame - TRACK_FRAMES) : frame]])
    is_new = compute_overlaps(reference[frame], before).max(axis=1, initial=0) < TRACK_IOU
    tracks = [_follow(first[None], reference[frame + 1 :]) for first in reference[frame][is_new]]
    return [
        track
        for track in tracks
        if len(track) >= TRACK_FRAMES and max(row[0, 5] for row in track) >= SURE
    ]


def _follow(first: np.ndarray, later: Sequence[np.ndarray]) -> list[np.ndarray]:
    track = [first]
    for objects in later:
        overlaps = compute_overlaps(track[-1], objects)[0]
        if overlaps.max(initial=0) < TRACK_IOU:
            break
        track.append(objects[[overlaps.argmax()]])
    return track


def _find_first_sight_s(by_frame: dict[int, Answer], frame: int, track: list[np.ndarray]) -> float:
    return min(
        (
            by_frame[number].arrived_at_s
            for number, row in enumerate(track, frame)
            if number in by_frame
            and compute_overlaps(row, by_frame[number].objects).max(initial=0) >= MIN_IOU
        ),
        default=math.inf,
    )


def combine(cameras: Sequence[Scores]) -> Scores:
    """The means of several cameras, and the delays of all their objects."""
    f1, strict_f1, on_time_share = np.mean([camera[:3] for camera in cameras], axis=0).tolist()
    return Scores(f1, strict_f1, on_time_share, [s for each in cameras for s in each.delays_s])


def find_delay_ms(scores: Scores, share: float) -> float | None:
    """The time within which this share of the new objects is seen; None without any."""
    if not scores.delays_s:
        return None
    return 1000 * float(np.quantile(scores.delays_s, share, method="higher"))
