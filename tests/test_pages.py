"""The commands in a page's `sh` blocks run from top to bottom in one folder.

`make long` runs the README, and `make pages` all pages.

A block in an HTML comment prepares what the page assumes, such as a running site.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import av
import numpy as np
import pytest
from PIL import Image

import drlctl
from drlctl.operate.local_site import find_free_port
from tests.support.live.processes import ENVIRONMENT, until
from tests.support.models.onnx_files import COLOURS, EYE, write

LIMIT_S = 600.0
pytestmark = [pytest.mark.long, pytest.mark.timed, pytest.mark.timeout(2 * LIMIT_S)]

ROOT = Path(__file__).parents[1]
BLOCK = re.compile(r"^```sh\n(.*?)^```", re.MULTILINE | re.DOTALL)
SAVED_FILE = re.compile(
    r"[Ss]ave (?:this|it) as `(\S+)`:\n+```\w+\n(.*?)^```", re.MULTILINE | re.DOTALL
)
NEXT = re.compile(r"^next[^:]*: +(drlctl .*)", re.MULTILINE)
ADDRESS = re.compile(r"127\.0\.0\.1:\d+")
TOKEN = re.compile(r"drlctl join (device\.\S+)")
FRAME = re.compile(r"(\d+)\.\d s  (\w+) +\d+ ms  (\w+) +on (\S+) +(full model|int8|\S+)")
"""A line of the engineer's program: the second, the prediction, the status, place and variant.

`int8` also stands for its smaller resolutions, because the choice depends on the host.
"""
TUTORIALS = ROOT / "docs" / "tutorials"
PAGES = [
    page
    for page in sorted((ROOT / "docs").rglob("*.md"))
    if BLOCK.search(page.read_text(encoding="utf-8")) and page.parent != TUTORIALS
]
TERMINALS = {
    "drlctl up": "server",
    "drlctl init": "server",
    "drlctl join": "device",
    "ffmpeg": "camera",
    "python classify_video.py": "program",
    "drlctl cameras": "program",
}
"""The beginning of a command that runs until Ctrl-C -> the terminal that it occupies."""
READY = {
    "server": re.compile(r'drlctl token new|"ready": ?true'),
    "device": re.compile("Outage: "),
    "camera": re.compile(""),
    "program": re.compile(f"{FRAME.pattern}|camera bottles works"),
}
"""Terminal -> the output after which the reader goes on."""
SMALLER = {
    "drlctl train classifier$": (
        "-n 256 --set training.num_envs=8 --set queue_factors=[1,0.3,6] --set"
        " workload.num_requests=20"
    ),
    "drlctl train": "-n 256 --set training.num_envs=8 --set queue_factors=[1,0.3,6]",
    "drlctl evaluate .*--simulated": "--episodes 2 --requests 10",
    "drlctl evaluate": "--seeds 1 --requests 5",
    "drlctl release --bundle": "--no-canary",
    "drlctl up(?!.* --http)": "--http 127.0.0.1:8000",
    "drlctl join": "--http 127.0.0.1:8000",
    "drlctl cameras": "--http localhost:0",
    "drlctl fit": "--rounds 1",
    "drlctl study techniques": "--seeds 1 --requests 3",
    "python examples/train_sb3": "--timesteps 640 --num-envs 8",
    "python train_seeds.py": "--updates 4",
}
"""The beginning of a command -> the options that make it quick, or give it a free port.

The first match counts.
"""

only_for_make_pages = pytest.mark.skipif(
    "DRLCTL_PAGES" not in os.environ, reason="`make pages` runs it"
)


class Reader:
    """Types commands in a folder. One of TERMINALS runs until the next starts in its terminal."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._address = f"127.0.0.1:{find_free_port()}"
        self._environment = {
            **ENVIRONMENT,
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "XDG_DATA_HOME": str(folder / "data"),
            "XDG_STATE_HOME": str(folder / "state"),
            "COLUMNS": "200",
        }
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._logs: dict[str, Path] = {}
        self._unread: list[str] = []

    @property
    def outputs(self) -> dict[str, str]:
        """Each command so far -> what it has printed."""
        return {command: log.read_text() for command, log in self._logs.items()}

    def open(self, page: Path) -> None:
        """Save the page's files, and run none of its commands yet."""
        text = page.read_text(encoding="utf-8")
        for name, content in SAVED_FILE.findall(text):
            (self._folder / name).write_text(ADDRESS.sub(self._address, content), encoding="utf-8")
        lines = "".join(BLOCK.findall(text)).splitlines()
        self._unread = [
            line.partition(" # ")[0].strip() for line in lines if line != ". .venv/bin/activate"
        ]

    def run_next(self, start: str, exit_code: int = 0) -> str:
        """Run the page's next command, which must have this beginning, and return its output."""
        command = self._unread.pop(0)
        assert command.startswith(start)
        self.run(command, exit_code)
        return self.outputs[command]

    def finish(self) -> None:
        while self._unread:
            self.run(self._unread.pop(0))

    def follow(self, page: Path) -> None:
        self.open(page)
        self.finish()

    def run(self, command: str, exit_code: int = 0) -> None:
        terminal = next((TERMINALS[start] for start in TERMINALS if command.startswith(start)), "")
        self.stop(terminal)

        log = self._logs.setdefault(command, self._folder / f"{len(self._logs)}.log")
        with log.open("w") as file:
            process = subprocess.Popen(
                ["sh", "-c", self._adapt(command)],
                cwd=self._folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )

        if terminal:
            self._running[terminal] = process
            ready = READY[terminal]
            until(
                lambda: bool(ready.search(log.read_text())) or process.poll() is not None, LIMIT_S
            )
        else:
            process.wait(LIMIT_S)
        assert process.poll() == (None if terminal else exit_code), f"{command}\n{log.read_text()}"

    def stop(self, *terminals: str) -> None:
        for terminal in terminals:
            if process := self._running.pop(terminal, None):
                process.terminate()
                process.wait(LIMIT_S)

    def _adapt(self, command: str) -> str:
        """The line for the shell: quick, without the hub, and with the token that was printed."""
        options = next(
            (options for start, options in SMALLER.items() if re.match(start, command)), ""
        )
        line = ADDRESS.sub(self._address, f"exec {command} {options}")
        line = line.replace("curl ", "curl --fail-with-body ")
        line = line.replace("hf://microsoft/resnet-18", "resnet-18.onnx --preprocess imagenet")
        for token in TOKEN.findall("".join(self.outputs.values())):
            line = line.replace("TOKEN", token)
        return line


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    """The reader has a classifier of colours, images for it, and a green photograph."""
    if shutil.which("curl") is None:
        pytest.skip("needs curl")
    graph = (
        f"(float[N,3,16,16] x) => (float[N,3] logits) {{ {COLOURS}  logits = Gemm(rgb, weights) }}"
    )
    write(tmp_path, graph, {"names": '["red", "green", "blue"]'}, weights=EYE).rename(
        tmp_path / "classifier.onnx"
    )
    noise = np.random.default_rng(0).integers(0, 100, (10, 16, 16, 3))
    for colour, name in zip(EYE, ("red", "green", "blue"), strict=True):
        (tmp_path / "IMAGES" / name).mkdir(parents=True)
        for number, pixels in enumerate(noise + 150 * colour):
            Image.fromarray(pixels.astype(np.uint8)).save(
                tmp_path / "IMAGES" / name / f"{number}.jpg"
            )

    shutil.copy(tmp_path / "IMAGES/green/0.jpg", tmp_path / "photo.jpg")
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    made = Reader(tmp_path)
    yield made
    made.stop(*READY)


def test_the_readme_and_each_next_line(reader: Reader) -> None:
    """Both sites serve the reader's own model."""
    reader.follow(ROOT / "README.md")
    commands = NEXT.findall("".join(reader.outputs.values()))
    assert commands
    for command in commands:
        if command not in reader.outputs:
            reader.run(command)

    reader.run("drlctl infer photo.jpg")  # `drlctl up` prints this next command only on a terminal
    responses = [output for command, output in reader.outputs.items() if "photo.jpg" in command]
    assert [re.search(r"(?:response|prediction)\W+(\w+)", output)[1] for output in responses] == [
        "green",
        "green",
    ]


@only_for_make_pages
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_a_page(reader: Reader, page: Path) -> None:
    reader.follow(page)


def write_convolutional_classifier(path: Path) -> None:
    """A classifier of colours that computes enough for its variants to be faster."""
    graph = """(float[N,3,224,224] x) => (float[N,3] logits) {
        wide = Conv<strides=[2,2]>(x, widen)  active = Relu(wide)
        deep = Conv(active, blur)  features = Relu(deep)
        pooled = GlobalAveragePool(features)  flat = Flatten(pooled)  logits = Gemm(flat, narrow)
    }"""
    copies = np.tile(EYE, (16, 1))
    blur = np.eye(48, dtype=np.float32)[:, :, None, None] * np.full((3, 3), 1 / 9, np.float32)
    weights = {"widen": copies[:, :, None, None], "blur": blur, "narrow": copies}
    write(path.parent, graph, {"names": '["red", "green", "blue"]'}, **weights).rename(path)


def write_video(path: Path) -> None:
    """Ten seconds, which are red, green and blue in turn."""
    noise = np.random.default_rng(0).integers(0, 100, (100, 32, 32, 3))
    with av.open(path, "w") as video:
        track = video.add_stream("mpeg4", rate=10, width=32, height=32)
        for number, grain in enumerate(noise):
            pixels = (grain + 150 * EYE[number // 10 % 3]).astype(np.uint8)
            video.mux(track.encode(av.VideoFrame.from_ndarray(pixels, format="rgb24")))
        video.mux(track.encode())


@only_for_make_pages
def test_the_engineer_gets_results_through_an_outage(reader: Reader, tmp_path: Path) -> None:
    if shutil.which("ffmpeg") is None:
        pytest.skip("needs ffmpeg")
    write_convolutional_classifier(tmp_path / "resnet-18.onnx")
    write_video(tmp_path / "video.mp4")

    def read_frames() -> list[tuple[str, ...]]:
        return FRAME.findall(reader.outputs["python classify_video.py"])

    def wait_for_frames(*expected: str) -> None:
        """Wait for two new frames in a row with this status, place and variant."""
        seen = len(read_frames())
        until(lambda: [frame[2:] for frame in read_frames()[seen:][-2:]] == [expected] * 2, 60.0)

    reader.open(TUTORIALS / "engineer.md")
    assert "saved 100 of 100 frames" in reader.run_next("python save_samples.py")
    reader.run_next("drlctl init hf://")
    verdict = reader.run_next("drlctl join TOKEN")
    assert "too slow for the SLO" in verdict
    assert "Outage: on time with int8" in verdict
    reader.run_next("ffmpeg")
    reader.run_next("python classify_video.py")
    wait_for_frames("ok", "edge", "full model")

    reader.stop("server")
    wait_for_frames("ok", "device", "int8")
    assert "cannot connect to the edge" in reader.run_next("drlctl status", exit_code=1)

    reader.run_next("drlctl init")
    wait_for_frames("ok", "edge", "full model")
    assert "everything works" in reader.run_next("drlctl status")

    assert {prediction for _, prediction, *_ in read_frames()} == {"red", "green", "blue"}

    reader.run_next("drlctl cameras")
    reader.stop("camera")
    until(lambda: "bottles is down" in reader.outputs["drlctl cameras cameras.toml"], 60.0)
    assert "camera bottles has been DOWN since" in reader.run_next("drlctl status", exit_code=1)
    reader.stop("program")
    result = json.loads((tmp_path / "results.jsonl").read_text().splitlines()[0])
    assert (result["camera"], result["prediction"] in ("red", "green", "blue")) == ("bottles", True)

    reader.finish()
    assert not (tmp_path / "data/drlctl/site").exists()
    assert not (tmp_path / "data/drlctl/machine").exists()


@only_for_make_pages
def test_the_researcher_gets_a_table_a_plot_and_a_live_run(reader: Reader, tmp_path: Path) -> None:
    reader.follow(TUTORIALS / "researcher.md")

    costs = re.findall(r"([\d.]+) -> ([\d.]+)", reader.outputs["python train_seeds.py"])
    assert [float(last) < float(first) for first, last in costs] == [True] * 5

    table = drlctl.load_summary(tmp_path / "runs/table")
    assert table.reference == "queue-price-tuned"
    assert table.policies["reinforce"].trainings == 5
    for name in ("runs/table/tables/policies.tex", "reinforce.png", "runs/live/report.html"):
        assert (tmp_path / name).exists()

    live = drlctl.load_summary(tmp_path / "runs/live")
    assert live.simulator is None
    assert live.policies["trained:seed0"].decided_by["controller"] > 0
