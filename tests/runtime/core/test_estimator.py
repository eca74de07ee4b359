"""Tests of the estimate of an attempt's latency, computed by hand."""

from __future__ import annotations

import pytest

from drlctl.runtime.core.estimator import WorkAhead
from drlctl.runtime.core.latency import Estimate
from drlctl.runtime.core.request import Attempt
from drlctl.runtime.messages import LinkView, NodeTelemetry, Pong
from drlctl.runtime.messages.telemetry import CapacityReport
from tests.support.core.machines import make_device
from tests.support.core.parts import make_attempt, make_request


def estimate(attempt: Attempt, ahead: WorkAhead, other: Attempt | None = None) -> Estimate:
    """The estimate at 1 s.

    The uplink has a delay of 10 ms, and sends features in 10 ms. On the wan, both take 20 ms. Both
    servers take twice the reference time, and a response takes 50 ms.
    """
    node = make_device().node
    peer, estimator = node.peers.upstream, node.pipeline.estimator
    edge = NodeTelemetry(tier="edge", backlog_s=0.1, capacities={"v1": CapacityReport(2, 3, 4)})
    cloud = NodeTelemetry(tier="cloud", backlog_s=0.3, slowdown=1.0, time_factor=2.0)
    wan = LinkView(rate_bytes_per_s=8800, delay_s=0.02, outstanding_bytes=0, age_s=0)
    peer.connection.resume(Pong(sequence=0, nodes=(edge, cloud), links=(wan,)), 0.02, at_s=1.0)

    link = peer.connection.estimate
    link.rate_bytes_per_s, link.response_s, link.answered_at_s = 17_600, 0.05, 1.0
    link.response_bytes = estimator.sizes.estimate_response_bytes(attempt.request)
    if other is not None:
        other.acknowledged_at_s = 0.9
        peer.attempts[1] = other
    return estimator.update(attempt, peer, 1.0, ahead)


def test_an_attempt_on_three_tiers_waits_for_the_work_ahead_at_each_step() -> None:
    """It leaves at 50 ms, starts on the edge at 130 ms, and in the cloud at 340 ms."""
    found = estimate(make_attempt(make_request(), (1, 2)), WorkAhead(0.02, 880, 0.03, 0.04))
    assert (found.arrives_at_s, found.expected_at_s) == pytest.approx((1.08, 1.412))
    assert (found.upstream_s, found.least_s) == pytest.approx((0.082, 0.102))
    assert (found.edge_load_s, found.cloud_load_s) == pytest.approx((0.015, 0.022))
    assert (found.response_s, found.link_s, found.surplus_s) == pytest.approx((0.05, 0.05, 0.07))
    assert found.window_share == pytest.approx(0.022 / 0.602, rel=1e-3)
    assert found.link_share == pytest.approx(0.05 / 0.432, rel=1e-3)
    assert estimate(make_attempt(make_request(), (1, 3)), WorkAhead(0.5)).arrives_at_s == 1.54


def test_each_link_carries_the_tensors_of_its_own_partition_point() -> None:
    """The header has 160 bytes, the input 4, and the features 16."""
    found = estimate(make_attempt(make_request(), (0, 2)), WorkAhead())
    assert (found.uplink_bytes, found.wan_bytes) == (164, 176)


def test_a_response_waits_for_those_before_it_on_the_downlink() -> None:
    """It is computed at 142 ms, and the downlink is free at 600 ms."""
    other = make_attempt(make_request(1), arrives_at_s=1.1, response_s=0.5, edge_load_s=0.04)
    found = estimate(make_attempt(make_request(), (1, 3)), WorkAhead(), other)
    assert (found.expected_at_s, found.surplus_s) == pytest.approx((1.65, 0.438))
    assert found.window_share == pytest.approx(0.0315 / (0.126 + 0.09 + 0.02 + 0.06), rel=1e-3)
