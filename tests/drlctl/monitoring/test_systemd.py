"""Tests of the notifications for systemd, with a socket in its place."""

from __future__ import annotations

import socket
import sys
import uuid
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from drlctl.monitoring.systemd import _read_watchdog_period_s, counts_as_started, notify_systemd
from tests.support.live.processes import (
    ENVIRONMENT,
    START_LIMIT_S,
    DaemonProcess,
    run_joined,
    until,
)

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="systemd runs on Linux only")


@pytest.fixture
def systemd(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """The socket that gets the notifications of this process and its children."""
    name = uuid.uuid4().hex
    for variable, value in {"NOTIFY_SOCKET": f"@{name}", "WATCHDOG_USEC": "20000"}.items():
        monkeypatch.setenv(variable, value)
        monkeypatch.setitem(ENVIRONMENT, variable, value)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(f"\0{name}")
        listener.settimeout(START_LIMIT_S)
        yield listener


@pytest.mark.slow
def test_notifications_follow_the_health(systemd: socket.socket) -> None:
    """Nothing before the process is ready, and nothing while its loop hangs."""
    responses = iter([True, False, False, True])
    health = Mock(
        ready=Mock(return_value=False), live=Mock(side_effect=lambda: next(responses, False))
    )
    with notify_systemd(health):
        until(lambda: health.ready.call_count > 2)

    assert not counts_as_started()
    health.ready.return_value = True
    with notify_systemd(health):
        until(lambda: health.live.call_count > 6)

    assert [systemd.recv(64) for _ in range(4)] == [
        b"READY=1",
        b"WATCHDOG=1",
        b"WATCHDOG=1",
        b"STOPPING=1",
    ]
    assert counts_as_started()


@pytest.mark.parametrize(
    ("variable", "value"),
    [("WATCHDOG_USEC", "0"), ("WATCHDOG_USEC", "soon"), ("WATCHDOG_PID", "0")],
)
def test_invalid_watchdogs_and_those_of_others_are_ignored(
    systemd: socket.socket, monkeypatch: pytest.MonkeyPatch, variable: str, value: str
) -> None:
    assert _read_watchdog_period_s() == 0.01
    monkeypatch.setenv(variable, value)
    assert _read_watchdog_period_s() is None


def test_a_missing_socket_is_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", "/no/such/socket")
    health = Mock()
    with notify_systemd(health):
        until(lambda: health.ready.call_count > 2)
    assert caplog.text.count("cannot notify systemd") == 1


@pytest.mark.long
@pytest.mark.live
def test_a_controller_notifies(systemd: socket.socket, running: DaemonProcess) -> None:
    assert [systemd.recv(64), systemd.recv(64)] == [b"READY=1", b"WATCHDOG=1"]


@pytest.mark.long
@pytest.mark.live
def test_a_node_notifies_without_status_pages(
    running: DaemonProcess, systemd: socket.socket
) -> None:
    """The controller has started before there was a socket."""
    with run_joined(running, "edge") as edge:
        assert [systemd.recv(64), systemd.recv(64)] == [b"READY=1", b"WATCHDOG=1"]
        assert edge.stop(START_LIMIT_S) == 0
