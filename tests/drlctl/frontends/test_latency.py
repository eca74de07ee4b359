"""Tests that a live device counts the time for which its clients wait, on each interface."""

from __future__ import annotations

import contextlib
import http.client
import json
import queue
import socket
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import onnx
import pytest

from drlctl.client.client import Client
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.host.progress import ignore_progress
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.node.process import NodeLoop
from drlctl.workflows.modelling.building import add_model
from tests.support.live.http_device import (
    NET_INPUT,
    NUMBERS_PATH,
    VALID_BODY,
    call_api,
    device_config,
    serving_http,
)
from tests.support.live.processes import until
from tests.support.models.tomato_images import LIMIT_S

pytestmark = pytest.mark.timed

SLO_S = 0.3
PAUSE_S = 1.5 * SLO_S
ROW = np.float32([[1, 2, 3]])
WIDE = """<ir_version: 8, opset_import: ["": 17]>
wide (float[1,3] x) => (float[1,1,2000000] y) <int64[3] shape = {1, 1, 2000000}>
{ largest = ReduceMax(x)  y = Expand(largest, shape) }"""


@pytest.fixture(scope="module")
def running(
    models: dict[str, Path], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[str, NodeLoop]]:
    folder = tmp_path_factory.mktemp("wide")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DRLCTL_MODELS", str(folder / "models"))
        onnx.save(onnx.parser.parse_model(WIDE), folder / "wide.onnx")
        wide = add_model(str(folder / "wide.onnx"), ModelOptions(), ignore_progress).directory
    with serving_http(device_config(models | {"wide": Path(wide)})) as (place, node):
        yield place, node


@pytest.fixture
def place(running: tuple[str, NodeLoop]) -> str:
    return running[0]


@pytest.fixture
def node(running: tuple[str, NodeLoop]) -> NodeLoop:
    running[1].machine.node.limits = RequestLimits(deadline_s=SLO_S, timeout_s=LIMIT_S)
    return running[1]


@contextlib.contextmanager
def expect_counts(node: NodeLoop, *, on_time: int = 0, missed: int = 0) -> Iterator[None]:
    def read() -> np.ndarray:
        return np.array([node.machine.node.counters[key] for key in ("slo_on_time", "slo_missed")])

    before = read()
    yield
    until(lambda: sum(read() - before) == on_time + missed)
    assert list(read() - before) == [on_time, missed]


@contextlib.contextmanager
def starve(node: NodeLoop) -> Iterator[None]:
    """The device's event loop stands still during the block."""
    stopped, released = threading.Event(), threading.Event()
    node._loop.call_soon_threadsafe(lambda: (stopped.set(), released.wait()))
    try:
        assert stopped.wait(LIMIT_S)
        yield
    finally:
        released.set()


@pytest.mark.parametrize("is_remote", [False, True])
def test_the_wait_of_a_python_client_in_the_socket_counts(
    node: NodeLoop, monkeypatch: pytest.MonkeyPatch, *, is_remote: bool
) -> None:
    if is_remote:
        monkeypatch.setattr("drlctl.runtime.transport.multiplexer.identify_clock", lambda: 1)
    with Client(node.address) as client, ThreadPoolExecutor() as pool:
        client.describe("net")
        until(lambda: client._submitter.is_connected)
        with expect_counts(node, missed=1), starve(node):
            asking = pool.submit(client.infer, ROW, model="net")
            until(lambda: client._submitter._connection._sent)
            time.sleep(PAUSE_S)
        outcome = asking.result().outcome

    assert outcome.status == "late"
    assert outcome.latency_s > PAUSE_S
    assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s)
    assert outcome.awaits_confirmation == (is_remote or sys.platform != "linux")


def test_a_slow_upload_is_late_but_does_not_time_out(
    place: str, node: NodeLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first part seems to have come before the timeout's whole length."""
    ages_s = queue.SimpleQueue()
    ages_s.put(2 * LIMIT_S)
    monkeypatch.setattr(
        "drlctl.http_server.connection.measure_unread_s",
        lambda _: 0.0 if ages_s.empty() else ages_s.get(),
    )
    body = json.dumps(VALID_BODY).encode()
    with (
        expect_counts(node, missed=1),
        contextlib.closing(http.client.HTTPConnection(place, timeout=LIMIT_S)) as connection,
    ):
        headers = {"Content-Length": str(len(body)), "Expect": "100-continue"}
        connection.request("POST", NUMBERS_PATH, None, headers)
        assert connection.sock.recv(100).startswith(b"HTTP/1.1 100")
        connection.send(body)
        parameters = json.load(connection.getresponse())["parameters"]
    assert parameters["status"] == "late"
    assert parameters["latency_s"] > 2 * LIMIT_S


@pytest.mark.parametrize(
    ("body", "status", "on_time"),
    [(b"never parsed", 504, 0), (VALID_BODY | {"parameters": {"deadline_s": LIMIT_S}}, 200, 1)],
    ids=["expired", "with a later deadline in its body"],
)
def test_an_expired_request_is_shed_unread(
    place: str, node: NodeLoop, body: bytes | dict[str, object], status: int, on_time: int
) -> None:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    with (
        expect_counts(node, on_time=on_time, missed=1 - on_time),
        contextlib.closing(http.client.HTTPConnection(place, timeout=LIMIT_S)) as connection,
    ):
        connection.request("POST", f"{NUMBERS_PATH}?deadline_s=0.000001", data)
        assert connection.getresponse().status == status


def test_a_client_that_hangs_up_during_its_upload_is_a_miss(place: str, node: NodeLoop) -> None:
    with (
        expect_counts(node, missed=1),
        contextlib.closing(http.client.HTTPConnection(place)) as connection,
    ):
        connection.request("POST", NUMBERS_PATH, b"{", {"Content-Length": "9"})
        time.sleep(PAUSE_S)


@pytest.mark.parametrize("is_slow", [False, True])
def test_a_large_response_counts_when_it_has_been_received(
    place: str, node: NodeLoop, *, is_slow: bool
) -> None:
    deadline_s = 2.0 if is_slow else LIMIT_S
    body = {"inputs": [NET_INPUT | {"data": [1, 2, 3]}], "parameters": {"binary_data_output": True}}
    with (
        expect_counts(node, on_time=int(not is_slow), missed=int(is_slow)),
        contextlib.closing(http.client.HTTPConnection(place, timeout=LIMIT_S)) as connection,
    ):
        connection.connect()
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 17)
        connection.request(
            "POST", f"/v2/models/wide/infer?deadline_s={deadline_s}", json.dumps(body)
        )
        response = connection.getresponse()
        time.sleep(deadline_s if is_slow else 0)
        response.read()


def test_a_small_response_is_written_before_other_tasks_run(
    place: str, node: NodeLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The loop stops right after the outcome, as if newer requests kept it busy."""
    released = threading.Event()
    monkeypatch.setattr(node, "_on_outcome", lambda _: released.wait())
    try:
        assert call_api(place, NUMBERS_PATH, VALID_BODY)[0] == 200
    finally:
        released.set()
