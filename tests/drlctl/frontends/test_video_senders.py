"""Tests of the threads that send the frames of a recording or a live source, without a device."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Generator
from contextlib import ExitStack, closing

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.client.responses import FoundObject, InferenceResponse
from drlctl.frontends.video.carrying import Carrier, Detection
from drlctl.frontends.video.live import LiveSource
from drlctl.frontends.video.pacer import MAX_IN_FLIGHT
from drlctl.frontends.video.recording import FrameWindow, answer_recording
from drlctl.frontends.video.results import FrameResult
from drlctl.runtime.errors import InvalidDataset, InvalidInput
from drlctl.runtime.media.video import VideoFrame
from drlctl.runtime.media.video_image import VideoImage
from drlctl.runtime.messages import Breakdown, Outcome
from tests.support.core.machines import tiny_manifest
from tests.support.models.tomato_images import LIMIT_S, tomato

av = pytest.importorskip("av", reason="needs the extra `video`")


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
    assert list_sizes(compute_s=0.01, round_trip_s=0.3)[-1] == MAX_IN_FLIGHT


def test_few_frames_wait_behind_others() -> None:
    assert np.mean(list_sizes(compute_s=0.1, round_trip_s=0.0)) < 1.05


@pytest.mark.parametrize("compute_s", [0.6, 2.0])
def test_no_trial_makes_a_frame_late(compute_s: float) -> None:
    assert set(list_sizes(compute_s=compute_s, round_trip_s=0.0)) == {1}


@pytest.mark.parametrize(("losses", "size"), [("", 1), ("int8", 3)])
def test_a_window_that_causes_degradation_shrinks(losses: str, size: int) -> None:
    window = FrameWindow()
    window.follow(replace(make_outcome(0.1), losses=losses), 1)
    window.follow(replace(make_outcome(0.1), losses="int8"), 2)
    assert window.size == size


def make_frame(number: int) -> VideoFrame:
    image = VideoImage(av.VideoFrame.from_ndarray(tomato(), "rgb24"))
    return VideoFrame(number, number / 10, image, read_at_s=time.monotonic())


def make_response(outcome: Outcome, *corners: tuple[float, ...]) -> InferenceResponse:
    return InferenceResponse(
        prediction=None,
        confidence=None,
        classes=(),
        objects=tuple(FoundObject(str(index), 0, 0.9, box) for index, box in enumerate(corners)),
        tensors={},
        notes=(),
        model="tiny",
        exact=True,
        produced_by="full model",
        version="",
        computed_on="edge",
        emulated=False,
        outcome=outcome,
    )


def make_result(**fields: object) -> FrameResult:
    outcome = replace(make_outcome(0.1), deadline_s=LIMIT_S, **fields)
    response = make_response(outcome)
    return FrameResult(status="ok", response=response, manifest=tiny_manifest(), outcome=outcome)


def test_the_frames_of_a_recording_overlap_keep_their_order_and_precede_its_damage() -> None:
    """Frame 1 gets its response only after frame 2."""
    overtaken = threading.Event()

    def send(frame: VideoFrame) -> FrameResult:
        assert frame.number != 1 or overtaken.wait(LIMIT_S)
        if frame.number == 2:
            overtaken.set()
        return make_result()

    def read() -> Generator[VideoFrame]:
        yield from map(make_frame, range(20))
        raise InvalidDataset("it ends early")

    answers = answer_recording(read(), send)
    assert [frame.number for frame, _ in itertools.islice(answers, 20)] == list(range(20))
    with pytest.raises(InvalidDataset):
        next(answers)


def film(count: int, ending: threading.Event, closed: threading.Event) -> Generator[VideoFrame]:
    """A camera that falls silent after some frames."""
    try:
        yield from [make_frame(number) for number in range(count)]
        ending.wait(LIMIT_S)
    finally:
        closed.set()


def test_an_error_reaches_the_caller_and_closes_a_live_source() -> None:
    def refuse(*_: object) -> FrameResult:
        raise InvalidInput("the model takes no images")

    ending, closed, stopping = (threading.Event() for _ in range(3))
    with pytest.raises(InvalidInput):
        next(LiveSource(refuse, may_carry=False).answer(film(1, ending, closed), ending, stopping))
    assert closed.wait(LIMIT_S)


def test_bytes_are_shown_once_and_a_silent_source_can_be_stopped() -> None:
    ending, closed, stopping = (threading.Event() for _ in range(3))
    source = LiveSource(lambda *_: make_result(link_bytes=(7, 0), carry_credits=9), may_carry=True)
    with closing(source.answer(film(3, ending, closed), ending, stopping)) as answers:
        lines = [answered.to_line() for answered in itertools.islice(answers, 3)]
        stopping.set()
        assert list(answers) == []

    assert [line["uplink_bytes"] for line in lines] == [7 * line["exact"] for line in lines]
    assert closed.wait(LIMIT_S)


def test_a_request_is_cancelled_when_its_source_ends() -> None:
    ending, closed, stopping, cancelled = (threading.Event() for _ in range(4))

    def hang(_frame: VideoFrame, _num_carried: int | None, scope: ExitStack) -> FrameResult:
        scope.callback(cancelled.set)
        stopping.set()
        cancelled.wait(LIMIT_S)
        return make_result()

    source = LiveSource(hang, may_carry=False)
    assert list(source.answer(film(1, ending, closed), ending, stopping)) == []
    assert cancelled.is_set()


@pytest.mark.parametrize(("left", "drift"), [(60, 0), (40, 1)])
def test_drift_is_the_error_of_carried_boxes_at_the_next_detection(left: int, drift: int) -> None:
    carrier = Carrier()
    carrier.add_field(2, np.full((4, 4, 2), (0.1, 0), np.float32))
    earlier = Detection(1, make_response(make_outcome(0.1), (40, 10, 60, 90)))
    later = Detection(2, make_response(make_outcome(0.1), (left, 10, left + 20, 90)))
    assert carrier.compare(earlier, later, (200, 100)) == drift


def test_boxes_are_carried_both_ways_in_pixels_until_they_leave() -> None:
    """Each step is 20 pixels to the right. The odd frames were left out."""
    carrier = Carrier()
    for number in (2, 4, 6):
        carrier.add_field(number, np.full((4, 4, 2), (0.1, 0), np.float32))
    response = make_response(make_outcome(0.1), (160, 0, 190, 50), (40, 10, 60, 90))

    def carry(target: int) -> dict[str, list[int]]:
        carried = carrier.carry(response, 2, target, (200, 100))
        return {one.name: [round(corner) for corner in one.corners] for one in carried.objects}

    assert carry(0) == {"0": [140, 0, 170, 50], "1": [20, 10, 40, 90]}
    assert carry(4) == {"0": [180, 0, 200, 50], "1": [60, 10, 80, 90]}
    assert carry(6) == {"1": [80, 10, 100, 90]}
