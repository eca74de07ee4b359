"""Three devices that have joined a site on this host, while its server and controller are down.

The speeds are EMULATED: the built-in model of digits takes 300 ms on a device, and no response may
be degraded. Each row has the same bursts of 5 frames a second, with an SLO of 500 ms. A client's
clock runs from the time at which its frame was due.
"""

from __future__ import annotations

import http.client
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from benchmarks.serving.attainment import find_free_place
from benchmarks.serving.neighbours.cameras import SLO_S, Cameras
from benchmarks.serving.sites.spec import WARM_UP_S, PlannedRequest
from benchmarks.tables import Recorder

MODEL = "digits-cnn"
IMAGE = Path(__file__).parents[3] / "examples" / "seven.png"
DEVICES = ("cam-1", "cam-2", "cam-3")
DEVICE_S = 0.3
DUTY = 0.35
WAIT_S = 180.0
"""The longest wait for a machine or a change."""


class Answer(NamedTuple):
    """How a request has ended."""

    device: str
    is_on_time: bool
    is_from_neighbour: bool


class Site:
    """The machines of a site, each with a home folder of its own."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self.pages = {name: find_free_place() for name in DEVICES}

    def _make_environment(self, machine: str) -> dict[str, str]:
        home = self._root / machine
        folders = {"DRLCTL_SITE": str(home / "site"), "DRLCTL_MACHINE": str(home / "machine")}
        return dict(os.environ) | folders

    def start(self, machine: str, *arguments: str) -> None:
        with (self._root / f"{machine}.log").open("a") as log:
            self._running[machine] = subprocess.Popen(
                [sys.executable, "-m", "drlctl", *arguments],
                env=self._make_environment(machine),
                stdout=log,
                stderr=log,
                process_group=0,
            )

    def run(self, machine: str, *arguments: str, check: bool = True) -> str:
        """The output of a command on a machine."""
        command = [sys.executable, "-m", "drlctl", *arguments]
        environment = self._make_environment(machine)
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        if check and done.returncode:
            sys.exit(f"drlctl {' '.join(arguments)} has failed: {done.stderr}")
        return done.stdout + done.stderr

    def kill(self, machine: str) -> None:
        """End all processes of a machine, as a power cut would."""
        process = self._running.pop(machine)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def close(self) -> None:
        for machine in list(self._running):
            self.kill(machine)

    def read_log(self, machine: str) -> str:
        return (self._root / f"{machine}.log").read_text(encoding="utf-8")

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        until_s = time.monotonic() + WAIT_S
        while time.monotonic() < until_s:
            with suppress(OSError):
                if condition():
                    return
            time.sleep(0.3)
        logs = "\n".join(self.read_log(machine)[-1000:] for machine in self._running)
        sys.exit(f"waited {WAIT_S:g} s for {what}:\n{logs}")

    def read_page(self, device: str, path: str) -> str:
        with urllib.request.urlopen(f"http://{self.pages[device]}{path}") as page:
            text: str = page.read().decode()
            return text

    def wait_for_neighbours(self, number: int) -> None:
        """Wait until each device serves, and has this many neighbours that are ready."""

        def has_them(device: str) -> bool:
            self.read_page(device, f"/v2/models/{MODEL}/ready")
            neighbours = json.loads(self.read_page(device, "/status"))["neighbours"]
            return [state for _, state, *_ in neighbours] == ["ready"] * number

        self.wait_until(lambda: all(map(has_them, DEVICES)), f"{number} neighbours of each device")


def found_site(site: Site) -> None:
    """Start the server with the controller, and let the devices join."""
    site.start(
        "server",
        *("init", MODEL, "--name=server", f"--slo={SLO_S}s", "--no-degrade"),
        *(f"--listen=tcp://{find_free_place()}", f"--node-listen=tcp://{find_free_place()}"),
        *(f"--http={find_free_place()}", f"--set=topology.device.full_model_s={DEVICE_S}"),
    )
    site.wait_until(lambda: "drlctl join " in site.read_log("server"), "the controller")
    invitation = site.run("server", "token", "new", f"--uses={len(DEVICES)}")
    (token,) = re.findall(r"^drlctl join (\S+)", invitation, re.MULTILINE)
    for name, page in site.pages.items():
        listen = f"--listen=tcp://{find_free_place()}"
        site.start(name, "join", token, f"--name={name}", f"--http={page}", listen)
    site.wait_for_neighbours(0)


def start_sharing(site: Site) -> None:
    """Start the server for just long enough to make all devices neighbours."""
    site.start("server", "init")
    site.run("server", "release", '--set=topology.neighbours=["cam-*"]', "--no-wait")
    site.wait_for_neighbours(len(DEVICES) - 1)
    site.kill("server")


def send(site: Site, device: str, due_at_s: float) -> Answer:
    connection = http.client.HTTPConnection(site.pages[device], timeout=WAIT_S)
    try:
        connection.request("POST", f"/v2/models/{MODEL}/infer", IMAGE.read_bytes())
        response = connection.getresponse()
        body = json.load(response)
    except OSError, http.client.HTTPException:
        return Answer(device, is_on_time=False, is_from_neighbour=False)
    finally:
        connection.close()

    is_correct = response.status == http.HTTPStatus.OK and body["prediction"] == "7"
    is_on_time = is_correct and time.monotonic() - due_at_s <= SLO_S
    return Answer(device, is_on_time, is_correct and "neighbour" in body["parameters"])


def play(site: Site, frames: Sequence[PlannedRequest], killed: str = "") -> list[Answer]:
    """Send the frames. The device `killed` dies after half of them."""
    zero_s = time.monotonic() + WARM_UP_S
    with ThreadPoolExecutor(len(frames)) as pool:
        answers = []
        for index, frame in enumerate(frames):
            time.sleep(max(0.0, zero_s + frame.at_s - time.monotonic()))
            if killed and index == len(frames) // 2:
                site.kill(killed)
            answers.append(pool.submit(send, site, DEVICES[frame.device], zero_s + frame.at_s))
    return [answer.result() for answer in answers]


def measure_live(recorder: Recorder, seed: int, duration_s: float) -> None:
    table = recorder.start_table(
        "neighbours-live",
        "LIVE requests of three devices without a server, with EMULATED speeds",
        {"devices": "", "requests": "d", "% missed": ".1f", "% from a neighbour": ".0f"},
    )

    def add_row(name: str, answers: Sequence[Answer]) -> None:
        num_missed = sum(not each.is_on_time for each in answers)
        num_borrowed = sum(each.is_from_neighbour for each in answers)
        table.add(
            name, len(answers), *(100 * each / len(answers) for each in (num_missed, num_borrowed))
        )

    def leave_out_last(answers: Sequence[Answer]) -> list[Answer]:
        return [each for each in answers if each.device != DEVICES[-1]]

    frames = Cameras(DUTY, num_devices=len(DEVICES), duration_s=duration_s).draw_requests(seed)
    with tempfile.TemporaryDirectory() as root, closing(Site(Path(root))) as site:
        found_site(site)
        site.kill("server")
        alone = play(site, frames)
        add_row("three, alone", alone)

        start_sharing(site)
        add_row("three, sharing", play(site, frames))
        add_row("the first two, alone", leave_out_last(alone))
        survivors = leave_out_last(play(site, frames, killed=DEVICES[-1]))
        add_row("the first two, sharing; the third is killed halfway", survivors)

        site.start(DEVICES[-1], "join")
        site.wait_for_neighbours(len(DEVICES) - 1)
        add_row("three, sharing; the third has restarted", play(site, frames))
