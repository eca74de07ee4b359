"""Tests of a route's congestion window and of its reserve."""

from __future__ import annotations

import math

import pytest

from drlctl.runtime.core.latency import Estimate
from drlctl.runtime.core.peers import congestion
from drlctl.runtime.core.peers.congestion import Congestion

BASE_S, BUDGET_S = 0.05, 0.3
"""The target is then 0.05 + 0.4 * 0.25 = 0.15 s."""


def add_times(state: Congestion, link_s: float, count: int, jitter_s: float = 0.0) -> Congestion:
    for _ in range(count):
        congestion.add_link_time(state, link_s, BUDGET_S, jitter_s, num_in_flight=4, at_s=0.0)
    return state


@pytest.mark.parametrize(
    ("link_s", "count"),
    [(0.14, 50), (0.29, 1), (2.0, 50)],
    ids=["short queues", "one slow attempt", "an outage"],
)
def test_only_lasting_queues_count_as_congestion(link_s: float, count: int) -> None:
    assert add_times(Congestion(base_s=BASE_S), link_s, count).window == math.inf


def test_jitter_is_no_congestion() -> None:
    assert add_times(Congestion(base_s=BASE_S), 0.17, 50).window < 4
    assert add_times(Congestion(base_s=BASE_S), 0.17, 50, jitter_s=0.05).window == math.inf


def test_the_window_closes_with_long_queues_and_opens_without() -> None:
    state = add_times(Congestion(base_s=BASE_S), 0.3, 20)
    assert state.paused_until_s == pytest.approx(3 * 0.15)
    assert not congestion.fits_window(state, num_in_flight=1, num_others=5)
    assert congestion.fits_window(state, num_in_flight=1, num_others=0)
    assert add_times(state, BASE_S, 12).window == math.inf


def test_a_constant_error_becomes_the_reserve() -> None:
    state = Congestion()
    for _ in range(200):
        congestion.add_error(state, 0.2)
    assert congestion.estimate_reserve_s(state) == pytest.approx(0.2)


@pytest.mark.parametrize(("num_on_time", "is_overloaded"), [(4, True), (99, False)])
def test_lasting_overload_keeps_time_for_the_client(
    num_on_time: int, *, is_overloaded: bool
) -> None:
    state = Congestion()
    for is_miss in [*[False] * num_on_time, True] * 20:
        congestion.add_verdict(state, is_miss)
    assert congestion.estimate_reserve_s(state) == (0.04 if is_overloaded else 0.0)

    queued = Estimate(expected_at_s=0.97, surplus_s=0.01)
    assert congestion.is_needless_risk(state, queued, due_at_s=1.0) == is_overloaded
    assert not congestion.is_needless_risk(state, queued, due_at_s=1.02)
    needed = Estimate(expected_at_s=0.97, surplus_s=-0.01)
    assert not congestion.is_needless_risk(state, needed, due_at_s=1.0)


@pytest.mark.parametrize(("late_s", "reserve_s"), [(0.16, 0.02 + 3 * 0.02), (0.8, 0.1 + 0.08)])
def test_one_late_response_adds_three_deviations_up_to_a_limit(
    late_s: float, reserve_s: float
) -> None:
    state = Congestion()
    congestion.add_error(state, late_s)
    assert congestion.estimate_reserve_s(state) == pytest.approx(reserve_s)


@pytest.mark.parametrize(
    ("num_in_flight", "jitter_s", "target_s"),
    [(3, 0.05, 0.165), (9, 0.05, 0.18), (9, 0.5, 0.225), (1, 0.5, 0.153)],
)
def test_the_window_follows_the_excess_over_the_target(
    num_in_flight: int, jitter_s: float, target_s: float
) -> None:
    state = Congestion(base_s=BASE_S, excess=0.0)
    congestion.add_link_time(state, 0.3, BUDGET_S, jitter_s, num_in_flight, at_s=7.0)
    window, excess = num_in_flight * target_s / 0.3, 0.3 / target_s - 1
    assert state.window == pytest.approx(window - 0.5 * excess * min(1, window))
    assert (state.excess, state.queued_at_s) == pytest.approx((0.4 * excess, 7.0))


def test_only_a_congested_link_is_left_to_newer_requests() -> None:
    assert [congestion.is_stale(Congestion(window=2), left_s, 1.0) for left_s in (0.79, 0.81)] == [
        1,
        0,
    ]
    assert not congestion.is_stale(Congestion(), 0.1, 1.0)
