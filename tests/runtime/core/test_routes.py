"""Tests of the time of a route, and of the rules that choose one."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from dataclasses import replace
from statistics import fmean

import pytest

from drlctl.runtime.core.routes import (
    Leg,
    Route,
    Router,
    Routing,
    UsualRequest,
    estimate_finish_s,
    make_leg,
    make_router,
    note_choice,
    note_request,
    score,
)
from drlctl.runtime.messages import LinkView


def test_the_time_of_a_leg_by_hand() -> None:
    """The server works off its backlog while the payload travels.

    Work that it only passes on does not wait for it.
    """
    leg = Leg(queue_s=0.01, rate_bytes_per_s=1e6, delay_s=0.01, backlog_s=0.05, time_factor=2.0)
    assert estimate_finish_s(leg, 0.0, 10_000, 0.02) == pytest.approx(0.05 + 0.04)
    assert estimate_finish_s(leg, 0.1, 10_000, 0.02) == pytest.approx(0.1 + 0.01 + 0.01 + 0.04)
    assert estimate_finish_s(leg, 0.0, 10_000, 0.0) == pytest.approx(0.01 + 0.01 + 0.01)


def choices(router: Router, routes: list[Route], number: int = 1) -> list[int]:
    chosen = []
    for _ in range(number):
        chosen.append(
            min(
                range(len(routes)),
                key=lambda index: score(router, routes[index], index, len(routes)),
            )
        )
        note_choice(router, routes[chosen[-1]])
        routes[chosen[-1]].last_turn = router.turn
    return chosen


def router_of(routing: Routing) -> Router:
    """Its usual request takes 0.1 s on the usual edge."""
    return make_router(routing, "device", num_devices=4, deadline_s=1.0)


def test_round_robin_takes_turns_whatever_it_knows() -> None:
    assert choices(
        router_of("round-robin"), [Route(Leg(backlog_s=9.0)), Route(num_own=5), Route()], 7
    ) == [0, 1, 2, 0, 1, 2, 0]


def test_least_outstanding_takes_turns_among_the_emptiest() -> None:
    assert choices(router_of("least-outstanding"), [Route(num_own=1), Route(), Route()], 4) == [
        1,
        2,
        1,
        2,
    ]


def test_two_choices_takes_the_better_of_a_random_pair() -> None:
    """Of the six pairs of four routes, the best wins three, the second two, and the worst none."""
    routes = [Route(Leg(backlog_s=backlog_s)) for backlog_s in (0.1, 0.2, 0.3, 0.4)]
    found = Counter(choices(router_of("two-choices"), routes, 3000))
    assert [found[index] / 3000 for index in range(4)] == pytest.approx(
        [3 / 6, 2 / 6, 1 / 6, 0], abs=0.03
    )


def test_c3_by_hand() -> None:
    route = Route(Leg(delay_s=0.02, time_factor=3.0), cores=2, num_own=1, edge_jobs=2.0)
    assert score(router_of("c3"), route, 0, 1) == pytest.approx(
        0.04 + (1 + 4 + 2) ** 3 * 0.1 * 3 / 2
    )


def test_a_lone_device_takes_the_fastest_answer() -> None:
    fast, slow = Route(Leg(time_factor=1.0)), Route(Leg(time_factor=2.0))
    assert set(choices(router_of("price"), [slow, fast], 50)) == {1}
    fast.edge.backlog_s = 0.15
    assert set(choices(router_of("price"), [slow, fast], 50)) == {0}
    slow.edge.rate_bytes_per_s = 4096 / 0.1
    assert set(choices(router_of("price"), [slow, fast], 50)) == {1}


def test_in_a_crowd_the_price_spreads_requests_by_capacity() -> None:
    """Although the last reports say that the small edge is idle."""
    routes = [Route(Leg(backlog_s=0.3), cores=3, edge_jobs=3.0), Route(edge_jobs=1.0)]
    assert choices(router_of("price"), routes, 2000).count(0) / 2000 == pytest.approx(
        0.75, abs=0.04
    )


def test_a_device_that_uses_the_cloud_avoids_an_edge_without_one() -> None:
    router = router_of("price")
    for _ in range(20):
        note_request(router.usual, 4096, 0.0, 4096, 0.02)
    assert choices(router, [Route(), Route(Leg(time_factor=1.5), reaches_cloud=True)]) == [1]


def test_the_router_averages_about_ten_requests_and_skips_unused_tiers() -> None:
    router = router_of("price")
    for request in ((14_096, 0.2, 1000, 0.02), (5096, 0.0, 2000, 0.0)):
        note_request(router.usual, *request)
        note_choice(router, Route(edge_jobs=10.0))
    assert dataclasses.astuple(router.usual) == pytest.approx((5096, 0.11, 1100, 0.02, 0.09))
    assert router.crowd == pytest.approx(1.9)


def test_a_leg_waits_for_unsent_bytes_and_for_an_overdue_acknowledgement() -> None:
    link = LinkView(rate_bytes_per_s=1e3, delay_s=0, outstanding_bytes=200, age_s=0, overdue_s=0.1)
    assert make_leg(link, 0.0, 1.0).queue_s == pytest.approx(0.3)


@pytest.mark.parametrize(
    ("fields", "cloud_share", "crowd", "price_s"),
    [
        ({"reaches_cloud": True}, 0.25, 0.0, 0.75 * 0.57 + 0.25 * 0.12 + 0.01),
        ({"reaches_cloud": True}, 0.75, 0.0, 0.5 * 0.57 + 0.5 * 0.12 + 0.01),
        ({}, 0.75, 0.0, 1.5 * 0.57 + 0.01),
        ({"is_direct": True}, 0.75, 0.0, 0.57 + 0.01),
        ({"is_direct": True}, 0.25, 3.0, 0.48 + 0.1 / 31 - 0.6 * (0.5772 + 0.75 * math.log(2))),
    ],
)
def test_the_price_by_hand(
    fields: dict[str, bool], cloud_share: float, crowd: float, price_s: float
) -> None:
    """On the edge, a request travels 20 ms, waits 100, computes 200 and delays others by 250.

    In the cloud it takes 120 ms. The mean of the random term is Euler's constant.
    """
    route = Route(Leg(0, 1e6, 0.01, 0.12, 2), Leg(0, 1e6, 0.03), cores=4, num_own=1, edge_jobs=10)
    router = replace(router_of("price"), usual=UsualRequest(1e4, 0.1, 2e4, 0.02, cloud_share))
    routers = [replace(router, crowd=crowd, turn=turn) for turn in range(2000 if crowd else 1)]
    mean_s = fmean(score(each, replace(route, **fields), 0, 2) for each in routers)
    assert mean_s == pytest.approx(price_s, abs=0.03 if crowd else 1e-9)
