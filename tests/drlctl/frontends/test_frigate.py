"""Tests of the detector for Frigate, with the requests of its plugin."""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
import zmq
from msgspec.structs import replace

from drlctl.client.client import Client
from drlctl.frontends.frigate.detector import Detector, FrigateConfig
from drlctl.frontends.frigate.protocol import to_image
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import Ack, FrigateReport
from drlctl.runtime.node.launch import launch_node
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from tests.support.live.cli import invoke_cli
from tests.support.live.frigate import FLOATS, READY, detector, plugin_for
from tests.support.live.http_device import device_config
from tests.support.live.node_thread import serving
from tests.support.live.own_models import node_config
from tests.support.live.processes import ENVIRONMENT, until
from tests.support.live.sites import environment, free_address, running
from tests.support.models.tomato_images import LIMIT_S, tomato

pytestmark = pytest.mark.timed

FOUND = [1, 1, 8 / 64, 16 / 64, 40 / 64, 32 / 64]
"""Class, score, y1, x1, y2, x2."""


def count_frames(device: str) -> tuple[int, int]:
    """The frames that a device knows as lost, and as computed in its place."""
    with Context() as context, Session(context, device) as session:
        counters = session.status(LIMIT_S).counters
    return counters.get("frigate_lost", 0), counters.get("frigate_local", 0)


def test_every_form_of_a_frame_gives_the_same_row(device: str) -> None:
    """The last frame is larger than a part of drlctl's own messages, and than the model's input."""
    large = FLOATS.repeat(10, 2).repeat(10, 3)
    with detector(device) as plugin:
        assert plugin.handshake() == READY
        for tensor in (
            FLOATS,
            255 * FLOATS,
            tomato()[None],
            tomato()[:, :, None],
            tomato()[..., None],
            large,
        ):
            assert plugin.detect(tensor) == [pytest.approx(FOUND)]
        assert plugin.detect(0 * FLOATS) == []


@pytest.mark.parametrize("exact", [False, True])
def test_only_a_response_that_is_not_exact_has_a_header(
    device: str, monkeypatch: pytest.MonkeyPatch, *, exact: bool
) -> None:
    infer = Client.infer

    def degrade(client: Client, data: Any, **options: Any) -> Any:
        response = infer(client, data, **options)
        return (
            response
            if options["exact"]
            else replace(response, outcome=replace(response.outcome, losses="nano"))
        )

    monkeypatch.setattr(Client, "infer", degrade)
    with detector(device, exact=exact) as plugin:
        plugin.handshake()
        plugin.socket.send_multipart(
            [json.dumps({"shape": FLOATS.shape, "dtype": "float32"}).encode(), FLOATS.tobytes()]
        )
        *headers, rows = plugin.socket.recv_multipart()
    assert list(map(json.loads, headers)) == [
        {"shape": [20, 6], "dtype": "float32", "exact": False, "produced_by": "nano"}
    ] * (not exact)
    assert np.frombuffer(rows, np.float32)[:6].tolist() == pytest.approx(FOUND)


def test_floats_become_the_bytes_that_they_were_made_of(models: dict[str, Path]) -> None:
    manifest = load_manifest(models["tomatoes"])
    pixels = np.random.default_rng(0).integers(0, 256, (32, 48, 3), np.uint8)
    np.testing.assert_array_equal(
        to_image(pixels.transpose(2, 0, 1)[None].astype(np.float32) / 255, manifest), pixels
    )
    takes_levels = replace(manifest, images=replace(manifest.images, scale=1.0))
    np.testing.assert_array_equal(
        to_image((pixels % 2).astype(np.float32), takes_levels), pixels % 2
    )


def test_broken_requests_get_no_objects(device: str, caplog: pytest.LogCaptureFixture) -> None:
    with detector(device, model="tomatoes") as plugin:
        for parts in (
            [b"no JSON"],
            [b"{}"],
            [b'{"shape": [1, 3, 9999, 9999]}', b"1"],
            [b'{"dtype": "object"}', b"1"],
            [b"{}"] * 3,
        ):
            plugin.socket.send_multipart(parts)
            assert plugin.socket.recv_multipart() == [bytes(480)]
        assert plugin.detect(np.nan * FLOATS) == []
        assert plugin.detect() == [pytest.approx(FOUND)]
    assert caplog.text.count("requests of Frigate have failed") == 6


def test_frames_beyond_the_budget_are_refused(
    device: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("drlctl.frontends.frigate.server.MAX_OPEN_BYTES", FLOATS.nbytes)
    with detector(device, model="tomatoes") as plugin:
        assert plugin.detect(FLOATS.repeat(2, 2)) == []
        assert plugin.detect() == plugin.detect() == [pytest.approx(FOUND)]
    assert "may be under way" in vars(caplog.records[0])["details"]["reason"]


@pytest.mark.parametrize("name", ["pears.onnx", "net.onnx"])
def test_another_model_is_refused_unless_one_is_named(
    device: str, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    with detector(device) as plugin:
        assert plugin.handshake(name) == {"model_available": True, "model_loaded": False}
        assert json.loads(plugin.ask({"model_data": True, "model_name": name}, b"a file")) == {
            "model_saved": False,
            "model_loaded": False,
        }
    assert "Frigate's model is refused" in caplog.text
    with detector(device, model="tomatoes") as plugin:
        assert (plugin.handshake(name), plugin.detect()) == (READY, [pytest.approx(FOUND)])


def test_a_frame_without_a_handshake_gets_no_other_models_boxes(device: str) -> None:
    """So it is after a restart of the server.

    The server reads both connections in turn, and has answered the second one twice.
    """
    with (
        detector(device) as plugin,
        plugin_for(plugin.socket.getsockopt_string(zmq.LAST_ENDPOINT)) as earlier,
    ):
        earlier.socket.send_multipart(
            [json.dumps({"shape": FLOATS.shape, "dtype": "float32"}).encode(), FLOATS.tobytes()]
        )
        assert (plugin.handshake(), plugin.detect(), plugin.detect()) == (
            READY,
            [pytest.approx(FOUND)],
            [pytest.approx(FOUND)],
        )
        assert not earlier.socket.poll(0)


def test_a_file_runs_at_once_if_the_operator_allows_it(
    device: str, models: dict[str, Path], tmp_path: Path
) -> None:
    content = (models["net"].parents[1] / "tomatoes.onnx").read_bytes()
    header = {"model_data": True, "model_name": "../../escaped.onnx"}
    with detector(device, received=tmp_path / "a" / "b") as plugin:
        assert plugin.handshake(header["model_name"])["model_available"] is False
        assert json.loads(plugin.ask(header, b"no model"))["model_loaded"] is False
        assert json.loads(plugin.ask(header, content)) == {
            "model_saved": True,
            "model_loaded": True,
        }
        assert (plugin.handshake(header["model_name"]), plugin.detect()) == (
            READY,
            [pytest.approx(FOUND)],
        )
        assert plugin.detect(model_type="dfine") == []

    assert [path.relative_to(tmp_path).as_posix() for path in tmp_path.rglob("*.onnx")] == [
        "a/b/frigate.onnx"
    ]


def test_the_file_is_taken_while_the_device_is_away(
    models: dict[str, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Frigate offers it only once, and the device may turn out to lack the model."""
    monkeypatch.setattr("drlctl.frontends.frigate.server.HANDSHAKE_S", 0.01)
    address = f"ipc://{tmp_path}/device"
    content = (models["net"].parents[1] / "tomatoes.onnx").read_bytes()
    with detector(address, received=tmp_path) as plugin:
        assert plugin.handshake()["model_available"] is False
        assert (
            json.loads(plugin.ask({"model_data": True, "model_name": "tomatoes.onnx"}, content))[
                "model_loaded"
            ]
            is True
        )
        assert (plugin.handshake(), plugin.detect()) == (READY, [pytest.approx(FOUND)])
        with serving(replace(node_config("device", models["net"]), listen=address)):
            assert plugin.detect() == [pytest.approx(FOUND)]
            until(lambda: count_frames(address) == (0, 2), LIMIT_S)


def test_frames_do_not_pile_up_behind_a_slow_local_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Their computations would take the CPU from a device that starts."""
    is_done, frames = threading.Event(), []

    def compute_slowly(tensor: np.ndarray, _: str) -> None:
        frames.append(tensor)
        is_done.wait(LIMIT_S)

    monkeypatch.setattr(Detector, "_find_local_model", lambda *_: compute_slowly)
    with detector(f"ipc://{tmp_path}/device", timeout_s=0.05, model="tomatoes") as plugin:
        until(lambda: plugin.detect() == [] and frames != [], LIMIT_S)
        assert [plugin.detect() for _ in range(3)] == [[]] * 3
        assert len(frames) == 1
        is_done.set()
    assert "lost frames were not reported" in caplog.text


def test_a_repeated_report_counts_once(device: str) -> None:
    num_lost, num_local = count_frames(device)
    with Context() as context, Session(context, device) as session:
        for request_id in (1, 1, 2):
            report = FrigateReport(request_id=request_id, num_lost=1, num_local=5)
            session.ask(report, Ack, LIMIT_S)
    assert count_frames(device) == (num_lost + 2, num_local + 10)


@pytest.mark.long
def test_frames_keep_their_objects_without_the_device_and_lost_ones_are_a_problem(
    models: dict[str, Path],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "drlctl.state")
    monkeypatch.setattr("drlctl.frontends.frigate.server.HANDSHAKE_S", LIMIT_S)
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    start = partial(running, tmp_path, DRLCTL_MODELS=str(models["tomatoes"].parent))
    device = free_address()
    ports = [f"--listen={free_address()}", f"--node-listen={device}", "--node-http="]
    ports.append(f"--http={free_address().removeprefix('tcp://')}")
    init = ["init", "tomatoes", "--tier=device", "--address=127.0.0.1", *ports]

    with start(*init) as site:
        assert any("Dashboard" in line for line in site.stdout)
        (node,) = [each for each in psutil.Process(site.pid).children() if "join" in each.cmdline()]
        with detector("", timeout_s=2.0) as plugin:
            assert (plugin.handshake(), plugin.detect()) == (READY, [pytest.approx(FOUND)])
            node.suspend()
            try:  # only the first frame waits for a device that hangs
                assert [plugin.detect() for _ in range(3)] == [[], *[[pytest.approx(FOUND)]] * 2]
            finally:
                node.resume()
            until(lambda: count_frames(device) == (1, 2), LIMIT_S)
        site.terminate()
        site.wait(LIMIT_S)

    with detector("") as plugin:  # it has never seen the device
        assert (plugin.handshake(), plugin.detect()) == (READY, [pytest.approx(FOUND)])
        assert [plugin.detect(np.nan * FLOATS) for _ in range(3)] == [[]] * 3
        caplog.clear()
        with start(*init) as site:
            assert any("Dashboard" in line for line in site.stdout)
            until(lambda: count_frames(device) == (3, 1), LIMIT_S)
            until(lambda: "lost 3 of Frigate's" in invoke_cli("status").stdout, LIMIT_S)
            until(lambda: "the device is back" in caplog.text, LIMIT_S)


@pytest.mark.long
def test_frigate_gets_replies_before_the_device_starts_and_while_it_hangs(
    models: dict[str, Path], tmp_path: Path
) -> None:
    address = f"ipc://{tmp_path}/device"
    with detector(address, timeout_s=0.5) as plugin:
        assert (plugin.handshake(), plugin.detect()) == (READY, [])
        device = launch_node(
            replace(device_config(models), listen=address, exit_with_parent=True), tmp_path
        )
        try:
            until(lambda: plugin.detect() != [], LIMIT_S)
            device.signal(signal.SIGSTOP)
            until(lambda: plugin.detect() == [], LIMIT_S)
            device.signal(signal.SIGCONT)
            until(lambda: plugin.detect() != [], LIMIT_S)
        finally:
            device.stop()


def test_the_command_serves_until_sigterm_and_only_this_host(device: str, tmp_path: Path) -> None:
    with pytest.raises(InvalidConfig, match="has no keys"):
        FrigateConfig(listen="tcp://0.0.0.0:5555")
    command = [
        sys.executable,
        "-m",
        "drlctl",
        "frigate",
        "--address",
        device,
        "--listen",
        f"ipc://{tmp_path}/frigate",
        "--timeout",
        "9",
    ]
    variables = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "200000"}
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd,
        subprocess.Popen(command, stdout=subprocess.PIPE, env=ENVIRONMENT | variables) as server,
    ):
        try:
            systemd.bind(variables["NOTIFY_SOCKET"])
            systemd.settimeout(LIMIT_S)
            assert [systemd.recv(99), systemd.recv(99)] == [b"READY=1", b"WATCHDOG=1"]
            assert server.stdout is not None
            with plugin_for(json.loads(server.stdout.readline())["address"]) as plugin:
                assert (plugin.handshake(), plugin.detect()) == (READY, [pytest.approx(FOUND)])
        finally:
            server.terminate()
    assert server.returncode == 0
