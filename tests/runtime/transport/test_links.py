"""Tests of emulated links and of the link estimator."""

from __future__ import annotations

import gzip
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.transport.link_rates import (
    GRID_S,
    TRACE_S,
    CellularRate,
    ConstantRate,
    TraceRate,
    draw_trace,
    jitter_fraction,
    one_jitter_fraction,
)
from drlctl.runtime.transport.links import EmulatedLink, LinkEstimator, RateTrace

CELLULAR = CellularRate(median_bytes_per_s=5e5)


def link(rate: object = ConstantRate(bytes_per_s=1000.0), delay_s: float = 0.1, jitter_s: float = 0.0) -> EmulatedLink:
    return EmulatedLink(rate, delay_s, jitter_s, "uplink", "up")  # type: ignore[arg-type]


@given(st.integers(0, 50), st.floats(0.0, 400.0))
def test_time_of_inverts_bytes_until(seed: int, at_s: float) -> None:
    """`time_of` inverts `bytes_until`, also when the trace repeats."""
    trace = RateTrace(draw_trace(CELLULAR, seed, "uplink", "up"))
    assert trace.time_of(trace.bytes_until(at_s)) == pytest.approx(at_s, abs=1e-6)


def test_bytes_until_is_the_integral_of_the_rate() -> None:
    """`bytes_until` is the integral of the rate, also when the trace repeats."""
    rates = draw_trace(CELLULAR, 3, "uplink", "up")
    trace = RateTrace(rates)
    assert trace.bytes_until(1.25) == pytest.approx(rates[:12].sum() * GRID_S + rates[12] * 0.05)
    assert trace.bytes_until(TRACE_S + 1.25) == pytest.approx(rates.sum() * GRID_S + trace.bytes_until(1.25))


def test_transfers_queue_behind_each_other() -> None:
    """A transfer waits for the previous one, and then takes its sending time and the delay."""
    up = link()
    first, second = up.transfer(0, 100, 5.0), up.transfer(1, 100, 5.02)
    assert first.arrives_at_s == pytest.approx(5.2)
    assert second.arrives_at_s == pytest.approx(5.3)
    assert second.sending_s == pytest.approx(0.1)


def test_a_transfer_crosses_a_change_of_rate() -> None:
    """The sending time follows a change of the rate during a transfer."""
    up = link(CELLULAR)
    up.restart(seed=4, epoch_s=100.0)
    rates = draw_trace(CELLULAR, 4, "uplink", "up")
    size = rates[0] * GRID_S / 2 + rates[1] * GRID_S / 2
    assert up.transfer(0, round(size), 100.05).sending_s == pytest.approx(GRID_S, rel=1e-3)


def test_control_messages_see_only_the_delay() -> None:
    """Control messages do not wait for transfers."""
    up = link()
    up.transfer(0, 10_000, 0.0)
    assert up.control_arrives_at_s(1.0) == pytest.approx(1.1)


def test_a_trace_that_is_not_there_is_said_when_the_link_is_made() -> None:
    """A missing trace raises an error when the link is created."""
    with pytest.raises(InvalidConfig, match="nowhere"):
        link(TraceRate(path="/nowhere/trace.jsonl"))


LINE = '{"t": [0, 1, 2], "mbps": [8, 9, 8], "tech": "5G"}'


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (LINE.replace("9", "null"), r"line 1: .*null.*mbps\[1\]"),
        (LINE + "\n" + LINE.replace("9", "NaN"), "line 2: .*malformed"),
        (LINE.replace("9", "1e999"), "line 1: .*range"),
        (LINE.replace("9", "-9"), r"mbps\[1\] = -9"),
        (LINE.replace("8, 9, 8", "8, 9"), "got 3 and 2"),
        (LINE.replace("0, 1, 2", "0, 2, 1"), r"t\[2\] = 1.0 after 2.0"),
        (LINE.replace("0, 1, 2", "1, 1, 1"), "must last"),
        (f"[{LINE}]", "line 1: .*array"),
        ("", "no line with"),
    ],
)
def test_a_trace_that_cannot_be_replayed_is_refused_with_the_place(tmp_path: Path, content: str, words: str) -> None:
    """The error for an invalid value in a trace has its line."""
    (tmp_path / "trace.jsonl").write_text(content)
    with pytest.raises(InvalidConfig, match=words):
        link(TraceRate(path=str(tmp_path / "trace.jsonl"), tech="5G"))


def test_only_the_lines_that_are_replayed_must_be_whole(tmp_path: Path) -> None:
    """Only lines for the selected technology must be valid, and of two values at the same time the later one counts."""
    (tmp_path / "trace.jsonl").write_text(LINE.replace("9", "null").replace("5G", "4G") + "\n" + LINE.replace("0, 1, 2", "0, 0, 200"))
    rates = draw_trace(TraceRate(path=str(tmp_path / "trace.jsonl"), tech="5G"), 0, "uplink", "up")
    assert set(rates.tolist()) == {9e6 / 8}


def test_a_packed_trace_that_was_cut_off_is_refused(tmp_path: Path) -> None:
    """A truncated or damaged gzip trace is refused."""
    packed = gzip.compress("\n".join([LINE] * 50).encode())
    path = tmp_path / "trace.jsonl.gz"
    for damaged in (packed[:-12], packed[:5], packed[:30] + b"\xff" + packed[31:]):
        path.write_bytes(damaged)
        with pytest.raises(InvalidConfig, match="rate trace"):
            link(TraceRate(path=str(path), tech="5G"))


def test_restart_repeats_the_episode_exactly() -> None:
    """After a restart with the same seed, the same transfers take the same time."""
    up = link(CELLULAR, jitter_s=0.02)
    runs = []
    for epoch_s in (0.0, 1000.0):
        up.restart(seed=9, epoch_s=epoch_s)
        runs.append([up.transfer(k, 5000 + k, epoch_s + 0.01 * k).arrives_at_s - epoch_s for k in range(50)])
    np.testing.assert_allclose(runs[0], runs[1], atol=1e-9)


def test_jitter_depends_on_the_request_within_its_episode() -> None:
    """Jitter depends on the request's number in its episode, not on the episode."""
    up = link(jitter_s=0.02)
    up.restart(seed=1, epoch_s=0.0)
    first = up.transfer(7, 10, 0.0).arrives_at_s
    up.restart(seed=1, epoch_s=0.0)
    assert up.transfer((33 << 20) | 7, 10, 0.0).arrives_at_s == first


@given(seed=st.integers(0, 2**63), request_id=st.integers(0, 2**20 - 1), link_name=st.sampled_from(["uplink", "wan:edge-1"]))
def test_scalar_and_vectorised_jitter_agree(seed: int, request_id: int, link_name: str) -> None:
    """The scalar and the vectorised jitter are exactly equal."""
    many = jitter_fraction(seed, link_name, "down", np.array([request_id]))
    assert one_jitter_fraction(seed, link_name, "down", request_id) == many[0]


def test_jitter_is_uniform_and_differs_between_directions() -> None:
    """Jitter is uniform in 0..1, and independent in the two directions."""
    ids = np.arange(20_000)
    up, down = jitter_fraction(3, "uplink", "up", ids), jitter_fraction(3, "uplink", "down", ids)
    assert up.mean() == pytest.approx(0.5, abs=0.01)
    assert up.var() == pytest.approx(1 / 12, rel=0.05)
    assert abs(np.corrcoef(up, down)[0, 1]) < 0.03


def test_estimator_uses_known_sending_times() -> None:
    """If the sending time is known, the estimated rate is bytes divided by that time."""
    estimator = LinkEstimator()
    estimator.on_sent(1, 1000, 0.0, sending_s=0.1)
    assert estimator.measured_at_s is None
    estimator.on_ack(1, 0.3)
    assert estimator.rate_bytes_per_s == pytest.approx(10_000)
    assert estimator.age_s(1.3) == pytest.approx(1.0)


@given(rate=st.floats(1e4, 1e7), delay_s=st.floats(0.0, 0.05), sizes=st.lists(st.integers(2000, 60000), min_size=1, max_size=8))
def test_estimator_finds_a_real_links_rate_from_acknowledgements(rate: float, delay_s: float, sizes: list[int]) -> None:
    """On a real link, the rate is estimated from pings and acknowledgements."""
    estimator = LinkEstimator()
    estimator.on_pong(2 * delay_s)
    free_s = 0.0
    arrivals = []
    for index, size in enumerate(sizes):
        estimator.on_sent(index, size, 0.0, sending_s=None)
        free_s += size / rate
        arrivals.append(free_s + 2 * delay_s)
    for index, at_s in enumerate(arrivals):
        estimator.on_ack(index, at_s)
    assert estimator.rate_bytes_per_s == pytest.approx(rate, rel=1e-3)


def test_delay_estimate_follows_the_smallest_ping() -> None:
    """A faster ping changes the estimated delay at once, and a slower one only a little."""
    estimator = LinkEstimator()
    for round_trip_s in (0.04, 0.10, 0.02):
        estimator.on_pong(round_trip_s)
    assert estimator.delay_s == pytest.approx(0.01)


def test_small_payloads_do_not_replace_a_recent_rate_of_a_real_link() -> None:
    """One packet passes a slow link's token bucket at once.  A slow one asks for a probe."""
    estimator = LinkEstimator()
    for at_s, num_bytes, duration_s, rate, has_dropped in (
        (0, 5000, 0.05, 1e5, False),
        (1, 500, 0.0001, 1e5, False),
        (2, 500, 0.1, 1e5, True),
        (11, 500, 0.1, 1e5, True),
        (12, 500, 0.1, 5e3, True),
    ):
        estimator.on_sent(1, num_bytes, at_s, None)
        estimator.on_ack(1, at_s + duration_s)
        assert (estimator.rate_bytes_per_s, estimator.has_dropped) == (pytest.approx(rate), has_dropped)


def estimates(times_s: list[float], jitter_s: float = 0.005) -> list[float]:
    """The estimated sending times of 15 kB after payloads that took these, three a second, with round trips around 30 ms."""
    rng, estimator, found = np.random.default_rng(0), LinkEstimator(), []
    for number, sending_s in enumerate(times_s):
        for _ in range(3):
            estimator.on_pong(0.03 + rng.uniform(-jitter_s, jitter_s))
        estimator.on_pong(0.03 + sending_s, was_alone=False)
        estimator.on_sent(number, 15_000, number / 3, None)
        estimator.on_ack(number, number / 3 + sending_s + 0.03 + rng.uniform(-jitter_s, jitter_s))
        found.append(15_000 / estimator.rate_bytes_per_s)
    return found


@pytest.mark.parametrize("sending_s", [0.006, 0.024, 0.12])
def test_jitter_is_averaged_away(sending_s: float) -> None:
    ratios = np.array(estimates([sending_s] * 500)[30:]) / sending_s
    assert np.mean(abs(np.log(ratios)) < np.log(1.5)) > 0.9
    assert np.median(ratios) == pytest.approx(1, abs=0.1)


@pytest.mark.parametrize(
    ("then_s", "expected_s"),
    [([0.22, 0.02], [0.02, 0.02]), ([0.22, 0.22], [0.02, 0.22]), ([0.32], [0.02]), ([0.34], [0.34]), ([0.002], [0.002])],
    ids=["a lost packet", "a drop", "at most a lost packet", "more than that", "a rise"],
)
def test_a_sudden_change_counts_unless_one_lost_packet_explains_it(then_s: list[float], expected_s: list[float]) -> None:
    assert estimates([0.02] * 20 + then_s, jitter_s=0.0)[20:] == pytest.approx(expected_s)


def test_round_trips_behind_a_full_buffer_are_forgotten_when_it_has_drained() -> None:
    estimator = LinkEstimator()
    for round_trip_s in [2.0] * 100 + [0.03] * 2:
        estimator.on_pong(round_trip_s)
    estimator.on_sent(1, 15_000, 0.0, None)
    estimator.on_ack(1, 0.15)
    assert estimator.rate_bytes_per_s == pytest.approx(125_000)
