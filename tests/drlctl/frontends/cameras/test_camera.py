"""Tests of a camera's states, in virtual time and without its thread, and of its log."""

from __future__ import annotations

import logging
import threading
from types import SimpleNamespace

import pytest

from drlctl.frontends.cameras import camera as module
from drlctl.frontends.cameras.camera import Camera
from drlctl.frontends.cameras.config import CameraConfig
from drlctl.frontends.cameras.log_thread import log_in_thread


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now_s=100.0)
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    return clock


def make_camera(fps: float | None = None) -> Camera:
    return Camera("door", CameraConfig(source="rtsp://door", fps=fps), "", print, threading.Event())


def read_frames_for(camera: Camera, clock: SimpleNamespace, duration_s: int) -> None:
    for _ in range(duration_s):
        clock.now_s += 1
        camera._note_frame()


def test_a_camera_that_ends_after_each_image_is_not_down(clock: SimpleNamespace) -> None:
    camera = make_camera()
    for _ in range(20):
        read_at_s = clock.now_s
        clock.now_s += 0.5
        camera._note_fault("down", "it has ended")
        assert not camera.check().has_problem
        camera._note_response(read_at_s)

    clock.now_s += 4
    assert (camera.check().state, camera.check().reason) == ("down", "it has ended")


def test_the_last_frame_of_a_lost_camera_does_not_revive_it(clock: SimpleNamespace) -> None:
    camera = make_camera()
    camera._note_response(100)
    clock.now_s = 110
    camera._note_fault("down", "timed out")
    assert camera.check().state == "down"

    camera._note_response(109.9)
    assert camera.check().state == "down"
    clock.now_s = 111
    camera._note_response(111)
    assert camera.check().state == "ok"


def test_a_camera_is_missed_only_after_its_own_period(clock: SimpleNamespace) -> None:
    camera = make_camera(fps=1 / 60)
    camera._note_response(100)
    clock.now_s = 160
    assert camera.check().state == "ok"
    clock.now_s = 175
    assert camera.check().reason == "rtsp://door gives no frames"


@pytest.mark.parametrize(
    ("is_connected", "after_s", "reason"),
    [(False, 4, "the device is unreachable"), (True, 14, "its frames get no response from the")],
)
def test_a_camera_that_gives_frames_is_not_blamed_for_its_device(
    clock: SimpleNamespace, *, is_connected: bool, after_s: int, reason: str
) -> None:
    """No request has reached its timeout yet."""
    camera = make_camera()
    camera._client = SimpleNamespace(is_connected=is_connected)
    camera._note_response(100)
    read_frames_for(camera, clock, after_s)
    assert camera.check().state == "failing"
    assert camera.check().reason.startswith(reason)

    camera._note_response(clock.now_s)
    assert camera.check().state == "ok"


def test_a_camera_that_is_back_stays_down_until_its_first_response(clock: SimpleNamespace) -> None:
    camera = make_camera()
    camera._client = SimpleNamespace(is_connected=True)
    camera._note_fault("down", "Connection refused")
    clock.now_s = 104
    assert camera.check().state == "down"

    clock.now_s = 120
    camera._note_frame()
    assert (camera.check().state, camera.check().reason) == ("down", "Connection refused")
    read_frames_for(camera, clock, 4)
    assert camera.check().state == "failing"


def test_the_last_frame_of_a_silent_camera_does_not_blame_the_device(
    clock: SimpleNamespace,
) -> None:
    """The decoder gives it up only when the source times out."""
    camera = make_camera()
    camera._client = SimpleNamespace(is_connected=True)
    read_frames_for(camera, clock, 5)
    camera._note_response(clock.now_s)

    clock.now_s += 10
    camera._note_frame()
    camera._note_fault("down", "timed out")
    assert camera.check().state == "down"


def test_a_blocked_log_holds_up_no_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    is_open = threading.Event()
    written = []
    handler = logging.Handler()
    handler.emit = lambda record: is_open.wait(30) and written.append(record.msg)
    monkeypatch.setattr(logging.getLogger(), "handlers", [handler])

    with log_in_thread():
        for text in ("down", "back"):
            logging.getLogger(__name__).warning(text)
        assert written == []
        is_open.set()
    assert written == ["down", "back"]
