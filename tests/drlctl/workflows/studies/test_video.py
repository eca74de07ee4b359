"""Tests of `drlctl study video` on live nodes with drawn frames."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from PIL import Image

from drlctl.envs.scenario import Scenario
from drlctl.experiments.studies.reports import write_report
from drlctl.experiments.studies.video.knobs import GOLDEN, FrameView, Knobs, KnobSetting
from drlctl.experiments.studies.video.policy import Reprofiling
from drlctl.experiments.studies.video.report import VideoRun
from drlctl.experiments.studies.video.run import run_video
from tests.drlctl.conftest import RunHere
from tests.experiments.studies.video.highway import HEIGHT, WIDTH, draw_highway

pytestmark = pytest.mark.live

KNOBS = Knobs(scales=(1,), intervals=(1, 2))


@pytest.fixture(scope="module")
def report(tmp_path_factory: pytest.TempPathFactory) -> Iterator[VideoRun]:
    """The report of a run with 24 drawn frames."""
    folder, shares = tmp_path_factory.mktemp("frames"), list[float]()
    for number, frame in enumerate(draw_highway(24)[0]):
        Image.fromarray(frame).save(folder / f"{number}.png")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DRLCTL_CACHE", str(tmp_path_factory.mktemp("cache")))
        policy = Reprofiling(target=0.8, cost="bytes", window=6, calibration=2)
        root = tmp_path_factory.mktemp("runs")
        run = run_video(folder, Scenario(name="plain"), policy, knobs=KNOBS, root=root, progress=lambda text, share: shares.append(share))
        yield write_report(run, html=False)[0]
    assert shares == sorted(shares)


def test_every_player_reports_every_frame_through_the_nodes(report: VideoRun) -> None:
    """Every policy's row covers all frames, and the golden setting agrees with itself."""
    golden, fixed, reprofiled, oracle = report.rows
    assert (report.num_teaching, report.num_played, report.grid) == (12, 12, (HEIGHT // 16, WIDTH // 16))
    assert (golden.accuracy, golden.looks, golden.settings) == (1.0, 12, (GOLDEN.label(),))
    assert sum(row.failed for row in report.rows) == 0
    assert oracle.holds
    assert oracle.cost.uplink_bytes <= golden.cost.uplink_bytes
    assert fixed.looks <= golden.looks
    assert reprofiled.profiling_looks >= 4
    assert len(reprofiled.settings) == len(oracle.settings) == 2


def test_looks_cost_what_they_send(report: VideoRun) -> None:
    """Each setting sends as many bytes as its region and interval need."""
    num_bytes = {each.setting: each.cost.uplink_bytes for each in report.learnt}
    assert set(num_bytes) == set(KNOBS.settings)
    assert num_bytes[GOLDEN] == pytest.approx(HEIGHT * WIDTH * 3, rel=0.05)
    busy = report.busy.rows * report.busy.columns * 16 * 16 * 3
    assert num_bytes[KnobSetting(view=FrameView(region="busy"))] == pytest.approx(busy, rel=0.05)
    assert busy < HEIGHT * WIDTH * 3
    assert num_bytes[KnobSetting(interval=2)] == pytest.approx(num_bytes[GOLDEN] / 2, rel=0.05)


def test_the_network_sees_the_car(report: VideoRun) -> None:
    """The network trained on pseudo-labels finds the car in other frames, and the report mentions its limits."""
    assert report.pseudo_label_f1 > 0.7
    text = "\n".join(report.notes())
    assert "FEW" in text
    assert "PSEUDO-LABELS" in text


def test_a_folder_without_frames_is_one_clear_error(run_here: RunHere, tmp_path: Path) -> None:
    """A folder without frames, or without motion, is refused before training."""
    done = run_here("study", "video", str(tmp_path), cwd=tmp_path)
    assert (done.returncode, done.stdout) == (65, "")
    assert "0 frames" in done.stderr
    done = run_here("study", "video", cwd=tmp_path, env={"DRLCTL_DATA": ""})
    assert done.returncode == 65
    assert "give a folder" in done.stderr
    still = tmp_path / "still"
    still.mkdir()
    for number in range(16):
        Image.new("RGB", (64, 48), "grey").save(still / f"{number}.png")
    done = run_here("study", "video", str(still), cwd=tmp_path)
    assert done.returncode == 65
    assert "nothing moves" in done.stderr
    done = run_here("study", "video", str(tmp_path), "--window", "3", "--calibration", "3", cwd=tmp_path)
    assert done.returncode == 65
    assert "calibration < window" in done.stderr
