"""Upgrades of sites that earlier releases from the Git history have made.

A busy site of the previous release is upgraded one machine at a time, and an older one all at once.

The tests use only commands and HTTP, so that they can guard a change of any name or format.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import threading
import tomllib
import urllib.request
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from drlctl.operate.local_site import find_free_port
from drlctl.runtime.storage.files import read_file_state
from tests.support.live.processes import ENVIRONMENT, page, until
from tests.support.models.onnx_files import write
from tests.support.site.history import OLDEST, PREVIOUS, check_out

pytestmark = [pytest.mark.long, pytest.mark.live]

ROOT = Path(__file__).parents[3]
LIMIT_S = 120.0
GAINS = {"trained": 2.0, "plain": 3.0}
"""Each model multiplies the positive values of its input by its gain."""
TENANTS = '[{name="open"}, {name="secret", max_similarity=0}]'
SETTINGS = (
    *("--slo", "20s", "--on-time", "90%", "--traffic", "2GB", "--energy", "500Wh"),
    *("--set", f"topology.device.tenancy.tenants={TENANTS}"),
    *("--degrade", "--set", "topology.peer_timeout_s=5", "--set", "site.max_drift=1e9"),
)
LOSSY_SETTINGS = {
    OLDEST: ("--set", "goals.max_degraded=0.25", "--set", 'workload.allow_lossy=["int8"]'),
    PREVIOUS: ("--set", "lossy.max_share=0.25", "--set", 'lossy.always=["int8"]'),
}
NAMES = ("first", "sky", "door", "till")
OFFLOADED = {"edge": "decision=fp32+x0+d0-e1", "cloud": "decision=fp32+x0+d0-e0"}
MARK_AS_TRAINED = """
import sys
from pathlib import Path
from msgspec.structs import replace
from drlctl.agents.learned.bundle import save_bundle
from drlctl.site.releases import ReleaseFolder

releases = ReleaseFolder(Path(sys.argv[1]))
bundle = releases.policy(releases.read(1).release, "trained").bundle
provenance = replace(bundle.manifest.provenance, timesteps=1000)
manifest = replace(bundle.manifest, provenance=provenance)
save_bundle(replace(bundle, manifest=manifest), Path("bundle"))
"""
"""A script for the old version. A real training would take minutes."""


class Machine:
    """A home folder, the version that is installed there, and its long-running command."""

    def __init__(self, home: Path, installed: Path) -> None:
        home.mkdir()
        self.home = home
        self.installed = installed
        self.http = f"127.0.0.1:{find_free_port()}"
        self.arguments: tuple[str, ...] = ()
        self._process: subprocess.Popen[bytes] | None = None

    def _describe(self) -> dict[str, Any]:
        folders = {
            f"DRLCTL_{name.upper()}": str(self.home / name)
            for name in ("site", "machine", "models")
        }
        return {
            "cwd": self.home,
            "env": ENVIRONMENT | folders | {"PYTHONPATH": str(self.installed)},
        }

    def run_python(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-P", *arguments]
        return subprocess.run(
            command,
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
            check=False,
            **self._describe(),
        )

    def run(self, *arguments: str) -> str:
        done = self.run_python("-m", "drlctl", *arguments)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def start(self) -> None:
        """Run its command, which stays the same across upgrades, as that of a service does."""
        command = [sys.executable, "-P", "-m", "drlctl", *self.arguments]
        with (self.home / "log").open("a") as log:
            self._process = subprocess.Popen(
                command, stdout=log, stderr=log, start_new_session=True, **self._describe()
            )

    def wait_until_ready(self) -> None:
        def is_ready() -> bool:
            assert self._process is not None
            assert self._process.poll() is None, (self.home / "log").read_text()
            with contextlib.suppress(OSError):
                return page(f"http://{self.http}/readyz")[0] == 200
            return False

        until(is_ready, LIMIT_S)

    def stop(self) -> None:
        assert self._process is not None
        self._process.terminate()
        self._process.wait(LIMIT_S)

    def kill(self) -> None:
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    def upgrade(self) -> None:
        self.stop()
        self.start_upgraded()

    def start_upgraded(self) -> None:
        """Install this checkout on a stopped machine, and start it.

        Its first start is killed as soon as it changes a file or logs a line.
        """
        self.installed = ROOT
        before = self._list_changes()
        self.start()
        until(lambda: self._list_changes() != before, LIMIT_S)
        self.kill()

        self.start()
        self.wait_until_ready()

    def _list_changes(self) -> dict[Path, object]:
        """drlctl replaces files by renaming, which changes the time of their folder."""
        folders = [
            Path(folder) for top in ("site", "machine") for folder, _, _ in os.walk(self.home / top)
        ]
        return {path: read_file_state(path) for path in (*folders, self.home / "log")}

    def read_status(self) -> Any:
        return json.loads(page(f"http://{self.http}/status")[1])

    def infer(self, model: str, values: np.ndarray, query: str = "") -> tuple[int, Any]:
        body = json.dumps(
            {
                "inputs": [
                    {"name": "x", "datatype": "FP32", "shape": [1, 3], "data": values.tolist()}
                ]
            }
        )
        status, text = page(
            urllib.request.Request(
                f"http://{self.http}/v2/models/{model}/infer?{query}", body.encode()
            )
        )
        return status, json.loads(text)


class Traffic:
    """Requests for both models on one device. Each must get the right response."""

    def __init__(self, device: Machine, pool: ThreadPoolExecutor) -> None:
        self._device = device
        self._stopping = threading.Event()
        self._sending: Future[None] = pool.submit(self._send)

    def _send(self) -> None:
        rng = np.random.default_rng(0)
        while True:
            for model, gain in GAINS.items():
                values = rng.normal(size=3).astype(np.float32)
                status, response = self._device.infer(model, values)
                assert status == 200, response
                np.testing.assert_allclose(
                    response["outputs"][0]["data"], gain * np.maximum(values, 0), rtol=1e-6
                )
            if self._stopping.wait(0.1):
                return

    def cancel(self) -> None:
        self._stopping.set()

    def finish(self) -> None:
        self.cancel()
        self._sending.result()


@pytest.fixture
def machines(version: str, tmp_path: Path) -> Iterator[list[Machine]]:
    """A running site of the version.

    Its first machine has the controller and an edge. A cloud and two devices follow.
    """
    installed = check_out(version, tmp_path)
    machines = [Machine(tmp_path / name, installed) for name in NAMES]
    first, cloud, *devices = machines
    for model, gain in GAINS.items():
        graph = "(float[1,3] x) => (float[1,3] y) { active = Relu(x)  y = MatMul(active, gain) }"
        file = write(first.home, graph, gain=gain * np.eye(3, dtype=np.float32))
        first.run("models", "add", str(file), "--name", model)

    with contextlib.ExitStack() as stack:
        for machine in machines:
            stack.callback(machine.kill)
        places = (
            "--listen",
            _find_address(),
            "--node-listen",
            _find_address(),
            "--node-http",
            first.http,
        )
        first.arguments = (
            "init",
            *GAINS,
            "--name",
            "first",
            "--address",
            "127.0.0.1",
            "--http",
            "127.0.0.1:0",
            *places,
        )
        first.start()
        first.wait_until_ready()

        first.run_python("-c", MARK_AS_TRAINED, str(first.home / "site")).check_returncode()
        settings = (*SETTINGS, *LOSSY_SETTINGS[version])
        first.run("release", "--bundle", "bundle", "--no-canary", *settings)
        _join(first, cloud, "cloud")
        for device in devices:
            _join(first, device, "device")
        for machine in (cloud, *devices):
            machine.wait_until_ready()
        yield machines


def _join(first: Machine, machine: Machine, tier: str) -> None:
    token = json.loads(first.run("token", "new", tier, "--json"))["token"]
    places = ("--listen", _find_address(), "--http", machine.http)
    address = ("--address", "127.0.0.1") if tier == "cloud" else ()
    machine.arguments = ("join", token, "--name", machine.home.name, *places, *address)
    machine.start()


def _find_address() -> str:
    return f"tcp://127.0.0.1:{find_free_port()}"


def assert_offloads_within_its_privacy_limit(device: Machine) -> None:
    values = np.float32([1, -2, 3])

    def offloads(tier: str) -> bool:
        status, response = device.infer("trained", values, OFFLOADED[tier])
        return (
            status == 200
            and response["parameters"]["computed_on"] == tier
            and response["outputs"][0]["data"] == [2, 0, 6]
        )

    until(lambda: all(map(offloads, OFFLOADED)), LIMIT_S)
    status, response = device.infer("trained", values, f"{OFFLOADED['edge']}&tenant=secret")
    assert status == 400, response
    assert "allows at most 0.00" in response["error"]


def read_spent_budgets(device: Machine) -> dict[str, float]:
    goals = device.read_status()["goals"]
    return {
        name: value for name, _, _, value, *_ in goals if name in ("traffic_bytes", "energy_joules")
    }


def rename_keys(tables: dict[str, Any]) -> dict[str, Any]:
    """The configuration of 0.3.0 with the present names."""
    assert tables["goals"].pop("degrade")
    lossy = {
        "always": tables["workload"].pop("allow_lossy"),
        "under_pressure": ["all"],
        "max_share": tables["goals"].pop("max_degraded"),
    }
    return tables | {"lossy": lossy}


def list_problems(first: Machine) -> list[str]:
    """Without violated SLOs, because the test sends requests to servers that are restarting."""
    status = json.loads(first.run_python("-m", "drlctl", "status", "--json").stdout)
    return [each for each in status["problems"] if not each.startswith("SLO violated")]


def read_releases(first: Machine) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in (first.home / "site/releases").glob("[0-9]*")}


def assert_keeps_its_accounts(device: Machine, spent: dict[str, float]) -> None:
    assert len(spent) == 2
    assert all(read_spent_budgets(device)[name] >= value > 0 for name, value in spent.items())


def assert_follows_new_orders(machines: list[Machine]) -> None:
    """The upgraded site is healthy with its trained policy, and takes a release and a rollback."""
    first, _cloud, *devices = machines
    until(lambda: not list_problems(first), LIMIT_S)
    for device in devices:
        metrics = page(f"http://{device.http}/metrics")[1]
        assert re.search(r'policy_info{digest="[0-9a-f]+",model="trained"}', metrics)

    assert json.loads(first.run("release", "--slo", "25s", "--json"))["result"] == "everywhere"
    rollout = json.loads(first.run("rollback", "--json"))["rollout"]
    assert {node["name"] for node in rollout["nodes"]} == set(NAMES)


def assert_its_policy_decides(device: Machine) -> None:
    assert device.infer("trained", np.zeros(3))[1]["parameters"]["decided_by"] == "policy"


@pytest.mark.parametrize("version", [PREVIOUS])
@pytest.mark.parametrize(
    "is_controller_first", [True, False], ids=["controller first", "devices first"]
)
def test_an_upgrade_keeps_the_site(machines: list[Machine], *, is_controller_first: bool) -> None:
    first, _cloud, *devices = machines
    configuration = first.run("release", "--describe")
    releases = read_releases(first)

    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        traffic = {device: Traffic(device, pool) for device in devices}
        stack.callback(lambda: [each.cancel() for each in traffic.values()])
        for device in devices:
            assert_offloads_within_its_privacy_limit(device)

        for machine in machines if is_controller_first else reversed(machines):
            if machine in devices:
                traffic[machine].finish()
                spent = read_spent_budgets(machine)
                machine.upgrade()
                assert_keeps_its_accounts(machine, spent)
                traffic[machine] = Traffic(machine, pool)
            else:
                machine.upgrade()
            for device in devices:
                assert_offloads_within_its_privacy_limit(device)

        assert tomllib.loads(first.run("release", "--describe")) == tomllib.loads(configuration)
        assert read_releases(first) == releases
        assert_follows_new_orders(machines)
        for device in devices:
            traffic[device].finish()
            assert_its_policy_decides(device)


@pytest.mark.parametrize("version", [OLDEST])
def test_an_older_site_is_kept_if_all_its_machines_stop_first(machines: list[Machine]) -> None:
    first, _cloud, *devices = machines
    configuration = first.run("release", "--describe")
    releases = read_releases(first)
    for device in devices:
        assert_offloads_within_its_privacy_limit(device)
    spent = {device: read_spent_budgets(device) for device in devices}

    for machine in reversed(machines):
        machine.stop()
    for machine in machines:
        machine.start_upgraded()

    with ThreadPoolExecutor() as pool:
        for device in devices:
            assert_keeps_its_accounts(device, spent[device])
            assert_offloads_within_its_privacy_limit(device)
            Traffic(device, pool).finish()
    assert tomllib.loads(first.run("release", "--describe")) == rename_keys(
        tomllib.loads(configuration)
    )
    assert read_releases(first) == releases
    assert_follows_new_orders(machines)
    for device in devices:
        assert_its_policy_decides(device)
