"""Tests of a sender's estimates of a link."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.core.peers import link_estimate
from drlctl.runtime.core.peers.congestion import Congestion
from drlctl.runtime.core.peers.link_estimate import (
    LinkEstimate,
    Transfer,
    convert_deadline_s,
    date_receipt,
    estimate_sending_s,
    estimate_until_ack_s,
    estimate_until_sent_s,
    expect_queue,
    on_ack,
    on_pong,
)


def measured() -> LinkEstimate:
    """500 kB/s and a round trip of 20 ms, with an acknowledgement in time at 1.22 s."""
    link = LinkEstimate()
    on_pong(link, 0.02, was_alone=True)
    on_ack(link, Transfer(100_000, 1.0), 1.22)
    return link


def test_an_acknowledgement_is_late_by_hand() -> None:
    """It is due after the round trip and the sending time, and that of a queued payload one sending
    time after the one before.
    """
    link = measured()
    assert [
        expect_queue(link, [Transfer(100_000, 1.0)], at_s)[1] for at_s in (1.4, 1.5)
    ] == pytest.approx([0.0, 0.08])
    assert [
        expect_queue(link, [Transfer(100_000, 2.0)], at_s)[1] for at_s in (2.2, 2.3)
    ] == pytest.approx([0.0, 0.08])
    assert expect_queue(link, [], 9.0) == (0.0, 0.0)


def test_only_what_has_not_left_counts_as_a_wait() -> None:
    link, transfers = measured(), [Transfer(50_000, 1.3), Transfer(50_000, 1.35)]
    assert [
        estimate_until_sent_s(link, transfers, at_s) for at_s in (1.35, 1.45, 1.51)
    ] == pytest.approx([0.15, 0.05, 0.0])
    assert estimate_until_ack_s(link, transfers, 25_000, 1.45) == pytest.approx(0.05 + 0.05 + 0.02)


def test_a_deadline_is_converted_to_the_clock_of_the_peer() -> None:
    """What the peer sends at 500 s on its clock arrives here at 2 s."""
    link = measured()
    date_receipt(link, 500.0, 0, 2.0)
    assert convert_deadline_s(link, 3.0, response_s=0.1, slack_s=0.5) == pytest.approx(500.9)
    assert convert_deadline_s(link, 3.0, response_s=9.0, slack_s=0.5) == pytest.approx(500.75)


def test_pings_behind_uploads_do_not_lengthen_the_delay() -> None:
    link = LinkEstimate()
    on_pong(link, 0.04, was_alone=True)
    for _ in range(50):
        on_pong(link, 0.1, was_alone=False)
    assert link.delay_s == 0.02


@given(
    rate=st.floats(1e4, 1e7),
    delay_s=st.floats(0.0, 0.05),
    sizes=st.lists(st.integers(2000, 60000), min_size=1, max_size=8),
)
def test_the_rate_comes_from_acknowledgements(
    rate: float, delay_s: float, sizes: list[int]
) -> None:
    """The rate is estimated from pings and acknowledgements."""
    link = LinkEstimate()
    on_pong(link, 2 * delay_s, was_alone=True)
    free_s = 0.0
    arrivals = []
    for size in sizes:
        free_s += size / rate
        arrivals.append(free_s + 2 * delay_s)
    for size, at_s in zip(sizes, arrivals, strict=True):
        on_ack(link, Transfer(size, 0.0), at_s)
    assert link.rate_bytes_per_s == pytest.approx(rate, rel=1e-3)


def test_delay_estimate_follows_the_smallest_ping() -> None:
    """A faster ping changes the estimated delay at once, and a slower one only a little."""
    link = LinkEstimate()
    for round_trip_s in (0.04, 0.10, 0.02):
        on_pong(link, round_trip_s, was_alone=True)
    assert link.delay_s == pytest.approx(0.01)


def test_small_payloads_do_not_replace_a_recent_rate() -> None:
    """One packet passes a slow link's token bucket at once. A slow one asks for a probe."""
    link = LinkEstimate()
    for at_s, num_bytes, duration_s, rate, has_dropped in (
        (0, 5000, 0.05, 1e5, False),
        (1, 500, 0.0001, 1e5, False),
        (2, 500, 0.1, 1e5, True),
        (11, 500, 0.2, 1e5, True),
        (12, 500, 0.2, 2.5e3, True),
    ):
        on_ack(link, Transfer(num_bytes, at_s), at_s + duration_s)
        assert (link.rate_bytes_per_s, link.has_dropped) == (pytest.approx(rate), has_dropped)


def test_scheduling_delays_of_single_packets_do_not_make_a_lan_slow() -> None:
    """A device with rare requests seldom probes, so its next large request would stay local."""
    link = LinkEstimate()
    on_ack(link, Transfer(100_000, 0.0), 0.004)
    for at_s in range(15, 60, 5):
        on_ack(link, Transfer(469, at_s), at_s + 0.03)
    assert link.rate_bytes_per_s == pytest.approx(25e6)


def estimates(times_s: list[float], jitter_s: float = 0.005) -> list[float]:
    """The estimated sending times of 15 kB after payloads that took these, three a second, with
    round trips around 30 ms.
    """
    rng, link, found = np.random.default_rng(0), LinkEstimate(), []
    for number, sending_s in enumerate(times_s):
        for _ in range(3):
            on_pong(link, 0.03 + rng.uniform(-jitter_s, jitter_s), was_alone=True)
        on_pong(link, 0.03 + sending_s, was_alone=False)
        on_ack(
            link,
            Transfer(15_000, number / 3),
            number / 3 + sending_s + 0.03 + rng.uniform(-jitter_s, jitter_s),
        )
        found.append(15_000 / link.rate_bytes_per_s)
    return found


@pytest.mark.parametrize("sending_s", [0.006, 0.024, 0.12])
def test_jitter_is_averaged_away(sending_s: float) -> None:
    ratios = np.array(estimates([sending_s] * 500)[30:]) / sending_s
    assert np.mean(abs(np.log(ratios)) < np.log(1.5)) > 0.9
    assert np.median(ratios) == pytest.approx(1, abs=0.1)


@pytest.mark.parametrize(
    ("then_s", "expected_s"),
    [
        ([0.22, 0.02], [0.02, 0.02]),
        ([0.22, 0.22], [0.02, 0.22]),
        ([0.32], [0.02]),
        ([0.34], [0.34]),
        ([0.002], [0.002]),
    ],
    ids=["a lost packet", "a drop", "at most a lost packet", "more than that", "a rise"],
)
def test_a_sudden_change_counts_unless_one_lost_packet_explains_it(
    then_s: list[float], expected_s: list[float]
) -> None:
    assert estimates([0.02] * 20 + then_s, jitter_s=0.0)[20:] == pytest.approx(expected_s)


def test_round_trips_behind_a_full_buffer_are_forgotten_when_it_has_drained() -> None:
    link = LinkEstimate()
    for round_trip_s in [2.0] * 100 + [0.03] * 2:
        on_pong(link, round_trip_s, was_alone=True)
    on_ack(link, Transfer(15_000, 0.0), 0.15)
    assert link.rate_bytes_per_s == pytest.approx(125_000)


@pytest.mark.parametrize("pause_s", [0.25, 2.0, 5.0])
def test_one_probe_corrects_the_rate_of_an_outage(pause_s: float) -> None:
    """No request uses a link that seems so slow, so the next sample comes only seconds later."""
    link = measured()
    on_ack(link, Transfer(18_000, 2.0), 10.0)
    assert link.rate_bytes_per_s < 3000
    on_ack(link, Transfer(4096, 10.0 + pause_s), 10.0 + pause_s + 0.02 + 4096 / 500_000)
    assert link.rate_bytes_per_s == pytest.approx(500_000, rel=0.05)


def test_a_larger_payload_needs_longer_but_not_a_second_round_trip() -> None:
    link = LinkEstimate(delay_s=0.025, last_bytes=50_000, last_s=0.5, acknowledged_at_s=1.0)
    assert [estimate_sending_s(link, size, 1.0) for size in (25_000, 100_000)] == pytest.approx(
        [0.25, 0.9]
    )


@pytest.mark.parametrize(("round_trip_s", "is_paused"), [(0.045, False), (0.1, True)])
def test_a_ping_that_meets_no_queue_ends_a_pause(round_trip_s: float, *, is_paused: bool) -> None:
    link = LinkEstimate()
    on_pong(link, 0.04, was_alone=True)
    link.congestion.paused_until_s = 5.0
    on_pong(link, round_trip_s, was_alone=True)
    assert (link.congestion.paused_until_s == 5.0) == is_paused


def test_responses_that_queue_on_the_downlink_must_leave_earlier() -> None:
    """An empty message takes 2 s by the difference of the clocks, and each response 30 ms more."""
    link = measured()
    date_receipt(link, 0.0, 0, 2.0)
    for _ in range(100):
        date_receipt(link, 0.0, 5000, 2.03)
    assert convert_deadline_s(link, 3.0, response_s=0.005, slack_s=0.5) == pytest.approx(
        0.97, abs=1e-4
    )


def test_round_trips_are_smoothed_as_in_tcp() -> None:
    link = LinkEstimate()
    for round_trip_s in (0.04, 0.12, 0.13):
        on_pong(link, round_trip_s, was_alone=True)
    assert (link.round_trip_s, link.deviation_s, link.delay_s) == pytest.approx(
        (0.06, 0.035, 0.02415)
    )


@pytest.mark.parametrize(
    ("num_bytes", "at_s", "expected"),
    [
        pytest.param(60_000, 2.2, (45_000, 0.125), id="a similar one is averaged"),
        pytest.param(40_000, 1.15, (40_000, 0.0875), id="it has waited for the last one"),
        pytest.param(19_000, 2.2, (40_000, 0.1), id="a much smaller one is ignored"),
        pytest.param(90_000, 2.2, (90_000, 0.2), id="a much larger one starts anew"),
        pytest.param(19_000, 13.0, (40_000, 0.1), id="the measurement lasts for 12 s"),
        pytest.param(19_000, 13.2, (19_000, 0.2), id="and no longer"),
    ],
)
def test_responses_measure_the_downlink(
    num_bytes: int, at_s: float, expected: tuple[float, float]
) -> None:
    link = LinkEstimate()
    link_estimate.on_response(link, 40_000, 1.0, 1.1)
    link_estimate.on_response(link, num_bytes, at_s - 0.2, at_s)
    assert (link.response_bytes, link.response_s) == pytest.approx(expected)


@pytest.mark.parametrize(("took_s", "outdated_at_s"), [(0.2, 10.5), (5.0, 12.1)])
def test_a_slow_link_is_doubted_later_than_a_fast_one(took_s: float, outdated_at_s: float) -> None:
    link = LinkEstimate(is_current=True, last_s=took_s, response_s=took_s)
    link.acknowledged_at_s = link.answered_at_s = link.measured_at_s = 10.0
    assert not link_estimate.doubt(link, outdated_at_s - 0.01)
    assert link_estimate.doubt(link, outdated_at_s + 0.01)
    assert (link.response_s, link_estimate.needs_probe(link, 0, outdated_at_s)) == (
        took_s / 2,
        True,
    )


@pytest.mark.parametrize(
    ("fields", "num_others", "after_s"),
    [
        ({"is_current": True}, 0, 5.0),
        ({"is_current": True, "has_dropped": True}, 0, 0.25),
        ({"congestion": Congestion(window=2)}, 8, 0.8),
        ({"congestion": Congestion(window=2)}, 99, 2.5),
    ],
)
def test_when_a_probe_is_due(fields: dict[str, Any], num_others: int, after_s: float) -> None:
    link = LinkEstimate(measured_at_s=0.0, **fields)
    assert [
        link_estimate.needs_probe(link, num_others, after_s * each) for each in (0.99, 1.01)
    ] == [0, 1]


def test_a_drifting_clock_is_followed_and_small_replies_queue_only_behind_large_ones() -> None:
    link = LinkEstimate()
    date_receipt(link, 0.0, 0, 2.0)
    assert date_receipt(link, 99.9, 5000, 102.0) == pytest.approx(101.95)
    assert link.mean_down_s == pytest.approx(0.05 / 8)
    for answered_at_s, empty_at_s in ((101.5, 101.95), (100.5, 102.0)):
        link.answered_at_s = answered_at_s
        assert date_receipt(link, 99.9, 100, 102.0) == pytest.approx(empty_at_s)


def test_jitter_does_not_grow_with_a_payload_but_allows_a_longer_backlog() -> None:
    link = LinkEstimate(delay_s=0.025, last_bytes=8000, last_s=0.5, acknowledged_at_s=1.0)
    link.filter.deviation_s = 0.008
    assert estimate_sending_s(link, 80_000, 1.0) == 0.5
    assert link_estimate.compute_lead_s(link) == pytest.approx(0.04)


def test_work_leaves_at_the_rate_and_is_not_overdue_before_its_reply() -> None:
    link = measured()
    assert expect_queue(link, [Transfer(100_000, 2.0)], 2.1) == (100_000, 0)
    assert expect_queue(link, [Transfer(100_000, 2.0, 3.0)], 2.1) == pytest.approx((50_000, 0))
    assert expect_queue(link, [Transfer(100_000, 2.0, 3.0)], 3.5) == (0, 0.5)
    on_ack(link, Transfer(100_000, 0.0), 1.2)
    assert link == measured(), "an acknowledgement from before the last one measures nothing"


def test_a_new_link_forgets_the_congestion_and_the_downlink() -> None:
    link = LinkEstimate(is_current=True, has_dropped=True, response_s=1.0, abandoned_until_s=9.0)
    link.congestion = Congestion(window=1, base_s=1, excess=1, error_s=1, miss_share=1)
    link_estimate.forget_rate(link)
    assert link == LinkEstimate()


def test_probes_grow_rare_if_a_token_bucket_lets_small_payloads_pass_at_once() -> None:
    link = LinkEstimate()
    probes_s = []
    for step in range(300):
        at_s = step / 10
        if link_estimate.needs_probe(link, 0, at_s):
            probes_s.append(at_s)
            on_ack(link, Transfer(5000, at_s), at_s + 0.04)
        else:
            on_ack(link, Transfer(1400, at_s), at_s + 0.0001)
    assert probes_s[1] < 0.5
    assert probes_s[-1] - probes_s[-2] > 5
    assert link.rate_bytes_per_s == pytest.approx(125_000)


@pytest.mark.parametrize(
    ("round_trips_s", "is_new_route"), [((0.3, 0.302, 0.299), True), ((0.1, 0.2, 0.3), False)]
)
def test_a_longer_route_is_followed_at_once_but_a_growing_queue_is_not(
    round_trips_s: tuple[float, ...], *, is_new_route: bool
) -> None:
    link = LinkEstimate()
    for round_trip_s in (0.01,) * 20 + round_trips_s:
        on_pong(link, round_trip_s, was_alone=True)
    on_ack(link, Transfer(5000, 0.0), 0.304)

    assert (link.delay_s > 0.14) == is_new_route
    assert (link.rate_bytes_per_s == pytest.approx(1e6)) == is_new_route
