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


def test_one_request_passes_after_each_pause_which_doubles_up_to_a_second() -> None:
    breakers = Breakers()
    for _ in range(2):
        breakers.note_failure("edge", 0.0)
    assert breakers.list_avoided(0.0) == []
    for pause_s in (0.1, 0.2, 0.4, 0.8, 1.0, 1.0):
        breakers.note_failure("edge", 0.0)
        avoided = [breakers.list_avoided(factor * pause_s) for factor in (0.99, 1.01, 1.02)]
        assert avoided == [["edge"], [], ["edge"]]


def test_a_report_from_before_the_loss_closes_nothing() -> None:
    breakers = Breakers()
    breakers.note_failure("cloud", 1.0, is_lost=True)
    for is_sick in (False, True):
        breakers.note_reports([NodeTelemetry(tier="cloud", age_s=0.05, is_sick=is_sick)], 1.01)
        assert breakers.list_avoided(1.02) == ["cloud"]
