"""The manifests of examples/deploy/kubernetes on a real cluster, with a device outside of it.

`make cluster` starts the cluster (scripts/cluster.sh), and runs this test.
"""

from __future__ import annotations

import contextlib
import json
import os
import ssl
import subprocess
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import psutil
import pytest

from drlctl.operate.local_site import find_free_port
from drlctl.runtime.messages.route_map import IN_USE, RouteReport
from tests.support.live.processes import page, until
from tests.support.live.sites import running
from tests.support.models.onnx_files import COLOURS, paint, write

CLUSTER = os.environ.get("DRLCTL_TEST_CLUSTER", "")
MANIFESTS = Path(__file__).parents[1] / "examples" / "deploy" / "kubernetes"
LIMIT_S = 600.0
MEASURE_S = 40.0
EDGE_S = 0.25
DEVICE_S = 2.0
CLIENTS_PER_EDGE = 4
SLEEPING_RUNTIME = """
import time, onnxruntime
run = onnxruntime.InferenceSession.run
def sleep_and_run(*arguments, **options):
    time.sleep({})
    return run(*arguments, **options)
onnxruntime.InferenceSession.run = sleep_and_run
"""
"""A sitecustomize.py. With a model that sleeps, four edges do not compete for this host's CPU."""
ONE_AT_A_TIME = (
    "topology.edge.cores=1",
    "topology.device.cores=1",
    "topology.edge.batching.max_batch=1",
)


def kubectl(*arguments: str, stdin: str = "") -> str:
    command = ["kubectl", *arguments]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def drlctl(*arguments: str) -> str:
    """Run a command in the controller's pod."""
    return kubectl("exec", "drlctl-controller-0", "--", "drlctl", *arguments)


def roll_out(workload: str) -> None:
    kubectl("rollout", "status", workload, f"--timeout={LIMIT_S}s")


def list_pods() -> set[str]:
    """The names of the edges' pods, including those that are terminating."""
    names = kubectl("get", "pods", "--selector=app=drlctl-edge", "--output=name")
    return {name.removeprefix("pod/") for name in names.split()}


def list_members() -> set[str]:
    """The names of the site's edges, from the controller's volume."""
    members = json.loads(Path(CLUSTER, "volume/.local/share/drlctl/site/members.json").read_text())
    return {machine["name"] for machine in members["machines"] if machine["tier"] == "edge"}


def read_controller_page(path: str) -> str:
    """A page of the controller, through `kubectl port-forward`."""
    keys = Path(CLUSTER, "volume/.local/share/drlctl/site/keys")
    port = find_free_port()
    command = ["kubectl", "port-forward", "drlctl-controller-0", f"{port}:7103"]
    token = keys / ("metrics.token" if path == "/metrics" else "http.token")
    headers = {"Authorization": f"Bearer {token.read_text()}"}
    request = urllib.request.Request(f"https://localhost:{port}{path}", headers=headers)
    context = ssl.create_default_context(cafile=keys / "http.crt")

    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as forwarding:
        try:
            forwarding.stdout.readline()
            with urllib.request.urlopen(request, timeout=LIMIT_S, context=context) as response:
                return response.read().decode()
        finally:
            forwarding.kill()


def read_busy_edges() -> float:
    lines = read_controller_page("/metrics").splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith("drlctl_busy_edges "))


class Device:
    """The HTTP API of a device, and where its requests have been computed."""

    def __init__(self, address: str, image: bytes) -> None:
        self._url = f"http://{address}"
        self._image = image
        self.results: list[str] = []
        """The tier of each correct response, and the description of any other."""

    def list_edges(self) -> set[str]:
        status = json.loads(page(f"{self._url}/status")[1])
        routes = msgspec.convert(status["routes"], list[RouteReport])
        return {route.edge for route in routes if route.state == IN_USE}

    @contextlib.contextmanager
    def load(self, num_clients: int) -> Iterator[None]:
        """During the block, each client sends one request after another."""
        ended = threading.Event()

        def send_requests() -> None:
            while not ended.is_set():
                self.results.append(self._infer())

        with ThreadPoolExecutor(num_clients) as pool:
            clients = [pool.submit(send_requests) for _ in range(num_clients)]
            try:
                yield
            finally:
                ended.set()
        for client in clients:
            client.result()

    def _infer(self) -> str:
        url = f"{self._url}/v2/models/classifier/infer"
        try:
            status, text = page(urllib.request.Request(url, self._image))
        except OSError as exc:
            return repr(exc)
        if status != 200:
            return f"{status}: {text}"

        response = json.loads(text)
        is_blue = response["prediction"] == "2"
        return response["parameters"]["computed_on"] if is_blue else f"wrong: {text}"


def scale(device: Device, num_edges: int) -> None:
    kubectl("scale", "deployment/drlctl-edge", f"--replicas={num_edges}")
    roll_out("deployment/drlctl-edge")
    until(lambda: len(list_pods()) == num_edges, LIMIT_S)

    pods = list_pods()
    assert list_members() == pods, "a pod leaves the site before it ends"
    until(lambda: device.list_edges() == pods, LIMIT_S)


def measure_throughput(device: Device, num_edges: int) -> float:
    """The requests per second that saturated edges serve."""
    with device.load(CLIENTS_PER_EDGE * num_edges):
        num_warm = len(device.results) + 40 * num_edges
        until(lambda: len(device.results) > num_warm, LIMIT_S)

        first = len(device.results)
        time.sleep(MEASURE_S)
        per_s = device.results[first:].count("edge") / MEASURE_S
        busy_edges = read_busy_edges()

    print(f"{num_edges} edges: {per_s:.2f} requests/s, drlctl_busy_edges {busy_edges:.2f}")
    assert 0.7 * num_edges < busy_edges <= num_edges
    return per_s


def kill_pod(name: str) -> None:
    """Delete a pod that cannot drain or leave, like one on a node that fails."""
    for process in psutil.process_iter(["environ"]):
        if (process.info["environ"] or {}).get("HOSTNAME") == name:
            process.suspend()
    kubectl("delete", "pod", name, "--grace-period=1")


@pytest.fixture
def device(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Device]:
    """Install the site as docs/deploy/containers.md says, and join a device."""
    monkeypatch.setattr("tests.support.live.waiting.POLL_S", 0.5)  # some conditions run kubectl
    models = Path(CLUSTER, "models")
    network = write(models, f"(float[1,3,16,16] x) => (float[1,3] rgb) {{ {COLOURS} }}")
    network.rename(models / "classifier.onnx")

    kubectl("apply", "--kustomize", str(MANIFESTS))
    roll_out("statefulset/drlctl-controller")
    drlctl("release", "--slo=5s", *(f"--set={setting}" for setting in ONE_AT_A_TIME))

    (models / "sitecustomize.py").write_text(SLEEPING_RUNTIME.format(EDGE_S))
    token = drlctl("token", "new", "edge", "--ephemeral")
    secret = ("secret", "generic", "drlctl-edge", "--from-file=token=/dev/stdin")
    kubectl("create", *secret, stdin=token)

    (tmp_path / "sitecustomize.py").write_text(SLEEPING_RUNTIME.format(DEVICE_S))
    address = f"127.0.0.1:{find_free_port()}"
    joining = (*drlctl("token", "new").split()[1:], "--name=camera", f"--http={address}")
    image = Path(paint(tmp_path, blue="blue"), "blue", "0.png").read_bytes()
    with running(tmp_path, *joining, PYTHONPATH=f"{tmp_path}:{MANIFESTS.parents[2]}") as process:
        assert "ready" in process.stdout.readline()
        yield Device(address, image)
        print(kubectl("get", "pods", "--output=wide"))


@pytest.mark.timeout(3600)
@pytest.mark.skipif(not CLUSTER, reason="`make cluster` starts a cluster, and runs this test")
def test_edges_scale_and_are_replaced_without_a_failed_request(device: Device) -> None:
    scale(device, 1)
    of_one = measure_throughput(device, 1)
    with device.load(2):
        scale(device, 4)
    of_four = measure_throughput(device, 4)

    with device.load(2):
        first = len(device.results)
        seen = list_pods()
        for _ in range(10):
            kubectl("rollout", "restart", "deployment/drlctl-edge")
            scale(device, 4)
            seen |= list_pods()
        print(f"{len(seen) - 4} pod replacements: {Counter(device.results[first:])}")

        kubectl("delete", "pod", "drlctl-controller-0")
        roll_out("statefulset/drlctl-controller")

        killed = min(list_pods())
        kill_pod(killed)
        assert killed in list_members()
        until(lambda: killed not in list_members(), LIMIT_S)

        scale(device, 1)

    results = Counter(device.results)
    print(f"all requests: {results}; four edges serve {of_four / of_one:.2f} times the load of one")
    assert len(seen) - 4 == 40
    assert results.keys() <= {"edge", "device"}
    assert results["edge"] > 0.9 * results.total()
    assert of_four >= 3.5 * of_one

    until(lambda: read_busy_edges() < 0.1, LIMIT_S)
    print(drlctl("status"))  # it exits with 1 if there is a problem
