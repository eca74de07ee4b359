"""Tests of the detector for Frigate, with the requests of its plugin."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import zmq
from msgspec.structs import replace

from drlctl.client.client import Client
from drlctl.frontends.frigate.detector import FrigateConfig
from drlctl.frontends.frigate.protocol import to_image
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.node.launch import launch_node
from tests.support.live.frigate import FLOATS, READY, detector, plugin_for
from tests.support.live.http_device import device_config
from tests.support.live.node_thread import serving
from tests.support.live.own_models import node_config
from tests.support.live.processes import ENVIRONMENT, until
from tests.support.models.tomato_images import LIMIT_S, tomato

pytestmark = pytest.mark.timed

FOUND = [1, 1, 8 / 64, 16 / 64, 40 / 64, 32 / 64]
"""Class, score, y1, x1, y2, x2."""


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
        assert plugin.handshake() == READY
        with serving(replace(node_config("device", models["net"]), listen=address)):
            until(lambda: plugin.detect() == [pytest.approx(FOUND)], LIMIT_S)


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
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=ENVIRONMENT) as server:
        try:
            assert server.stdout is not None
            with plugin_for(json.loads(server.stdout.readline())["address"]) as plugin:
                assert (plugin.handshake(), plugin.detect()) == (READY, [pytest.approx(FOUND)])
        finally:
            server.terminate()
    assert server.returncode == 0
