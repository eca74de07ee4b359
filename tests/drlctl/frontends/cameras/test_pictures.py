"""Tests of drawn results, and of the annotated copy of a recording."""

from __future__ import annotations

import itertools
import shutil
import subprocess
from collections.abc import Generator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from msgspec.structs import replace
from PIL import ImageColor

from drlctl.client.responses import FoundObject
from drlctl.frontends.cameras.annotated_copy import write_copy
from drlctl.frontends.cameras.drawing import COLOURS, draw_result
from drlctl.frontends.video.results import AnsweredFrame, FrameResult
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.media.video import VideoFrame

GROUND = (30, 140, 60)
BOX_COLOUR = ImageColor.getrgb(COLOURS[1])
needs_ffmpeg = pytest.mark.skipif(not shutil.which("ffprobe"), reason="needs ffmpeg")


def answer(
    at_s: float = 0.0,
    size: tuple[int, int] = (320, 240),
    corners: tuple[float, ...] = (100, 80, 200, 180),
) -> AnsweredFrame:
    image = SimpleNamespace(pixels=np.full((size[1], size[0], 3), GROUND, np.uint8))
    found = FoundObject("tomato\n", 1, 0.9, corners)
    response = SimpleNamespace(objects=(found,), prediction=None, classes=())
    return AnsweredFrame(VideoFrame(0, at_s, image), FrameResult(status="ok", response=response))


def play(*answers: AnsweredFrame) -> Generator[AnsweredFrame]:
    yield from answers


def test_a_detected_box_is_solid_and_a_carried_one_is_dashed_and_shows_its_age() -> None:
    frame, result = answer()

    def draw(limit: tuple[int, int] | None = None, **changes: object) -> np.ndarray:
        return np.asarray(draw_result(AnsweredFrame(frame, replace(result, **changes)), limit))

    def measure_cover(line: np.ndarray) -> float:
        return (line == BOX_COLOUR).all(axis=1).mean()

    assert measure_cover(draw()[180, 100:200]) == 1
    assert measure_cover(draw((160, 160))[90, 50:100]) == 1
    assert (draw()[85:175, 105:195] == GROUND).all()
    assert (frame.pixels == GROUND).all()

    young, old = (draw(carried_from=3, age_s=age_s) for age_s in (0.1, 0.7))
    assert 0.4 < measure_cover(young[180, 100:200]) < 0.7
    assert (young[:80] != old[:80]).any()
    assert (draw(status="overload", response=None) != GROUND).any()


@pytest.mark.parametrize("corners", [(200, 180, 100, 80), (-1e9, 0, 1e30, 5), (0, 0, np.nan, 5)])
def test_any_corners_can_be_drawn(corners: tuple[float, ...]) -> None:
    frame, result = answer(corners=corners)
    for carried_from in (None, 3):
        drawn = draw_result(AnsweredFrame(frame, replace(result, carried_from=carried_from)))
        assert drawn.size == (320, 240)


@pytest.mark.slow
@needs_ffmpeg
@pytest.mark.parametrize("name", ["copy.mp4", "copy.mkv"])
def test_ffmpeg_shows_a_copy_with_the_times_and_colours_of_its_source(
    name: str, tmp_path: Path
) -> None:
    """The source has an odd size that changes, and the caller leaves before its end."""
    pytest.importorskip("av", reason="needs the extra `video`")
    times_s = [0, 0.04, 0.08, 0.5, 0.52, 3]
    sizes = [(319, 239)] * 3 + [(640, 480)] * 3
    answers = play(*map(answer, times_s, sizes, strict=False), answer(4))
    copy = tmp_path / name
    with closing(write_copy(answers, copy)) as written:
        assert len(list(itertools.islice(written, 6))) == 6

    probe = "ffprobe -v error -show_entries packet=pts_time -of csv=p=0"
    assert list(map(float, subprocess.check_output([*probe.split(), copy]).split())) == times_s
    decode = "-v error -vsync passthrough -pix_fmt rgb24 -f rawvideo -"
    shown = np.frombuffer(
        subprocess.check_output(["ffmpeg", "-i", copy, *decode.split()]), np.uint8
    )
    frames = shown.reshape(6, 240, 320, 3).astype(int)
    assert np.abs(frames[:, 220, 20] - GROUND).max() <= 4
    assert frames[0, 179:181, 150, 0].min() > 150
    assert frames[5, 89:91, 75, 0].max() > 100


def test_a_copy_replaces_no_file_and_records_no_camera(tmp_path: Path) -> None:
    (tmp_path / "door.mp4").write_text("mine")
    (tmp_path / "link.mp4").symlink_to(tmp_path / "absent")
    frame, result = answer()
    live = AnsweredFrame(frame._replace(is_live=True), result)
    problems = {"door.mp4": "exists", "link.mp4": "exists", "a.npz": "must end", "a.mp4": "is live"}
    for name, problem in problems.items():
        with pytest.raises(InvalidInput, match=problem):
            next(write_copy(play(live), tmp_path / name))

    assert sorted(path.name for path in tmp_path.iterdir()) == ["door.mp4", "link.mp4"]
    assert (tmp_path / "door.mp4").read_text() == "mine"
