"""Tests of how many frames of a live source are in flight."""

from __future__ import annotations

import itertools
import threading
from contextlib import closing
from types import SimpleNamespace

import numpy as np
import pytest

from drlctl.frontends.video.pipeline import _LiveSender
from drlctl.frontends.video.results import AnsweredFrame, FrameResult
from drlctl.frontends.video.window import MAX_FRAMES, FrameWindow
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.media.video import VideoFrame
from drlctl.runtime.messages import Breakdown, Outcome
from tests.support.models.tomato_images import LIMIT_S


def make_outcome(latency_s: float, queue_s: float = 0.0) -> Outcome:
    return Outcome(
        request_id=0,
        status="ok" if latency_s <= 1 else "late",
        latency_s=latency_s,
        deadline_s=1.0,
        breakdown=Breakdown(queue_s=(queue_s, 0.0, 0.0)),
    )


def list_sizes(*, compute_s: float, round_trip_s: float) -> list[int]:
    """The window's sizes, if the camera always has a frame, and one machine computes them all."""
    window = FrameWindow()
    sizes = []
    for _ in range(300):
        alone_s = compute_s + round_trip_s
        queue_s = max(0.0, window.size * compute_s - alone_s)
        window.follow(make_outcome(alone_s + queue_s, queue_s), window.size)
        sizes.append(window.size)
    return sizes


def test_a_long_round_trip_is_filled() -> None:
    assert list_sizes(compute_s=0.01, round_trip_s=0.3)[-1] == MAX_FRAMES


def test_few_frames_wait_behind_others() -> None:
    assert np.mean(list_sizes(compute_s=0.1, round_trip_s=0.0)) < 1.05


@pytest.mark.parametrize("compute_s", [0.6, 2.0])
def test_no_trial_makes_a_frame_late(compute_s: float) -> None:
    assert set(list_sizes(compute_s=compute_s, round_trip_s=0.0)) == {1}


def count_frames(closed: threading.Event):
    try:
        for number in itertools.count():
            yield VideoFrame(number, 0.0, np.zeros((1, 1, 3), np.uint8), is_live=True)
    finally:
        closed.set()


def test_frames_overlap_but_keep_their_order() -> None:
    """Frame 1 gets its response only after frame 2."""
    overtaken, closed = threading.Event(), threading.Event()

    def answer(frame: VideoFrame) -> AnsweredFrame:
        assert frame.number != 1 or overtaken.wait(LIMIT_S)
        if frame.number == 2:
            overtaken.set()
        return AnsweredFrame(
            frame, FrameResult(status="ok", response=SimpleNamespace(outcome=make_outcome(0.1)))
        )

    frames = count_frames(closed)
    with closing(
        _LiveSender(answer, threading.Event()).run(next(frames), frames, threading.Event())
    ) as lines:
        assert [line.frame.number for line in itertools.islice(lines, 20)] == list(range(20))
    assert closed.wait(LIMIT_S)


def test_an_error_reaches_the_caller_and_closes_the_source() -> None:
    def refuse(_: VideoFrame) -> AnsweredFrame:
        raise InvalidInput("the model takes no images")

    frames = count_frames(closed := threading.Event())
    with pytest.raises(InvalidInput):
        next(_LiveSender(refuse, threading.Event()).run(next(frames), frames, threading.Event()))
    assert closed.wait(LIMIT_S)
