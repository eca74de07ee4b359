"""Tests of what a device knows beyond heartbeats: trends, queues in receipts, late acknowledgements
and the load of others.
"""

from __future__ import annotations

import math

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.core.reports.trends import advance_trends
from drlctl.runtime.messages import NodeTelemetry, Pong, Receipt, Trends


def test_trends_by_hand() -> None:
    """The first requests have equal weights, and the first one's deadline is forgotten with the
    first real gap.
    """
    trends = Trends()
    for sample in ((9.0, 100.0, 0.1, 0.0), (1.0, 400.0, 0.2, 0.3), (4.0, 200.0, 0.6, 0.9)):
        trends = advance_trends(trends, *sample)
    assert msgspec.structs.astuple(trends) == pytest.approx(
        (3, 2.0, 2.0, 200.0, (0 + 200 / 600 + 0) / 3, 0.3, 0.4), rel=1e-3
    )


def test_a_burst_shows_in_the_recent_gap_first() -> None:
    """One gap that is 16 times shorter halves the recent mean, and hardly changes the long one."""
    trends = Trends()
    for gap_s in (*[16.0] * 50, 1.0):
        trends = advance_trends(trends, gap_s, 1.0, 0.0, 0.0)
    assert (trends.recent_gap_s, trends.gap_s) == pytest.approx((8.0, 16 ** (31 / 32)), rel=1e-3)


@given(st.lists(st.tuples(*[st.floats(0, 1e300)] * 4), max_size=40))
def test_trends_of_any_reports_are_a_valid_message(
    samples: list[tuple[float, float, float, float]],
) -> None:
    """Zeros and absurd values leave every field in its range."""
    trends = Trends()
    for sample in samples:
        trends = advance_trends(trends, *sample)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(trends), type=Trends) == trends


def test_an_absurd_report_is_forgotten() -> None:
    """One report of a broken edge has no effect a few hundred requests later."""
    trends = advance_trends(Trends(), 1.0, 1.0, 1e300, 1e300)
    for _ in range(500):
        trends = advance_trends(trends, 1.0, 1.0, 0.0, 0.0)
    assert math.hypot(trends.edge_backlog_s, trends.neighbours_load) < 1e-3


def test_the_latest_report_of_a_queue_counts() -> None:
    """A receipt replaces the edge's queue and not the cloud's, until the next heartbeat."""
    up = Connection(period_s=1.0, timeout_s=10.0)
    pong = Pong(
        sequence=1,
        nodes=(
            NodeTelemetry(tier="edge", backlog_s=0.5),
            NodeTelemetry(tier="cloud", backlog_s=0.1),
        ),
    )
    up.note_message(1.0)
    up.on_pong(pong, 1.0)
    up.on_receipt(Receipt(at_s=70.0, backlog_s=0.2, num_waiting=3, slowdown=0.0), 100, 1.5)
    up.on_ack(8, 1.6)
    assert [(node.backlog_s, node.num_waiting, node.age_s) for node in up.get_telemetry(1.75)] == [
        (0.2, 3, 0.25),
        (0.1, 0, 0.75),
    ]
    up.on_pong(pong, 2.0)
    assert up.get_telemetry(2.0) == pong.nodes


def test_each_device_learns_the_load_of_the_others() -> None:
    """Its own work does not count, a client's does, and a probe does not start a new count."""
    down = Downstream()
    for peer in (b"a", b"b"):
        down.register(peer, 0.0)
    for peer, work_s in ((b"a", 0.1), (b"b", 0.2), (b"client", 0.05)):
        down.count_work(peer, work_s, 0.0, 0.0)
    assert [
        down.measure_others_load(peer, 0.5, is_probe=False) for peer in (b"a", b"b")
    ] == pytest.approx([0.5, 0.3])
    assert down.measure_others_load(b"a", 0.6, is_probe=True) == pytest.approx(0.5)
    assert down.measure_others_load(b"a", 1.0, is_probe=False) == 0.0


def test_the_means_recover_from_a_gap_and_a_rate_of_zero() -> None:
    trends = Trends()
    for value in (0.0, 0.0, *[1.0] * 400):
        trends = advance_trends(trends, value, value, 0.0, 0.0)
    assert (trends.gap_s, trends.uplink_bytes_per_s) == pytest.approx((1, 1), rel=0.01)
