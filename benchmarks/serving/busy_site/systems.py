"""The systems that are compared.

Each takes images over HTTP on every device, and encrypts what crosses the link.
"""

from __future__ import annotations

import json
import shutil
import sys
import time
import urllib.request
from functools import partial
from pathlib import Path
from typing import Protocol

from benchmarks.serving.busy_site.machines import Machines
from benchmarks.serving.busy_site.sequences import LONG_BYTES
from benchmarks.serving.busy_site.situations import DEADLINE_S, SERVER_S, SPEEDS, Situation, Tuning
from drlctl.controller.recorder import read_by_device
from drlctl.site.folder import get_measured_dir
from drlctl.workflows.site.measured_site import FEWEST_REQUESTS

PORTS = {name: 8000 + 10 * index for index, name in enumerate(SPEEDS)}
"""Machine -> the first of its ten ports, which takes HTTP."""
RIVAL_PORTS = {name: port + 100 for name, port in PORTS.items()}
SINGLE_TUNINGS = {
    "haproxy": Tuning(4, 1, 450, fails_over=True),
    "haproxy-short": Tuning(2, 1, 550),
    "haproxy-long": Tuning(5, 1, 450),
}
"""Rival -> the one configuration that it has in all rows."""
OVERFLOW = Tuning(2, 4, 450, fails_over=True)
ON_OVERFLOW = 8
"""The one configuration of the HAProxy that overflows.

It uses the full model on the servers, a cheap one on the device, and then so many requests for a
cheap one on the first server. A queueing model chose these limits and the variants, over the
first ten situations and 2x.
"""
CHEAP_FILES = {
    "haproxy-overflow": {"server": "int8-160", "device": "int8-128"},
    "haproxy-small": {"server": "small", "device": "small"},
}
FIXED_CUTS = {f"fixed-cut-{cut}": cut for cut in range(1, 9)}
"""A site whose requests all name this partition point.

It refuses them if that breaks the privacy limit.
"""
HAPROXY = """global
  nbthread 1
  maxconn 200
  tune.bufsize 262144
listen infer
  mode http
  bind 127.0.0.1:{port}
  balance first
  http-reuse always
  option abortonclose
  option http-buffer-request
  option httpchk GET /ready
  option redispatch 1
  default-server pool-purge-delay 1h
  retries 1
  retry-on all-retryable-errors
  timeout client 30s
  timeout connect {server_ms}ms
  timeout server {server_ms}ms
  timeout queue {queue_ms}ms
"""
PRIORITIES = f"""  acl urgent req.hdr(urgent) -m found
  acl long req.body_size gt {LONG_BYTES}
  http-request set-priority-class int(-3) if urgent !long
  http-request set-priority-class int(-2) if urgent long
  http-request set-priority-class int(-1) if !urgent !long
  use-server first if urgent long"""
"""For mixed requests: urgent ones first, then short ones.

A device would be too slow for a long urgent one.
"""


def make_url(port: int, model: str, origin: str = "http://127.0.0.1") -> str:
    return f"{origin}:{port}/v2/models/{model}/infer"


def wait_for_response(machines: Machines, url: str, expected: bytes = b"") -> None:
    """Send a request until the response has this text."""
    file = max((machines.work / ("sequences" if "/encoder/" in url else "small")).iterdir())

    def is_answered() -> bool:
        try:
            with urllib.request.urlopen(
                f"{url}?deadline_s={DEADLINE_S * machines.stretch}", file.read_bytes(), timeout=10
            ) as reply:
                return expected in reply.read()
        except OSError:
            return False

    machines.wait_until(is_answered, url)


class System(Protocol):
    """What a situation is played on."""

    ports: dict[str, int]

    def deploy(self, situation: Situation) -> None: ...

    def start_server(self, name: str, situation: Situation) -> None: ...

    def name_model(self, situation: Situation) -> str: ...


class RivalSystem:
    """Plain servers, with HAProxy or the script of rival.py on each device."""

    def __init__(self, name: str, machines: Machines) -> None:
        self._name = name
        self._machines = machines
        self.ports = RIVAL_PORTS
        self._host = machines.network.place("edge")

    def deploy(self, situation: Situation) -> None:
        machines = self._machines
        machines.lift_quotas()
        for server in situation.servers:
            self.start_server(server, situation)

        for device in situation.devices:
            if self._name.startswith("haproxy"):
                self._start(device, situation, RIVAL_PORTS[device] + 2)
                wait_for_response(machines, make_url(RIVAL_PORTS[device] + 2, situation.model))
                machines.start(
                    device, "haproxy", "-db", "-f", self._configure_haproxy(device, situation)
                )
            else:
                options = [
                    (
                        f"--server={make_url(RIVAL_PORTS[name] + 1, situation.model, f'https://{self._host}')}"
                    )
                    for name in situation.servers
                ]
                self._start(
                    device,
                    situation,
                    RIVAL_PORTS[device],
                    *options,
                    *["--shrink"] * (self._name == "script-shrink"),
                )

        for server in situation.servers:
            wait_for_response(
                machines, make_url(RIVAL_PORTS[server], situation.model, f"http://{self._host}")
            )

        for device in situation.devices:
            wait_for_response(machines, make_url(RIVAL_PORTS[device], situation.model), b'"first"')
        machines.enforce_quotas(situation.speeds)

    def start_server(self, name: str, situation: Situation) -> None:
        self._start(name, situation, RIVAL_PORTS[name])

    def name_model(self, situation: Situation) -> str:
        return situation.model

    def _start(self, name: str, situation: Situation, port: int, *options: str) -> None:
        work = self._machines.work
        file = f"{situation.model}.onnx"
        # The requests that it finishes within the deadline.
        queue = int(0.9 * DEADLINE_S * situation.speeds[name] / SERVER_S)
        if self._name in CHEAP_FILES:
            variant = CHEAP_FILES[self._name]["server" if name in situation.servers else "device"]
            options += (f"--cheap={work / situation.model}-{variant}.onnx",)
            queue = (OVERFLOW.on_server + ON_OVERFLOW) * situation.num_devices

        script = Path(__file__).with_name("rival.py")
        self._machines.start(
            name, sys.executable, script, name, work / file, work / "tls.pem", port, queue, *options
        )

    def _configure_haproxy(self, device: str, situation: Situation) -> Path:
        """The device takes what the servers have no room for."""
        work = self._machines.work
        overflows = self._name in CHEAP_FILES
        tuning = OVERFLOW if overflows else SINGLE_TUNINGS.get(self._name, situation.tuning)

        def stretch(time_ms: int) -> int:
            return round(time_ms * self._machines.stretch)

        server_ms = stretch(550 if tuning.fails_over else 10_000)
        lines = [
            HAPROXY.format(
                port=RIVAL_PORTS[device], server_ms=server_ms, queue_ms=stretch(tuning.queue_ms)
            )
        ]
        if situation.patient_share:
            lines.append(PRIORITIES)

        def describe_server(name: str, limit: int, suffix: str = "") -> str:
            line = (
                f"  server {name}{suffix} {self._host}:{RIVAL_PORTS[name] + 1} ssl ca-file"
                f" {work}/tls.pem maxconn {limit}"
            )
            if tuning.fails_over:
                line += (
                    f" check port {RIVAL_PORTS[name]} inter {stretch(500)}ms fastinter"
                    f" {stretch(250)}ms fall 2 rise 1"
                )
            return line

        lines += [
            describe_server(name, max(1, round(tuning.on_server * SPEEDS[name])))
            for name in situation.servers
        ]
        lines.append(
            f"  server device{'-cheap' * overflows} 127.0.0.1:{RIVAL_PORTS[device] + 2} maxconn"
            f" {tuning.on_device}"
        )
        if overflows:
            lines += [
                describe_server("first", ON_OVERFLOW, "-cheap"),
                "  http-send-name-header Backend",
            ]
        path = work / f"{device}.cfg"
        path.write_text("\n".join(lines) + "\n")
        return path


class DrlctlSystem:
    """A site of `drlctl init` and `join`.

    Its only settings are the privacy limit, and `--degrade` for those in DEGRADING.
    """

    def __init__(self, name: str, machines: Machines) -> None:
        self._name = name
        self._machines = machines
        self.ports = PORTS
        self._folder = machines.work / "first" / ".local/share/drlctl/site"
        self._model = ""
        self._speeds = SPEEDS
        self._max_similarity = 1.0
        self._joined: list[str] = []

    def deploy(self, situation: Situation) -> None:
        """Machines join and leave as the situation needs.

        Another model or other hardware gets a new site.
        """
        machines = self._machines
        machines.enforce_quotas(situation.speeds)  # nodes measure their speed when they start
        if (self.name_model(situation), situation.speeds, situation.max_similarity) != (
            self._model,
            self._speeds,
            self._max_similarity,
        ):
            self._speeds = situation.speeds
            self._max_similarity = situation.max_similarity
            self._init(self.name_model(situation))

        wanted = [*situation.servers[1:], *situation.devices]
        for name in set(self._joined) - set(wanted):
            machines.stop(name)
            self.run("token", "revoke", "--member", name)

        for name in set(wanted) - set(self._joined):
            tier = "edge" if name in situation.servers else "device"
            token = self.run("token", "new", tier).split("drlctl join ")[1].split()[0]
            shutil.rmtree(machines.work / name / "node", ignore_errors=True)
            addresses = (
                "--listen",
                f"tcp://0.0.0.0:{PORTS[name] + 1}",
                "--http",
                f"127.0.0.1:{PORTS[name]}",
            )
            machines.start(
                name,
                sys.executable,
                "-m",
                "drlctl",
                "join",
                token,
                "--name",
                name,
                "--folder",
                "node",
                *addresses,
            )

        self._joined = wanted
        for name in situation.devices:
            should_offload = (
                machines.has_quotas
                and situation.speeds[name] < situation.speeds["first"]
                and self._max_similarity == 1
            )
            wait_for_response(
                machines, make_url(PORTS[name], self._model), b'"edge"' if should_offload else b""
            )

        for name in situation.servers[1:]:
            machines.wait_until(partial(self._is_serving, name), name)

    def name_model(self, situation: Situation) -> str:
        return f"{situation.model}-pair" if self._name == "drlctl-small" else situation.model

    def _is_serving(self, name: str) -> bool:
        ask = (
            "import urllib.request;"
            f" urllib.request.urlopen('http://127.0.0.1:{PORTS[name]}/readyz')"
        )
        return not self._machines.start("first", sys.executable, "-c", ask).wait()

    def _init(self, model: str) -> None:
        self._machines.stop(*SPEEDS)
        shutil.rmtree(self._folder, ignore_errors=True)
        options = ["--name", "first", "--address", self._machines.network.place("edge")]
        if self._name in DEGRADING:
            options.append("--degrade")
        if self._max_similarity < 1:
            options += ["--set", f"workload.max_similarity={self._max_similarity}"]

        process = self._machines.start(
            "first", sys.executable, "-m", "drlctl", "init", model, *options, is_read=True
        )
        if not any(b"drlctl status" in line for line in process.stdout or ()):
            sys.exit(f"error: the site did not start; see {self._machines.work}/first.log")

        self._model = model
        self._joined = []

    def start_server(self, name: str, situation: Situation) -> None:
        self._machines.start(name, sys.executable, "-m", "drlctl", "init")

    def run(self, *arguments: object, may_refuse: bool = False) -> str:
        """Run a command on the first server, and return what it prints.

        `may_refuse`: accept the exit code of a simulation that does not reproduce the recording.
        """
        process = self._machines.start(
            "first", sys.executable, "-m", "drlctl", *arguments, is_read=True
        )
        printed = process.communicate()[0].decode()
        if process.returncode and not (may_refuse and process.returncode == 1):
            sys.exit(
                f"error: drlctl {arguments[0]} has failed; see {self._machines.work}/first.log"
            )
        return printed

    def _collect_reports(self) -> int:
        """Send requests until the controller has recorded one of them, and so all earlier ones.

        Returns the number of records.
        """
        devices = [name for name in self._joined if name.startswith("camera")]
        self._machines.network.set_link(1000, 0.001)
        began_at_s = time.time()
        for name in devices:
            self._machines.wait_until(
                partial(self._has_reported, name, began_at_s), f"the reports of {name}"
            )
        return sum(map(len, read_by_device(get_measured_dir(self._folder), self._model, 10_000)))

    def _has_reported(self, device: str, since_s: float) -> bool:
        wait_for_response(self._machines, make_url(PORTS[device], self._model))
        return any(
            last.device == device and last.at_s > since_s
            for (last,) in read_by_device(get_measured_dir(self._folder), self._model, 1)
        )

    def forget_requests(self) -> None:
        self._collect_reports()
        shutil.rmtree(get_measured_dir(self._folder), ignore_errors=True)

    def predict(self) -> float | None:
        """The percent of the recorded requests that `drlctl evaluate --site` expects in time.

        The result is None if they are too few.
        """
        if self._collect_reports() < FEWEST_REQUESTS:
            return None
        summary = json.loads(
            self.run(
                "evaluate",
                "--site",
                "--simulated",
                "--policy",
                "learned",
                "--episodes",
                30,
                "--json",
                may_refuse=True,
            )
        )
        return 100 * (1 - float(summary["policies"]["learned"]["miss_fraction"]))

    def train(self) -> None:
        """Train for the requests so far, and release the policy if the command offers it."""
        printed = self.run("train", "--site", "--overwrite", may_refuse=True)
        print(printed, file=sys.stderr)
        if "next: drlctl release" in printed:
            self.run("release", "--bundle", "runs/train/bundle", "--no-canary")


RIVALS = (*SINGLE_TUNINGS, "haproxy-tuned", "script")
DEGRADING = {"drlctl-degrade": "haproxy-overflow", "drlctl-small": "haproxy-small"}
"""A site with graceful degradation -> its rival. The second pair also has a small model."""
GROUPS = (
    (*RIVALS, *FIXED_CUTS, "drlctl"),
    ("drlctl-trained",),
    ("script-shrink", "haproxy-overflow", "drlctl-degrade"),
    ("haproxy-small", "drlctl-small"),
)
"""The systems that take turns. The last of each group is its site."""
SYSTEMS = tuple(name for group in GROUPS for name in group)
