"""Tests of when a connection pings and probes, and when its peer is lost."""

from __future__ import annotations

import math

import pytest

from drlctl.runtime.core.peers import heartbeat, link_estimate
from drlctl.runtime.core.peers.heartbeat import Heartbeat
from drlctl.runtime.core.peers.link_estimate import LinkEstimate


def make_heartbeat(period_s: float = 0.1, rest_s: float = 0.0) -> tuple[Heartbeat, LinkEstimate]:
    """The peer was heard at 10 s. Its round trip is 0.2 s, and four deviations are 0.4 s."""
    beat = Heartbeat(period_s, timeout_s=1.0, rest_s=rest_s, next_ping_at_s=50.0)
    link = LinkEstimate(delay_s=0.1, deviation_s=0.1, measured_at_s=10.0, is_current=True)
    heartbeat.on_progress(beat, link, 10.0)
    return beat, link


@pytest.mark.parametrize(
    ("period_s", "rest_s", "at_s", "next_ping_at_s", "lost_at_s"),
    [
        pytest.param(0.1, 0, 10.15, 10.25, 11.4, id="busy"),
        pytest.param(0.1, 0, 10.25, 10.275, 11.4, id="a silent peer is pinged more often"),
        pytest.param(2.0, 0, 12.0, 14.0, 13.6, id="rare pings time their own reply"),
        pytest.param(0.1, 5, 15.0, 20.0, 19.6, id="a radio that has paused needs 3 s"),
        pytest.param(0.1, math.inf, 15.0, 60.0, 19.6, id="idle"),
    ],
)
def test_the_timers_after_a_ping(
    period_s: float, rest_s: float, at_s: float, next_ping_at_s: float, lost_at_s: float
) -> None:
    beat, link = make_heartbeat(period_s, rest_s)
    beat.next_ping_at_s = 0.0
    heartbeat.on_ping(beat, link, at_s)
    assert (beat.next_ping_at_s, beat.lost_at_s) == pytest.approx((next_ping_at_s, lost_at_s))


@pytest.mark.parametrize(("rest_s", "num_probes"), [(0, 20), (5, 4), (120, 2), (math.inf, 0)])
def test_a_resting_connection_probes_rarely(rest_s: float, num_probes: int) -> None:
    beat, link = make_heartbeat(rest_s=rest_s)
    assert sum(heartbeat.take_probe(beat, link, 0, 99.0) for _ in range(20)) == num_probes


def test_a_device_with_rare_requests_pings_about_once_in_four_gaps() -> None:
    first_s = heartbeat.extend_busy(math.inf, idle_after_s=20.0, at_s=5.0)
    assert first_s == 15.0
    assert heartbeat.extend_busy(first_s, 20.0, 15.0) == pytest.approx(15 + 10 * math.log(1.25))
    rests_s = [heartbeat.choose_rest_s(first_s, 20.0, at_s) for at_s in (15.0, 25.0, 99.0)]
    assert rests_s == pytest.approx([0.0, 10 * math.e, 40.0])


def test_a_shorter_rest_begins_at_once_and_waking_asks_for_a_probe() -> None:
    beat, link = make_heartbeat(rest_s=30.0)
    for rest_s, next_ping_at_s in ((35.0, 50.0), (20.0, 31.0), (math.inf, 31.0)):
        heartbeat.set_rest(beat, link, rest_s, 11.0)
        assert beat.next_ping_at_s == next_ping_at_s
    assert heartbeat.set_rest(beat, link, 5.0, 20.0)
    assert (beat.next_ping_at_s, beat.heard_at_s, link.measured_at_s) == (20.0, 20.0, 15.0)
    assert not link.is_current


@pytest.mark.parametrize(("rest_s", "is_lost", "pings"), [(5, 0, 1), (0, 0, 0), (5, 1, 0)])
def test_an_overdue_reply_causes_a_ping_only_during_a_rest(
    rest_s: float, is_lost: int, pings: int
) -> None:
    beat, link = make_heartbeat(rest_s=rest_s)
    if is_lost:
        heartbeat.on_loss(beat, link)
    heartbeat.hurry(beat, 11.0)
    assert (beat.next_ping_at_s, link.is_current) == (11.0 if pings else 50.0, not is_lost)


@pytest.mark.parametrize(
    ("acknowledged_at_s", "backlog_s", "rest_s", "pings"),
    [(10.0, 0.0, 0, 1), (10.45, 0.6, 0, 1), (10.45, 0.4, 0, 0), (10.0, 0.6, 5, 0)],
)
def test_a_miss_tests_an_old_rate_or_backlog_again(
    acknowledged_at_s: float, backlog_s: float, rest_s: float, pings: int
) -> None:
    beat, link = make_heartbeat(rest_s=rest_s)
    link.acknowledged_at_s = acknowledged_at_s
    heartbeat.retest(beat, link, backlog_s, 10.5)
    assert beat.next_ping_at_s == (10.5 if pings else 50.0)


def list_probes_s(
    duration_s: float, probe_pause_s: float = 0.0, num_others: int = 0
) -> list[float]:
    """The probes of a device whose requests stay off a link of 1 Mbit/s, ten a second."""
    beat = Heartbeat(period_s=1.0, timeout_s=math.inf, probe_pause_s=probe_pause_s)
    link = LinkEstimate(rate_bytes_per_s=125_000, measured_at_s=0.0, is_current=True)
    heartbeat.on_progress(beat, link, 0.0)
    probes_s = []
    for step in range(round(10 * duration_s)):
        link_estimate.on_request_end(link, deadline_s=0.3, was_sent=False, at_s=step / 10)
        heartbeat.plan_recheck(beat, link, (), num_others, step / 10)
        if (at_s := beat.next_ping_at_s) < (step + 1) / 10:
            heartbeat.on_ping(beat, link, at_s)
            if heartbeat.take_probe(beat, link, num_others, at_s):
                probes_s.append(at_s)
                link.measured_at_s = at_s
    return probes_s


@pytest.mark.parametrize(
    ("duration_s", "arguments", "pause_s"),
    [
        pytest.param(60, {}, 0.35, id="at first"),
        pytest.param(1200, {}, 5.0, id="a link that stays slow"),
        pytest.param(60, {"probe_pause_s": 3.0}, 3.0, id="a traffic budget"),
        pytest.param(60, {"num_others": 7}, 30 * 4096 / 125_000, id="a fleet"),
    ],
)
def test_the_pause_between_the_probes_of_an_avoided_link(
    duration_s: float, arguments: dict[str, float], pause_s: float
) -> None:
    *_, before_s, last_s = list_probes_s(duration_s, **arguments)
    assert last_s - before_s == pytest.approx(pause_s, abs=0.01)
