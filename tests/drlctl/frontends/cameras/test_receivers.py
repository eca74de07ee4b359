"""Tests of the queues before receivers, and of each kind of receiver."""

from __future__ import annotations

import base64
import contextlib
import errno
import json
import os
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote

import pytest
from msgspec.structs import replace

from drlctl.frontends.cameras.backlog import MAX_WAITING, Backlog, ResultLine
from drlctl.frontends.cameras.delivery import Delivery
from drlctl.frontends.cameras.receivers.base import Receiver
from drlctl.frontends.cameras.receivers.lines import LineWriter
from drlctl.frontends.cameras.receivers.mqtt import MqttPublisher
from drlctl.frontends.cameras.receivers.webhook import Webhook
from drlctl.frontends.cameras.reports import CameraReport
from drlctl.operate.local_site import find_free_port
from tests.support.live.mosquitto import PASSWORD, USER, mqtt_broker, needs_mosquitto, subscribe
from tests.support.live.waiting import wait_until
from tests.support.live.webhook import serve_webhook

DOOR = CameraReport(
    name="door",
    place="rtsp://door",
    state="ok",
    since=datetime(2026, 3, 2, 3, tzinfo=UTC),
    reason="",
    fps=1,
    answered=1,
    failed=0,
)
LOGIN = f"{USER}:{quote(PASSWORD, safe='')}"


def line(number: int, camera: str = "door", *, is_live: bool = True) -> ResultLine:
    return ResultLine(camera, b"%d" % number, is_live)


@contextlib.contextmanager
def deliver(receiver: Receiver) -> Iterator[Delivery]:
    delivery = Delivery("it", "there", receiver)
    delivery.start()
    try:
        yield delivery
    finally:
        delivery.stop()
        delivery.join(30)


def wait_for_state(delivery: Delivery, state: str) -> str:
    """Return the state's reason."""
    wait_until(lambda: delivery.check().state == state, f"the state {state}")
    return delivery.check().reason


def test_a_fast_camera_loses_its_oldest_results_and_no_others() -> None:
    backlog = Backlog()
    backlog.put(line(0, "yard"))
    for number in range(MAX_WAITING + 5):
        backlog.put(line(number))
    backlog.put(line(1, "yard"))

    taken = backlog.take(4, 0)
    assert taken == [line(0, "yard"), line(5), line(1, "yard"), line(6)]
    backlog.put(line(MAX_WAITING + 5))
    backlog.give_back(taken)
    assert backlog.num_dropped == 6
    assert [int(each.text) for each in backlog.take(999, 0) if each.camera == "door"] == list(
        range(6, MAX_WAITING + 6)
    )


@pytest.mark.slow
def test_a_blocked_pipe_is_slow_and_every_result_is_sent_or_counted(
    caplog: pytest.LogCaptureFixture,
) -> None:
    reader, writer = os.pipe()
    with open(reader, "rb") as pipe, open(writer, "wb"), deliver(LineWriter(writer)) as delivery:
        for number in range(1000):
            delivery.backlog.put(ResultLine("door", b"%4000d" % number, is_live=True))
        wait_for_state(delivery, "slow")
        numbers = [int(pipe.readline())]
        while numbers[-1] != 999:
            numbers.append(int(pipe.readline()))

    report = delivery.check()
    assert numbers == sorted(numbers)
    assert (report.sent, report.dropped) == (len(numbers), 1000 - len(numbers))
    assert "receiver it has lost results" in caplog.text


def test_a_file_gets_its_folder(tmp_path: Path) -> None:
    file = tmp_path / "results" / "a.jsonl"
    LineWriter(file).send([line(1)])
    assert file.read_text() == "1\n"


def test_a_file_may_be_rotated_and_a_full_disk_spoils_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "a.jsonl"
    writer = LineWriter(file)
    writer.send([line(1)])
    file.rename(tmp_path / "old")

    write = os.write

    def write_two_bytes(descriptor: int, data: bytes) -> int:
        if file.stat().st_size:
            raise OSError(errno.ENOSPC, "full")
        return write(descriptor, data[:2])

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", write_two_bytes)
        with pytest.raises(OSError, match="full"):
            writer.send([line(2345)])
    writer.send([line(2345), line(6)])
    assert file.read_text().splitlines() == ["23", "2345", "6"]


@pytest.mark.slow
def test_a_webhook_gets_the_login_is_not_followed_elsewhere_and_catches_up() -> None:
    with serve_webhook() as hook, deliver(Webhook(f"http://{LOGIN}@{hook.place}/a?b")) as delivery:
        assert delivery.check().state == "starting"
        hook.status = 307
        for number in range(3):
            delivery.backlog.put(line(number))
        assert wait_for_state(delivery, "down") == "there: it responds with the HTTP status 307"

        hook.status = 204
        wait_for_state(delivery, "ok")
    assert hook.results == [0, 1, 2]
    login = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
    assert set(hook.requests) == {("/a?b", f"Basic {login}")}


def test_a_webhook_that_closes_idle_connections_is_not_down() -> None:
    with serve_webhook() as hook, contextlib.closing(Webhook(f"http://{hook.place}")) as webhook:
        hook.hangs_up = True
        webhook.send([line(number) for number in range(3)])
    assert hook.results == [0, 1, 2]


@pytest.mark.slow
@needs_mosquitto
def test_a_broker_that_starts_late_gets_the_results_the_states_and_the_will(tmp_path: Path) -> None:
    pytest.importorskip("paho.mqtt", reason="needs the extra `mqtt`")
    port = find_free_port()
    cameras = [DOOR]
    publisher = MqttPublisher(f"mqtt://{LOGIN}@127.0.0.1:{port}/shop/1/", lambda: cameras)
    with contextlib.ExitStack() as stack, deliver(publisher) as delivery:
        assert "refused" in wait_for_state(delivery, "down")
        with mqtt_broker(tmp_path, port):
            wait_for_state(delivery, "ok")
        wait_for_state(delivery, "down")

        stack.enter_context(mqtt_broker(tmp_path, port))
        messages = stack.enter_context(subscribe(port))
        for number in range(50):
            delivery.backlog.put(line(number))
        wait_until(lambda: len(messages) == 52, "all messages")
        cameras[0] = replace(DOOR, state="down", reason="no power")
        wait_until(lambda: len(messages) == 53, "the new state")

        delivery.stop()
        wait_until(lambda: messages[-1] == ("shop/1/status", "offline"), "the last will")
        with subscribe(port) as retained:
            wait_until(lambda: len(retained) == 2, "the retained messages")

    assert ("shop/1/status", "online") in messages
    results = [int(text) for topic, text in messages if topic == "shop/1/door/result"]
    assert results == list(range(50))
    assert dict(retained)["shop/1/status"] == "offline"
    assert json.loads(dict(retained)["shop/1/door/status"]) == {
        "state": "down",
        "since": "2026-03-02T03:00:00Z",
        "reason": "no power",
    }


@pytest.mark.slow
@needs_mosquitto
# After a failed handshake, paho leaves its socket to the garbage collector.
@pytest.mark.filterwarnings("ignore:unclosed <ssl.SSLSocket:ResourceWarning")
def test_a_broker_needs_the_password_and_a_trusted_certificate_for_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("paho.mqtt", reason="needs the extra `mqtt`")
    make_certificate = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=broker"
        " -addext subjectAltName=IP:127.0.0.1 -keyout a.key -out a.pem"
    )
    subprocess.run(make_certificate.split(), cwd=tmp_path, check=True, capture_output=True)
    port, tls_port = find_free_port(), find_free_port()

    def connect(place: str, state: str) -> str:
        with deliver(MqttPublisher(f"mqtts://{place}:{tls_port}", lambda: [DOOR])) as delivery:
            delivery.backlog.put(line(7))
            return wait_for_state(delivery, state)

    tls = (tls_port, tmp_path / "a.pem", tmp_path / "a.key")
    with mqtt_broker(tmp_path, port, tls), subscribe(port) as messages:
        assert "SSL_CERT_FILE" in connect(f"{LOGIN}@127.0.0.1", "down")
        with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
            Webhook(f"https://127.0.0.1:{tls_port}").send([line(7)])

        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "a.pem"))
        assert "mismatch" in connect(f"{LOGIN}@localhost", "down")
        assert "Not authorized" in connect(f"{USER}:wrong@127.0.0.1", "down")
        assert messages == []

        connect(f"{LOGIN}@127.0.0.1", "ok")
        wait_until(lambda: ("drlctl/door/result", "7") in messages, "the result")
