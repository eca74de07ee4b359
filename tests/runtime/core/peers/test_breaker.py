"""Tests of the circuit breakers of a route's tiers."""

from __future__ import annotations

from drlctl.runtime.core.peers.breaker import Breakers
from drlctl.runtime.messages import NodeTelemetry

REPORT = [NodeTelemetry(tier="edge")]


def test_a_report_closes_the_breaker_of_a_lost_tier() -> None:
    breakers = Breakers()
    breakers.note_failure("edge", 1.0, is_lost=True)
    assert breakers.list_avoided(1.001) == ["edge"]

    breakers.note_reports(REPORT, 1.002)
    assert breakers.list_avoided(1.003) == []


def test_only_a_response_closes_the_breaker_of_a_tier_whose_requests_fail() -> None:
    breakers = Breakers()
    for _ in range(3):
        breakers.note_failure("edge", 1.0)
    breakers.note_reports(REPORT, 1.001)
    assert breakers.list_avoided(1.002) == ["edge"]

    breakers.note_response(["edge"])
    assert breakers.list_avoided(1.003) == []
