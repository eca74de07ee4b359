"""The SLO attainment that a saturated device reports, beside its clients' own count.

    python -m benchmarks.serving.attainment [--seconds 20]

The device and its clients share one core, and the model computes almost nothing. Each caller is a
thread that sends its next request when it has a response. Their number rises from one to many, so
that only a part of the requests is on time. A caller's clock runs from its call until it has the
whole response. The device's count is that of /metrics. It needs Linux.
"""

from __future__ import annotations

import argparse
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
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import onnx

import drlctl
from benchmarks.tables import Recorder
from drlctl.operate.local_site import find_free_port

SLO_S = 0.05
START_S = 180.0
"""The longest wait for a site."""
SETTLE_S = 3.0
"""The wait for the device's count after the last response."""

Call = Callable[[], bool]
"""Sends a request, and returns whether it has got a response."""


class Traffic(NamedTuple):
    """The requests of a row."""

    name: str
    num_inputs: int
    num_outputs: int
    max_callers: int


class Device(NamedTuple):
    """The addresses of a running device."""

    address: str
    http: str


TRAFFIC = (
    Traffic("small", 16, 4, 160),
    Traffic("request of 4 MB", 1_000_000, 4, 40),
    Traffic("response of 4 MB", 16, 1_000_000, 40),
)


def write_model(path: Path, traffic: Traffic) -> None:
    """A model that repeats its largest input."""
    text = (
        '<ir_version: 8, opset_import: ["": 17]>'
        f"net (float[1,{traffic.num_inputs}] x) => (float[1,1,{traffic.num_outputs}] y)"
        f"<int64[3] shape = {{1, 1, {traffic.num_outputs}}}>"
        "{ largest = ReduceMax(x)  y = Expand(largest, shape) }"
    )
    onnx.save(onnx.parser.parse_model(text), path)


def find_free_place() -> str:
    return f"127.0.0.1:{find_free_port()}"


@contextmanager
def run_device(traffic: Traffic) -> Iterator[Device]:
    """A new site of one device, whose folders are temporary."""
    device = Device(f"tcp://{find_free_place()}", find_free_place())
    command = [
        *(sys.executable, "-m", "drlctl", "init", "net.onnx", "--tier=device", f"--slo={SLO_S}s"),
        *(f"--listen=tcp://{find_free_place()}", f"--http={find_free_place()}"),
        *(f"--node-listen={device.address}", f"--node-http={device.http}", "--address=127.0.0.1"),
    ]
    with tempfile.TemporaryDirectory() as home, Path(home, "log").open("w") as log:
        write_model(Path(home, "net.onnx"), traffic)
        kept = {key: os.environ[key] for key in os.environ if not re.match("XDG_|DRLCTL_", key)}
        environment = kept | {"HOME": home}
        with subprocess.Popen(
            command, cwd=home, env=environment, stdout=log, stderr=log, process_group=0
        ) as site:
            try:
                wait_until_ready(device, site, Path(log.name))
                yield device
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(site.pid, signal.SIGTERM)


def wait_until_ready(device: Device, site: subprocess.Popen[bytes], log: Path) -> None:
    until_s = time.monotonic() + START_S
    while site.poll() is None and time.monotonic() < until_s:
        with suppress(OSError), urllib.request.urlopen(f"http://{device.http}/v2/models/net/ready"):
            return
        time.sleep(0.3)
    sys.exit(f"the site has not started: {log.read_text(encoding='utf-8')[-2000:]}")


def count_reported(device: Device) -> np.ndarray:
    """The requests that the device has counted as on time, and as missed."""
    with urllib.request.urlopen(f"http://{device.http}/metrics") as page:
        text = page.read().decode()
    found = dict(
        re.findall(r'drlctl_device_slo_requests_total\{.*"(on_time|missed)".*\} (.+)', text)
    )
    return np.array([float(found["on_time"]), float(found["missed"])])


@contextmanager
def connect_http(device: Device, tensor: np.ndarray) -> Iterator[Call]:
    """A caller of the Open Inference Protocol, with binary tensors."""
    described = {
        "name": "x",
        "shape": tensor.shape,
        "datatype": "FP32",
        "parameters": {"binary_data_size": tensor.nbytes},
    }
    text = json.dumps({"inputs": [described], "parameters": {"binary_data_output": True}}).encode()
    body = text + tensor.tobytes()
    headers = {"Inference-Header-Content-Length": str(len(text))}

    def call() -> bool:
        connection.request("POST", "/v2/models/net/infer", body, headers)
        response = connection.getresponse()
        response.read()
        return response.status == 200

    with closing(http.client.HTTPConnection(device.http)) as connection:
        connection.connect()
        yield call


@contextmanager
def share_client(client: drlctl.Client, tensor: np.ndarray) -> Iterator[Call]:
    """A caller that shares a client with the others."""

    def call() -> bool:
        with suppress(drlctl.RequestFailed):
            client.infer(tensor, fresh=True)
            return True
        return False

    yield call


def run_caller(
    connect: Callable[[], AbstractContextManager[Call]], end_at_s: float, begin_at_s: float
) -> list[bool]:
    """Whether each request of one caller was on time."""
    on_time = []
    with connect() as call:
        time.sleep(max(0.0, begin_at_s - time.perf_counter()))
        while (called_at_s := time.perf_counter()) < end_at_s:
            is_answered = call()
            on_time.append(is_answered and time.perf_counter() - called_at_s <= SLO_S)
    return on_time


def measure(
    device: Device,
    connect: Callable[[], AbstractContextManager[Call]],
    max_callers: int,
    duration_s: float,
) -> tuple[int, float, int, float]:
    """The requests and the percentage on time, as the callers and as the device count them."""
    before = count_reported(device)
    now_s = time.perf_counter()
    begins_at_s = np.linspace(now_s, now_s + duration_s, max_callers, endpoint=False)
    with ThreadPoolExecutor(max_callers) as pool:
        callers = pool.map(partial(run_caller, connect, now_s + duration_s), begins_at_s)
        on_time = [each for caller in callers for each in caller]

    time.sleep(SETTLE_S)
    num_on_time, num_missed = count_reported(device) - before
    num_reported = num_on_time + num_missed
    return len(on_time), 100 * np.mean(on_time), int(num_reported), 100 * num_on_time / num_reported


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=20.0, help="for each row")
    duration_s = parser.parse_args().seconds

    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    columns = {"interface": "", "traffic": "", "sent": "", "on time": ".1f"}
    table = Recorder().start_table(
        "attainment",
        f"Requests on time in percent, live, with an SLO of {1000 * SLO_S:.0f} ms on one core",
        columns | {"counted by the device": "", "reported on time": ".1f"},
    )
    for traffic in TRAFFIC:
        tensor = np.ones((1, traffic.num_inputs), np.float32)
        with run_device(traffic) as device, drlctl.Client(device.address) as client:
            client.describe()
            interfaces = {
                "HTTP": partial(connect_http, device, tensor),
                "`Client`": partial(share_client, client, tensor),
            }
            for name, connect in interfaces.items():
                counts = measure(device, connect, traffic.max_callers, duration_s)
                table.add(name, traffic.name, *counts)


if __name__ == "__main__":
    main()
