"""Tests of cameras on a live device, with GStreamer's RTSP server and a browser."""

from __future__ import annotations

import base64
import contextlib
import io
import json
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace
from PIL import Image, ImageColor

import drlctl
from drlctl.frontends.cameras import backlog, iterator, live_view
from drlctl.frontends.cameras.config import CameraConfig, CamerasConfig
from drlctl.frontends.cameras.drawing import COLOURS
from drlctl.frontends.cameras.process import CameraProcess
from drlctl.frontends.cameras.report_files import read_running_reports
from drlctl.monitoring.http_status import PagesConfig
from drlctl.operate.local_site import find_free_port
from drlctl.runtime.host.progress import ignore_progress
from drlctl.runtime.media.video import read_frames
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.workflows.modelling.building import add_model
from tests.support.live.browser import browser  # noqa: F401
from tests.support.live.cli import RunHere
from tests.support.live.node_thread import serving
from tests.support.live.own_models import node_config
from tests.support.live.processes import ENVIRONMENT, page, run_cli
from tests.support.live.waiting import wait_until
from tests.support.live.webhook import serve_webhook
from tests.support.models.detectors import write_detector
from tests.support.models.tomato_images import CORNERS, tomato
from tests.support.models.videos import write_video

rtsp = pytest.importorskip("tests.support.live.rtsp", reason="needs the extra `video`")
pytestmark = pytest.mark.live

ODD_NAME = "<img src=x onerror=alert(1)> é&"
FRAMES = "/frames?want=%7B%22seen%22:%7B%7D,%22width%22:64%7D"


@pytest.fixture(scope="module")
def play(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Any]:
    """Start a camera that shows a tomato, `scale` times as large as the model's input."""
    if not rtsp.has_rtsp_server():
        pytest.skip(rtsp.NEEDS)
    folder = tmp_path_factory.mktemp("cameras")

    def start(scale: int = 1, **options: Any) -> Any:
        pixels = tomato().repeat(scale, 0).repeat(scale, 1)
        video = write_video(folder / f"{scale}.mkv", [pixels] * 10, fps=20)
        return rtsp.rtsp_camera(video, repeats=240, **options)

    return start


@contextlib.contextmanager
def running(process: CameraProcess) -> Iterator[None]:
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(process.run, lambda _: None)
        try:
            wait_until(process.ready, "the start")
            yield
        finally:
            process.stop()
            run.result()


def add_renamed_detector(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("DRLCTL_MODELS", str(folder / "models"))
    write_detector(folder)
    file = folder / "cherries.onnx"
    file.write_bytes((folder / "net.onnx").read_bytes().replace(b"tomato", b"cherry"))
    return Path(add_model(str(file), ModelOptions(), ignore_progress).directory)


@pytest.mark.long
def test_the_command_outlasts_its_cameras_its_device_and_its_reader(
    play: Callable[..., Any],
    models: dict[str, Path],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Nobody reads standard output. The door is absent at first, and the yard speaks only UDP."""
    door_port, http_port = find_free_port(), find_free_port()
    address = f"tcp://127.0.0.1:{find_free_port()}"
    results, log = tmp_path / "results.jsonl", tmp_path / "log"
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    shown = []

    def read_lines(camera: str) -> list[Any]:
        text = results.read_text() if results.exists() else ""
        lines = map(json.loads, text.split("\n")[:-1])
        return [line for line in lines if line["camera"] == camera]

    def wait_for_object(camera: str, name: str, scale: int) -> None:
        def has_it() -> bool:
            objects = [
                one for line in read_lines(camera)[num_old:] for one in line.get("objects", ())
            ]
            corners = pytest.approx([scale * corner for corner in CORNERS], abs=8 * scale)
            return any(one["name"] == name and one["corners"] == corners for one in objects)

        num_old = len(read_lines(camera))
        wait_until(has_it, f"a {name} at the {camera}")

    def wait_for_problem(start: str) -> None:
        def has_it() -> bool:
            shown.extend(
                line for each in read_running_reports() for line in each.describe_problems()
            )
            return any(line.startswith(start) for line in shown[num_old:])

        num_old = len(shown)
        wait_until(has_it, start)

    with contextlib.ExitStack() as stack:
        yard = stack.enter_context(play(only_udp=True, login="me:s3cret"))
        file = tmp_path / "cameras.toml"
        file.write_text(
            f'cameras.door.source = "rtsp://me:s3cret@127.0.0.1:{door_port}/stream"\n'
            f'cameras.yard = {{source = "{yard}", fps = 5}}\n'
            'receivers = {file = "results.jsonl", pipe = "-"}'
        )
        arguments = ["cameras", str(file), f"--address={address}", f"--http=127.0.0.1:{http_port}"]
        process = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-m", "drlctl", *arguments],
                stdout=subprocess.PIPE,
                stderr=stack.enter_context(log.open("w")),
                env=ENVIRONMENT | {"XDG_STATE_HOME": str(tmp_path)},
                pipesize=4096,
            )
        )
        stack.callback(process.kill)
        wait_for_problem("camera yard has been FAILING since 20")
        assert "already reads" in run_cli(*arguments, env={"XDG_STATE_HOME": str(tmp_path)}).stderr

        with serving(replace(node_config("device", models["tomatoes"]), listen=address)):
            wait_for_object("yard", "tomato", 1)
            with play(port=door_port, login="me:s3cret"):
                wait_for_object("door", "tomato", 1)
            wait_for_problem("camera door has been DOWN since 20")
            stack.enter_context(play(2, port=door_port, login="me:s3cret"))
            wait_for_object("door", "tomato", 2)
            times_s = [line["at_s"] for line in read_lines("yard")]

        cherries = add_renamed_detector(tmp_path, monkeypatch)
        with serving(replace(node_config("device", cherries), listen=address)):
            wait_for_object("yard", "cherry", 1)
            wait_for_object("door", "cherry", 2)
            wait_for_problem("receiver pipe has been SLOW")
            shown += [
                page(f"http://127.0.0.1:{http_port}/{path}")[1] for path in ("status", "metrics")
            ]
            process.terminate()
            assert process.wait(30) == 0

    assert len(times_s) <= 5 * (times_s[-1] - times_s[0]) + 2
    assert 'drlctl_receiver_up{receiver="pipe"} 0.0' in shown[-1]
    num_lines = len(results.read_text().splitlines())
    assert f"receiver file: {num_lines} results sent, 0 dropped" in log.read_text()
    assert "s3cret" not in "".join([*shown, log.read_text(), results.read_text()])
    assert "Traceback" not in log.read_text()
    assert list((tmp_path / "drlctl/cameras").iterdir()) == []


@pytest.mark.long
def test_a_recording_waits_for_its_receiver_and_a_bad_one_stops_no_other(
    device: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backlog, "MAX_WAITING", 2)
    (tmp_path / "bad.mkv").write_text("no video")
    write_video(tmp_path / "good.mkv", [tomato()] * 12)
    cameras = {name: CameraConfig(source=str(tmp_path / f"{name}.mkv")) for name in ("bad", "good")}
    with serve_webhook() as hook:
        hook.status = 503
        config = CamerasConfig(tmp_path, cameras, {"hook": f"http://{hook.place}"})
        process = CameraProcess(config, device)
        with running(process):
            wait_until(lambda: len(hook.requests) >= 3, "three attempts")
            assert process.report.cameras[1].answered <= 4
            hook.status = 204
            wait_until(lambda: process.report.cameras[1].state == "ended", "the end")

    assert [(line["camera"], line["frame"]) for line in hook.results] == [
        ("good", number) for number in range(12)
    ]
    assert [camera.state for camera in process.report.cameras] == ["down", "ended"]
    assert process.report.describe_totals()[-1] == "receiver hook: 12 results sent, 0 dropped"


@pytest.mark.long
def test_a_browser_shows_boxes_and_problems_and_only_then_are_frames_drawn(
    browser: Any,  # noqa: F811
    play: Callable[..., Any],
    device: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("drlctl.frontends.cameras.camera.PATIENCE_S", 0.0)
    drawn = []
    draw = live_view.draw_result
    monkeypatch.setattr(live_view, "draw_result", lambda *args: drawn.append(1) or draw(*args))
    absent = CameraConfig(source=f"rtsp://me:s3cret@127.0.0.1:{find_free_port()}/a")

    with contextlib.ExitStack() as stack:
        cameras = {ODD_NAME: CameraConfig(source=stack.enter_context(play(2)), fps=5), "b": absent}
        process = CameraProcess(CamerasConfig(tmp_path, cameras, {}), device)
        view = live_view.serve_live_view(PagesConfig(address="127.0.0.1:0"), process)
        stack.callback(view.close)
        stack.enter_context(running(process))
        wait_until(lambda: process.report.cameras[0].answered >= 2, "two results")
        assert drawn == []

        tab = browser.new_page()
        errors = []
        tab.on("pageerror", lambda error: errors.append(error))
        tab.goto(view.address)
        tab.get_by_text("Camera b has been down since").wait_for()
        jpeg = tab.locator("img[src^='data:']").get_attribute("src").partition(",")[2]
        pixels = np.asarray(Image.open(io.BytesIO(base64.b64decode(jpeg))), int)
        assert np.abs(pixels[70:90, 48] - ImageColor.getrgb(COLOURS[1])).max(axis=1).min() < 40
        assert tab.locator(".camera h2").all_inner_texts() == [ODD_NAME, "b"]
        assert tab.locator(".found").first.inner_text() == "tomato"
        assert (tab.locator("img").count(), "s3cret" in tab.content()) == (2, False)

        tab.locator(".screen").first.click()
        tab.locator(".camera").last.wait_for(state="hidden")

        foreign = browser.new_page()
        foreign.goto(view.address.replace("127.0.0.1", "localhost") + "/livez")
        with foreign.expect_request("**/frames*") as asked:
            foreign.evaluate("url => { location = url }", view.address + FRAMES)
        assert asked.value.response().status == 403
        renamed = urllib.request.Request(view.address + FRAMES, headers={"Host": "other.example"})
        assert (page(renamed)[0], page(view.address + FRAMES)[0]) == (421, 200)

        view.close()
        tab.get_by_text("has not responded since").wait_for()
    assert errors == []


def test_a_busy_loop_gets_the_newest_frame_of_a_camera(
    play: Callable[..., Any], device: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers = []
    answer_frames = iterator.answer_frames

    def note_numbers(*args: Any, **options: Any) -> Iterator[Any]:
        for answered in answer_frames(*args, **options):
            yield answered
            numbers.append(answered.frame.number)

    monkeypatch.setattr(iterator, "answer_frames", note_numbers)
    with play() as url, drlctl.Client(device) as client:
        frames = drlctl.infer_video(url, client=client)
        first = next(frames)
        wait_until(lambda: sum(number > first.number for number in numbers) >= 5, "five results")
        newest = numbers[-1]
        second = next(frames)
        frames.close()
        wait_until(
            lambda: "results" not in [each.name for each in threading.enumerate()], "its end"
        )

    assert second.number >= newest
    assert second.num_dropped == sum(first.number < number < second.number for number in numbers)
    assert (second.pixels.shape, second.objects[0].name) == ((64, 64, 3), "tomato")


def test_a_recording_gives_all_frames_to_python_and_those_of_fps_to_its_copy(
    device: str, tmp_path: Path, run_here: RunHere
) -> None:
    lefts = [4, 12, 20, 28, 36, 44]
    video = write_video(tmp_path / "door.mkv", [tomato(left) for left in lefts])
    with drlctl.Client(device) as client:
        frames = list(drlctl.infer_video(video, client=client))
    assert [frame.objects[0].corners[0] for frame in frames] == lefts

    options = ("--address", device, "--fps=5", "--output=copy.mp4")
    done = run_here("infer", "door.mkv", *options, cwd=tmp_path)
    assert [json.loads(line)["frame"] for line in done.stdout.splitlines()] == [0, 2, 4]
    copied = list(read_frames(str(tmp_path / "copy.mp4")))
    assert [frame.at_s for frame in copied] == pytest.approx([0, 0.2, 0.4])
    assert np.abs(copied[1].pixels.astype(int) - frames[2].draw()).mean() < 12
