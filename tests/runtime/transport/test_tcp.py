"""Tests of how a slow connection is told from a silent peer."""

from __future__ import annotations

import socket
import sys

import pytest

from drlctl.runtime.transport import ip_version
from drlctl.runtime.transport.ip_version import needs_ipv6
from drlctl.runtime.transport.tcp import ConnectionProgress, Traffic, traffic
from tests.support.live.waiting import wait_until


def counts(sent_bytes: int, acknowledged_bytes: int) -> Traffic:
    return Traffic(
        sent_bytes=sent_bytes, acknowledged_bytes=acknowledged_bytes, round_trip_us=500_000
    )


def test_an_upload_is_progress_for_the_ping_behind_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """An earlier one-way message must not pass for the question."""
    monkeypatch.setattr(sys, "platform", "linux")
    progress = ConnectionProgress()
    progress.record_sent(100, expects_reply=False)
    progress.look(counts(100, 100), 0.0)
    progress.record_sent(300_000, expects_reply=False)
    progress.look(counts(300_100, 100), 1.0)
    progress.record_sent(100)
    progress.look(counts(300_200, 100_000), 2.0)

    assert progress.look(counts(300_200, 200_000), 3.0)
    assert not progress.is_silent(10.0, 14.9)
    assert progress.is_silent(10.0, 15.1)


def test_a_question_in_a_deep_buffer_is_progress_and_later_ones_are_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The kernel gets the photograph only after the first look.

    The peer hangs, and its system goes on acknowledging.
    """
    monkeypatch.setattr(sys, "platform", "linux")
    progress = ConnectionProgress()
    progress.record_sent(300_000)
    assert not progress.look(counts(0, 0), 0.0)
    assert [progress.look(counts(300_000, done), 1.0) for done in (100_000, 100_000, 300_000)] == [
        True,
        False,
        True,
    ]
    progress.record_sent(300_000)
    assert [progress.look(counts(600_000, done), 2.0) for done in (400_000, 600_000)] == [
        False,
        False,
    ]
    assert (progress.is_silent(10.0, 12.9), progress.is_silent(10.0, 13.1)) == (False, True), (
        "1 + 10 + 4 round trips"
    )
    progress.record_received(100)
    assert not progress.is_silent(10.0, 1000.0)
    progress.look(counts(600_000, 600_000), 20.0)
    assert [progress.find_unacknowledged_s(at_s) for at_s in (21.0, 30.0)] == pytest.approx(
        [3.4, 6.4]
    ), "after a pause, the radio must start"


@pytest.mark.parametrize(("num_bytes", "transfer_s"), [(160_000, 10), (10**7, 30)])
def test_without_counters_a_heartbeat_may_wait_behind_an_upload(
    monkeypatch: pytest.MonkeyPatch, num_bytes: int, transfer_s: int
) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    progress = ConnectionProgress()
    progress.record_sent(num_bytes)
    progress.record_received(100)  # the reply to an earlier heartbeat
    progress.record_sent(100)
    assert [progress.look(Traffic(), at_s) for at_s in (0, transfer_s - 1, transfer_s + 1)] == [
        True,
        True,
        False,
    ]
    assert [progress.is_silent(5, transfer_s + later_s) for later_s in (4, 6)] == [False, True]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the counts")
def test_the_counts_are_those_of_the_kernel() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as near,
        server.accept()[0] as far,
    ):
        near.sendall(bytes(1000))
        far.sendall(bytes(70))
        wait_until(
            lambda: traffic(near.fileno())[2:4] == (1001, 70),
            "the acknowledgement; the first packet counts as a byte",
        )
        now = traffic(near.fileno())

    assert now.written_bytes == 1000
    assert 0 < now.round_trip_us < 10**7


@pytest.mark.parametrize(
    ("routes", "expected"),
    [
        ({("edge", 4), ("edge", 6)}, False),
        ({("edge", 6), ("192.0.2.1", 4)}, True),
        ({("2001:db8::1", 6)}, True),
        ({("2001:db8::1", 6), ("192.0.2.1", 4)}, False),
        (set(), False),
    ],
)
def test_a_name_uses_ipv6_only_if_ipv4_does_not_lead_there(
    monkeypatch: pytest.MonkeyPatch, routes: set[object], *, expected: bool
) -> None:
    monkeypatch.setattr(
        ip_version,
        "_has_route",
        lambda host, family: (host, 4 if family == socket.AF_INET else 6) in routes,
    )
    assert needs_ipv6("edge") == expected
