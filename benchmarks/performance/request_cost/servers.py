"""The servers that are compared, as processes whose CPU time can be read. It needs Linux."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks.performance.cpu_time import list_family, read_cpu_s
from benchmarks.performance.request_cost.inputs import make_body
from benchmarks.performance.request_cost.load import encode_request
from benchmarks.serving.attainment import find_free_place
from benchmarks.serving.busy_site.machines import CGROUPS, make_environment
from benchmarks.serving.busy_site.quotas import set_quota
from benchmarks.tables import ROOT

HERE = Path(__file__).parent
SLO_S = 0.1
HOOKS = HERE / "hooks"
SLOW_MODEL_S = 0.3
START_S = 300.0
DRLCTL = (sys.executable, "-m", "drlctl")
PREPROCESSING = ("--mean=0.5,0.5,0.5", "--std=0.5,0.5,0.5", "--rgb", "--fit=stretch")
"""In the words that earlier versions know too."""
HAPROXY = """global
  nbthread 1
defaults
  mode http
  timeout client 30s
  timeout connect 5s
  timeout server 30s
listen infer
"""
NEAR_HAPROXY = "bind {near}\n http-reuse always\n server edge {far} ssl ca-file {pem}\n"
FAR_HAPROXY = """bind {far} ssl crt {pem}
  http-request wait-for-body time 1s
  http-request return status 200 content-type application/json string "{{}}"
"""


class Server(NamedTuple):
    """An HTTP server."""

    name: str
    place: str
    """HOST:PORT."""
    pids: Mapping[str, Sequence[int]]
    """The processes of the device, which has the port, and of any edge and controller."""
    query: str = ""

    @property
    def port(self) -> int:
        return int(self.place.rpartition(":")[2])

    def find_path(self, model: str) -> str:
        return f"/v2/models/{model}/infer{self.query}"

    def encode_request(self, model: str) -> bytes:
        return encode_request(self.find_path(model), *make_body(model))

    def read_cpu_s(self) -> dict[str, float]:
        """The CPU time so far of each machine, with all threads and processes."""
        return {machine: sum(map(read_cpu_s, pids)) for machine, pids in self.pids.items()}


class ServerStarter:
    """Starts servers with the models in the folder `work`. `stack` ends them."""

    def __init__(self, stack: ExitStack, work: Path) -> None:
        self._stack = stack
        self._work = work
        self._processes: list[subprocess.Popen[bytes]] = []

    def check_out(self, commit: str) -> Path:
        """A folder with the files of one of this clone's commits."""
        archive = self._work / "baseline.tar"
        subprocess.run(["git", "archive", f"--output={archive}", commit], cwd=ROOT, check=True)
        shutil.unpack_archive(archive, self._work / "baseline")
        return self._work / "baseline"

    def _start(self, home: str, *command: object, **variables: str) -> subprocess.Popen[bytes]:
        folder = self._work / "homes" / home
        environment = make_environment(folder) | variables
        log = self._stack.enter_context((folder / "log").open("ab"))
        process = subprocess.Popen(
            list(map(str, command)),
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
        self._processes.append(self._stack.enter_context(process))
        self._stack.callback(_kill_family, process)
        return process

    def _wait_for(self, home: str, server: Server, tier: str = "") -> None:
        """Wait until a server responds, and computes on this tier if one is given."""
        body, media_type = make_body("tensor")
        url = f"http://{server.place}{server.find_path('tensor')}"
        request = urllib.request.Request(url, body, {"Content-Type": media_type})
        for _ in self._poll(home):
            with suppress(OSError), urllib.request.urlopen(request, timeout=30) as response:
                if not tier or json.load(response)["parameters"]["computed_on"] == tier:
                    return

    def _poll(self, home: str) -> Iterator[str]:
        """The log of a machine, again and again until its time is over or a process has failed."""
        log = self._work / "homes" / home / "log"
        until_s = time.monotonic() + START_S
        while time.monotonic() < until_s and not any(each.poll() for each in self._processes):
            yield log.read_text(encoding="utf-8")
            time.sleep(0.3)
        sys.exit(f"{home} has not started: {log.read_text(encoding='utf-8')[-2000:]}")

    def start_site(self, name: str, checkout: Path) -> tuple[Server, Server]:
        """A site with an edge and an SLO. Returns a device that offloads, and one that does not.

        The model of the first is slow. The requests of the second have a privacy limit.
        """
        path = os.pathsep.join(map(str, [HOOKS, checkout / "scripts" / "editable"]))
        home = f"{name}-edge"
        models = [self._work / "tensor.onnx", self._work / "jpeg.onnx"]
        adding = (*DRLCTL, "models", "add", models[1], *PREPROCESSING)
        self._start(home, *adding, PYTHONPATH=path).wait()
        options = [
            *(f"--listen=tcp://{find_free_place()}", f"--node-listen=tcp://{find_free_place()}"),
            *(f"--http={find_free_place()}", "--address=127.0.0.1", f"--slo={SLO_S}s"),
        ]
        first = self._start(home, *DRLCTL, "init", models[0], "jpeg", *options, PYTHONPATH=path)
        next(log for log in self._poll(home) if "drlctl status" in log)

        self._start(home, *DRLCTL, "token", "new", "device", "--uses=2", PYTHONPATH=path).wait()
        token = next(self._poll(home)).rpartition("drlctl join ")[2].split()[0]
        slow = self._join(f"{name}-slow", token, PYTHONPATH=path, MODEL_SLEEP_S=str(SLOW_MODEL_S))
        private = self._join(f"{name}-private", token, PYTHONPATH=path)
        private = private._replace(query="?max_similarity=0")
        self._wait_for(slow.name, slow, "edge")
        self._wait_for(private.name, private, "device")

        (node,) = [one for one in psutil.Process(first.pid).children() if "join" in one.cmdline()]
        edge = list_family(node.pid)
        controller = [pid for pid in list_family(first.pid) if pid not in edge]
        offloading = {"device": list_family(slow.pids["device"][0]), "edge": edge}
        local = {"device": list_family(private.pids["device"][0])}
        return (
            slow._replace(name=name, pids=offloading | {"controller": controller}),
            private._replace(name=name, pids=local | {"controller": controller}),
        )

    def _join(self, name: str, token: str, **variables: str) -> Server:
        place = find_free_place()
        options = [f"--name={name}", f"--http={place}", f"--listen=tcp://{find_free_place()}"]
        process = self._start(name, *DRLCTL, "join", token, *options, **variables)
        return Server(name, place, {"device": [process.pid]})

    def start_haproxy(self) -> Server:
        """HAProxy, which passes requests over TLS to another one that responds at once."""
        pem = self._work / "haproxy.pem"
        subprocess.run(
            [
                *("openssl", "req", "-x509", "-nodes", "-keyout", pem, "-out", pem),
                *("-subj", "/CN=edge", "-addext", "subjectAltName=IP:127.0.0.1"),
            ],
            check=True,
            capture_output=True,
        )
        places = {"near": find_free_place(), "far": find_free_place()}
        pids = {}
        for name, text in {"far": FAR_HAPROXY, "near": NEAR_HAPROXY}.items():
            file = self._work / f"{name}.cfg"
            file.write_text(HAPROXY + text.format(pem=pem, **places), encoding="utf-8")
            pids[name] = self._start("haproxy", "haproxy", "-db", "-f", file).pid

        server = Server("HAProxy", places["near"], {"device": [pids["near"]]})
        self._wait_for("haproxy", server)
        return server

    def start_kserve(self, python: str) -> Server:
        """KServe, in the environment of this Python."""
        server = Server("KServe", find_free_place(), {})
        program = (HERE / "kserve_server.py", self._work / "tensor.onnx", server.port)
        process = self._start("kserve", python, *program)
        self._wait_for("kserve", server)
        return server._replace(pids={"device": list_family(process.pid)})


def _kill_family(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is not None:  # its id may be another's by now
        return
    with suppress(psutil.NoSuchProcess):
        for member in list_family(process.pid):
            with suppress(ProcessLookupError):
                os.kill(member, signal.SIGKILL)


@contextmanager
def limit_cpu(server: Server, share: float) -> Iterator[None]:
    """During the block, a server's device has this share of a core. It needs root."""
    root = CGROUPS / "cpu" if (CGROUPS / "cpu").exists() else CGROUPS
    group = root / f"request-cost-{os.getpid()}"
    group.mkdir()
    try:
        set_quota(group, share)
        for pid in server.pids["device"]:
            (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        for pid_text in (group / "cgroup.procs").read_text().split():
            (root / "cgroup.procs").write_text(pid_text)
        group.rmdir()
