"""Tests of the video study without nodes. tests/test_survey.py runs the command."""

from __future__ import annotations

import io
import json
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from drlctl.envs.scenario import Scenario
from drlctl.experiments.results.runs import RunFolder
from drlctl.experiments.studies.reports import write_report
from drlctl.experiments.studies.video.frames import encode_frames, find_motion
from drlctl.experiments.studies.video.run import analyse_frames, compare_settings
from drlctl.experiments.studies.video.settings import (
    Analysis,
    CameraSetting,
    CameraTuner,
    FrameCost,
)
from drlctl.runtime.console.terminal import print_report
from drlctl.runtime.errors import InvalidDataset, InvalidInput
from drlctl.runtime.host.progress import ignore_progress
from tests.support.experiments.camera import draw_frames

PLAIN = Scenario(name="plain")
STILL = [np.zeros((1, 1, 2), np.float32)] * 400


def make_predictions(
    places: Sequence[Sequence[int]], num_bytes: float = 100, compute_s: float = 1
) -> list[Analysis]:
    """A prediction for each frame, with an object at each of its places, of 500 in a row."""
    cost = FrameCost(0.0, num_bytes, compute_s)
    return [
        Analysis(
            np.float32([[x / 500, 0, (x + 1) / 500, 1, 0, 0.9] for x in frame]).reshape(-1, 6), cost
        )
        for frame in places
    ]


def compare(root: Path, **predictions: list[Analysis]) -> RunFolder:
    return compare_settings(predictions, STILL, PLAIN, 0.9, "bytes", root=root, run_name=None)


def test_empty_frames_do_not_hide_missed_objects() -> None:
    tuner = CameraTuner(
        {"full": make_predictions([[0], [0, 1, 2], *[[]] * 8])}, STILL, 0.9, "bytes"
    )
    row = tuner.score("", CameraSetting("full", 2), range(10))
    assert (row.accuracy, row.holds, row.cost.uplink_bytes) == (2 * 2 / (2 + 4), False, 50)


@pytest.mark.parametrize(("cost", "view"), [("bytes", "small"), ("compute", "fast")])
def test_the_cheapest_setting_that_reaches_the_target_wins(cost: str, view: str) -> None:
    places = [[frame // 3] for frame in range(30)]
    predictions = {
        "full": make_predictions(places),
        "small": make_predictions(places, num_bytes=10),
        "fast": make_predictions(places, compute_s=0.1),
        "blind": make_predictions([[]] * 30, 1, 0.01),
    }
    tuner = CameraTuner(predictions, STILL, 0.9, cost)
    assert tuner.rank(range(30))[0] == (view, 3)


def test_skipped_frames_get_boxes_that_follow_the_motion_up_to_a_cut() -> None:
    predictions = {"full": make_predictions([[frame] for frame in range(10)])}
    fields = [np.float32([[[1 / 500, 0]]])] * 10

    def score() -> float:
        tuner = CameraTuner(predictions, fields, 0.9, "bytes")
        return tuner.score("", CameraSetting("full", 10), range(10)).accuracy

    assert score() == 1
    fields[5] = None
    assert score() == 2 * 5 / (5 + 10)


def test_the_motion_of_a_folder_begins_with_its_second_image(tmp_path: Path) -> None:
    pytest.importorskip("av", reason="needs the extra `video`")
    first, still, *others = find_motion(encode_frames(str(draw_frames(tmp_path)), 16))
    assert (first, np.nanmax(np.abs(still)), len(others)) == (None, 0, 14)


def test_a_setting_that_fails_on_the_second_half_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The object moves only in the last quarter."""
    places = [[max(frame, 300)] for frame in range(400)]
    results, report = write_report(
        compare(tmp_path, full=make_predictions(places), small=make_predictions(places, 10)),
        html=False,
    )
    _, fixed = results.rows
    assert (fixed.settings, fixed.accuracy) == (("small, 1 in 10",), 0.55)
    print_report(report)
    assert "MISSES" in capsys.readouterr().out


def test_a_recording_without_objects_proves_nothing(tmp_path: Path) -> None:
    with pytest.raises(InvalidInput, match="finds 8 and 0 objects"):
        compare(tmp_path, full=make_predictions([[0]] * 8 + [[]] * 8))


def test_a_classifier_is_refused(digits_model: Path) -> None:
    with pytest.raises(InvalidInput, match="expected a detector"):
        analyse_frames({}, [digits_model], PLAIN, "edge", ignore_progress)


def test_a_run_of_an_earlier_drlctl_is_shown(tmp_path: Path) -> None:
    cost = {"energy_joules": 0.1, "uplink_bytes": 5, "compute_s": 0.1}
    row = {
        "name": "oracle",
        "settings": ["1/2 busy, each 2"],
        "accuracy": 1,
        "holds": True,
        "cost": cost,
        "looks": 3,
    }
    (tmp_path / "video.json").write_text(
        json.dumps({"grid": [2, 2], "emulation": [], "learnt": [], "rows": [row, row]})
    )
    print_report(write_report(RunFolder(tmp_path))[1])
    assert "1/2 busy" in RunFolder(tmp_path).report.read_text(encoding="utf-8")


def test_images_are_in_the_order_of_their_numbers(tmp_path: Path) -> None:
    frames = encode_frames(str(draw_frames(tmp_path, 20)), 16)
    assert list(frames) == [(64, 64), (32, 32), (16, 16), (8, 8)]
    assert [Image.open(io.BytesIO(file)).getpixel((8, 8))[0] > 128 for file in frames[32, 32]] == [
        True,
        True,
        False,
        False,
    ] * 4


def test_too_few_frames_and_different_sizes_are_refused(tmp_path: Path) -> None:
    with pytest.raises(InvalidDataset, match="got 15 frames"):
        encode_frames(str(draw_frames(tmp_path, 15)), 100)
    Image.new("RGB", (32, 32)).save(tmp_path / "other.png")
    with pytest.raises(InvalidDataset, match="of 2 sizes"):
        encode_frames(str(tmp_path), 100)
