"""A joined site, whose device and edge have a kernel link between them."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

import psutil

from benchmarks.network.namespaces import Network
from benchmarks.serving.busy_site.machines import make_environment
from benchmarks.serving.cameras.detector import READING
from benchmarks.serving.cameras.scores import SLO_S

MODEL = "yolox"
HOMES = "machines"
DEVICE_HTTP = "127.0.0.1:8000"
START_S = 300.0


class LiveSite:
    """Runs the commands that a user would. `work` has the detector and its samples."""

    def __init__(self, network: Network, work: Path) -> None:
        self._network = network
        self._work = work
        self._homes = work / HOMES
        self._processes: dict[str, list[subprocess.Popen[bytes]]] = {"device": [], "edge": []}

    @contextmanager
    def run(self, options: Sequence[str]) -> Iterator[None]:
        """A new site with these options of `init`, from when its device has the model."""
        self._network.set_link(1000, 0.002)
        try:
            self._add_model()
            self._join(self._init(options))
            yield
        finally:
            for host in self._processes:
                self._stop(host)

    def _add_model(self) -> None:
        added = self._homes / "added"
        if added.exists():
            return

        arguments = ("--boxes=yolox", f"--max-overlap={READING.max_overlap}", f"--name={MODEL}")
        samples = f"--samples={self._work / 'samples'}"
        adding = self._start(
            "edge", "models", "add", self._work / "yolox.onnx", samples, *arguments
        )
        adding.communicate()
        self.check_running()
        added.touch()

    def _init(self, options: Sequence[str]) -> str:
        """Start the controller and the edge, and return the token for the device."""
        shutil.rmtree(self._homes / "edge" / "site", ignore_errors=True)
        place = f"--address={self._network.place('edge')}"
        site = self._start("edge", "init", MODEL, "--site=site", f"--slo={SLO_S}s", place, *options)
        for line in site.stdout or ():
            if b"drlctl join " in line:
                return line.split(b"drlctl join ")[1].split()[0].decode()
        sys.exit(f"error: the site has not started; see {self._homes}/edge.log")

    def _join(self, token: str) -> None:
        shutil.rmtree(self._homes / "device", ignore_errors=True)
        self._start("device", "join", token, "--name=device", f"--http={DEVICE_HTTP}")
        until_s = time.monotonic() + START_S
        ready = f"http://{DEVICE_HTTP}/v2/models/{MODEL}/ready"
        while time.monotonic() < until_s:
            with suppress(OSError), urllib.request.urlopen(ready):
                return
            self.check_running()
            time.sleep(0.3)
        sys.exit(f"error: the device has not started; see {self._homes}/device.log")

    def read_cameras(self, urls: Sequence[str]) -> IO[bytes] | None:
        """Start reading, and return the stream of JSON lines. Cameras are named by their index."""
        tables = [f"[cameras.{i}]\nsource = {json.dumps(url)}\n" for i, url in enumerate(urls)]
        file = self._homes / "device" / "cameras.toml"
        file.write_text("".join(tables) + '[receivers]\nlines = "-"\n', encoding="utf-8")
        return self._start("device", "cameras", file, "--http=").stdout

    def check_running(self) -> None:
        for host, processes in self._processes.items():
            if any(process.poll() for process in processes):
                sys.exit(f"error: a command has failed; see {self._homes}/{host}.log")

    def read_device_cpu_s(self) -> float:
        """The CPU time so far of the node, its workers and the readers of the cameras."""
        return sum(sum(process.cpu_times()[:4]) for process in self._list_processes("device"))

    def _start(self, host: str, *arguments: object) -> subprocess.Popen[bytes]:
        home = self._homes / host
        environment = make_environment(home)
        environment.pop("PYTHONPATH", None)
        with (self._homes / f"{host}.log").open("ab") as log:
            process = self._network.spawn(
                host,
                *(sys.executable, "-m", "drlctl", *arguments),
                cwd=home,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        self._processes[host].append(process)
        return process

    def _list_processes(self, host: str) -> list[psutil.Process]:
        running = [process for process in self._processes[host] if process.poll() is None]
        parents = [psutil.Process(process.pid) for process in running]
        return parents + [child for parent in parents for child in parent.children(recursive=True)]

    def _stop(self, host: str) -> None:
        for process in self._list_processes(host):
            with suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGKILL)
        while self._processes[host]:
            self._processes[host].pop().wait()
