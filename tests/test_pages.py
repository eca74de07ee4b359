"""The commands in a page's `sh` blocks run from top to bottom in one folder.

`make long` runs the README, and `make pages` all pages.

A block in an HTML comment prepares what the page assumes, such as a running site.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from drlctl.operate.local_site import find_free_port
from tests.support.live.processes import ENVIRONMENT, until
from tests.support.models.onnx_files import COLOURS, EYE, write

LIMIT_S = 600.0
pytestmark = [pytest.mark.long, pytest.mark.timed, pytest.mark.timeout(2 * LIMIT_S)]

ROOT = Path(__file__).parents[1]
BLOCK = re.compile(r"^```sh\n(.*?)^```", re.MULTILINE | re.DOTALL)
SAVED_FILE = re.compile(
    r"Save (?:this|it) as `(\S+)`:\n+```\w+\n(.*?)^```", re.MULTILINE | re.DOTALL
)
NEXT = re.compile(r"^next[^:]*: +(drlctl .*)", re.MULTILINE)
READY = re.compile(r'until Ctrl-C|"ready": ?true')
PAGES = [
    page
    for page in sorted((ROOT / "docs").rglob("*.md"))
    if BLOCK.search(page.read_text(encoding="utf-8"))
]
SERVERS = ("drlctl up", "drlctl init")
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
    "drlctl fit": "--rounds 1",
    "drlctl study techniques": "--seeds 1 --requests 3",
    "python examples/train_sb3": "--timesteps 640 --num-envs 8",
}
"""The beginning of a command -> the options that make it quick, or give it a free port.

The first match counts.
"""


class Reader:
    """Types commands in a folder. A server runs in a second terminal, until the next one starts."""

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
        self._server: subprocess.Popen[bytes] | None = None
        self.outputs: dict[str, str] = {}
        """Each command so far -> what it has printed."""

    def follow(self, page: Path) -> None:
        text = page.read_text(encoding="utf-8")
        for name, content in SAVED_FILE.findall(text):
            (self._folder / name).write_text(content, encoding="utf-8")
        for line in "".join(BLOCK.findall(text)).splitlines():
            if line != ". .venv/bin/activate":
                self.run(line.partition(" # ")[0].strip())

    def run(self, command: str) -> None:
        options = next(
            (options for start, options in SMALLER.items() if re.match(start, command)), ""
        )
        line = re.sub(r"127\.0\.0\.1:\d+", self._address, f"exec {command} {options}").replace(
            "curl ", "curl --fail-with-body "
        )
        is_server = command.startswith(SERVERS)
        if is_server:
            self.stop_server()

        log = self._folder / f"{len(self.outputs)}.log"
        with log.open("w") as file:
            process = subprocess.Popen(
                ["sh", "-c", line],
                cwd=self._folder,
                env=self._environment,
                stdout=file,
                stderr=file,
            )

        if is_server:
            self._server = process
            until(
                lambda: bool(READY.search(log.read_text())) or process.poll() is not None, LIMIT_S
            )
        else:
            process.wait(LIMIT_S)

        self.outputs[command] = log.read_text()
        assert process.poll() == (None if is_server else 0), f"{command}\n{log.read_text()}"

    def stop_server(self) -> None:
        if self._server is not None:
            self._server.terminate()
            self._server.wait(LIMIT_S)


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
    made.stop_server()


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


@pytest.mark.skipif("DRLCTL_PAGES" not in os.environ, reason="`make pages` runs it")
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_a_page(reader: Reader, page: Path) -> None:
    reader.follow(page)
