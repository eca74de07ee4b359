"""Tests of a sender's estimates of a link."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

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
