"""The scores of the benchmark of cameras, and its simulation."""

import math
import sys
import threading

import numpy as np
import pytest

av = pytest.importorskip("av")

from benchmarks.serving.cameras import __main__ as cameras  # noqa: E402
from benchmarks.serving.cameras.capacity import count_cameras  # noqa: E402
from benchmarks.serving.cameras.footage import NUM_FRAMES, Camera, deal_clips, film  # noqa: E402
from benchmarks.serving.cameras.scores import NO_OBJECTS, Answer, Reference, score  # noqa: E402
from benchmarks.serving.cameras.simulated import Limit, World  # noqa: E402
from drlctl.runtime.media.images import Frame  # noqa: E402

PERSON = np.float32([[10, 10, 30, 50, 0, 0.9]])
FRAMES = range(20, 40)
SENT_AT_S = [frame / 10 for frame in range(NUM_FRAMES)]
ENTERING = [NO_OBJECTS] * 30 + [PERSON] * (NUM_FRAMES - 30)
REFERENCE = Reference(ENTERING)


def answer(frames, latency_s):
    return [Answer(frame, SENT_AT_S[frame] + latency_s, ENTERING[frame]) for frame in frames]


def test_punctual_answers_are_perfect():
    scores = score(answer(range(50), 0.25), REFERENCE, SENT_AT_S, FRAMES)
    assert scores == (1, 1, 1, [pytest.approx(0.25)])


def test_a_late_answer_serves_only_later_frames():
    """After 0.45 s, an answer is on time for the second frame after its own."""
    scores = score(answer(range(50), 0.45), REFERENCE, SENT_AT_S, FRAMES)
    assert scores == (0.9, 0.9, 0, [pytest.approx(0.45)])


def test_a_skipped_frame_keeps_the_last_answer():
    scores = score(answer(range(0, 50, 4), 0.1), REFERENCE, SENT_AT_S, FRAMES)
    assert scores == (0.9, 0.9, 0.25, [pytest.approx(0.3)])


def test_an_object_that_no_answer_has_is_never_seen():
    assert score([], REFERENCE, SENT_AT_S, FRAMES) == (0.5, 0.5, 0, [math.inf])


def test_frames_queue_for_the_link_and_the_server():
    world = World(Limit("slow", bytes_per_s=10_000, server_s=0.3))
    first, second = world.offload(650), world.offload(650)
    assert (first.latency_s, second.latency_s) == pytest.approx((0.44, 0.74))
    assert second.breakdown.queue_s[1] == pytest.approx(0.2)


@pytest.mark.parametrize("first", [1, 6, 72])
def test_the_count_of_cameras_lies_between_two_that_were_tried(first):
    assert count_cameras(lambda count: 0.9 if count <= 3 else 0.8, first) == pytest.approx(18**0.5)
    assert count_cameras(lambda _: 0.5, first) == 0
    assert count_cameras(lambda _: 1.0, first) == math.inf


def test_few_cameras_play_every_clip():
    assert deal_clips("abc", 2) == [["a", "b"], ["c", "a"]]
    assert deal_clips("abc", 4) == [["a", "b", "c", "a"]]


def write_clip(path):
    """A textured bright square that crosses a dark scene."""
    texture = np.random.default_rng(0).integers(160, 256, (24, 24, 1), np.uint8)
    with av.open(path, "w") as clip:
        track = clip.add_stream("libx264", 10)
        track.codec_context.width, track.codec_context.height = 128, 64
        for left in range(0, 100, 2):
            pixels = np.zeros((64, 128, 3), np.uint8)
            pixels[20:44, left : left + 24] = texture
            clip.mux(track.encode(av.VideoFrame.from_ndarray(pixels, "rgb24")))
        clip.mux(track.encode())


class SquareDetector:
    def detect(self, fitted, _frame_size):
        rows, columns = np.nonzero(fitted[:, :, 0] > 100)
        return np.float32([[columns.min(), rows.min(), columns.max(), rows.max(), 0, 0.9]])


@pytest.mark.slow
def test_a_camera_plays_its_footage_unchanged(tmp_path):
    write_clip(tmp_path / "clip.mp4")
    film(tmp_path / "clip.mp4", tmp_path / "footage.mp4")
    stopping = threading.Event()
    camera = Camera(tmp_path / "footage.mp4", stopping)
    with (
        av.open(camera.url, options={"analyzeduration": "1"}) as played,
        av.open(camera.footage) as footage,
    ):
        pairs = zip(range(3), played.decode(video=0), footage.decode(video=0), strict=False)
        assert [(one.to_ndarray() == other.to_ndarray()).all() for _, one, other in pairs] == [
            1
        ] * 3
    stopping.set()


@pytest.mark.long
def test_trackers_carry_more_simulated_cameras(tmp_path, monkeypatch, capsys):
    (tmp_path / "clips").mkdir()
    write_clip(tmp_path / "clips" / "square.mp4")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("benchmarks.serving.cameras.detector.INPUT", Frame(64, 128))
    monkeypatch.setattr("benchmarks.serving.cameras.capacity.COUNTS", (1, 2, 4))
    monkeypatch.setattr(cameras, "write_resized", lambda *_: None)
    monkeypatch.setattr(cameras, "Detector", lambda _: SquareDetector())
    monkeypatch.setattr(cameras, "LIMITS", {Limit("server", 125e6, 0.2): 2})
    monkeypatch.setattr(sys, "argv", ["cameras", "simulated", "none.onnx", "clips", "work"])
    cameras.main()

    rows = [line.split(" | ") for line in capsys.readouterr().out.splitlines()[-3:]]
    jpeg, substream, own = (float(row[2]) for row in rows)
    assert jpeg < min(substream, own)
