"""Tests of emulated links and their model of TCP."""

from __future__ import annotations

import gzip
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.transport.emulated_link import EmulatedLink, draw_rates
from drlctl.runtime.transport.link_rates import (
    GRID_S,
    TRACE_S,
    CellularRate,
    ConstantRate,
    RateConfig,
    TraceRate,
    draw_trace,
)
from drlctl.runtime.transport.tcp_model import (
    FIRST_WINDOW_BYTES,
    PACKET_BYTES,
    Line,
    compute_sent_at_s,
    hash_to_fraction,
)

CELLULAR = CellularRate(median_bytes_per_s=5e5)
SLOW, INSTANT = ConstantRate(bytes_per_s=1000.0), ConstantRate(bytes_per_s=1e12)


def link(
    rate: RateConfig = SLOW, delay_s: float = 0.1, jitter_s: float = 0.0, loss: float = 0.0
) -> EmulatedLink:
    return EmulatedLink(rate, Line(delay_s, jitter_s, loss), "uplink", "up", period_s=0.1)


@given(st.integers(0, 50), st.floats(0.0, 300.0), st.floats(0.0, 300.0))
def test_the_sent_bytes_are_the_integral_of_the_rate(
    seed: int, start_s: float, duration_s: float
) -> None:
    """Also when the trace repeats."""
    trace, rates = draw_rates(CELLULAR, seed, "uplink", "up", 0.0)
    sent_bytes = np.cumsum([0.0, *np.tile(rates, 6) * GRID_S])
    before, after = np.interp(
        [start_s, start_s + duration_s], np.linspace(0, 6 * TRACE_S, len(sent_bytes)), sent_bytes
    )
    assert compute_sent_at_s(trace, rates.tolist(), after - before, start_s) == pytest.approx(
        start_s + duration_s, abs=1e-6
    )


def test_messages_queue_behind_each_other() -> None:
    """Each waits for the previous one, and then takes its sending time and the delay.

    A control message has 100 bytes.
    """
    up = link()
    assert [
        up.send_payload(0, 100, 5.0),
        up.send_payload(1, 200, 5.02),
        up.send_control(5.03),
    ] == pytest.approx([5.2, 5.4, 5.5])


@pytest.mark.parametrize(
    ("num_windows", "round_trips"), [(1, 0), (1.1, 1), (3, 1), (3.1, 2), (7.1, 3)]
)
def test_the_window_doubles_with_each_round_trip(num_windows: float, round_trips: int) -> None:
    up = link(INSTANT)
    up.send_control(0.0)
    assert up.send_payload(0, round(num_windows * FIRST_WINDOW_BYTES), 60.0) == pytest.approx(
        60.1 + 0.2 * round_trips
    )


@pytest.mark.parametrize(("period_s", "round_trips"), [(0.1, 0), (0.6, 1)])
def test_the_window_shrinks_in_a_pause_unless_heartbeats_are_frequent(
    period_s: float, round_trips: int
) -> None:
    up = link(INSTANT)
    for at_s in np.arange(0, 10, period_s).tolist():
        up.send_control(at_s)
    assert up.send_payload(1, 20_000, 10.0) == pytest.approx(10.1 + 0.2 * round_trips)


def test_loss_delays_some_payloads_and_limits_the_rate() -> None:
    """Five packets at 2 % loss: 9.6 % lose one, 2 % the last.

    The window has 0.93 / sqrt(0.02) = 6.6 packets.
    """
    up = link(INSTANT, loss=0.02)
    late = np.array(
        [
            up.send_payload(k, 5 * round(PACKET_BYTES), 10.0 * k) - 10.0 * k - 0.1
            for k in range(20_000)
        ]
    ).round(3)
    assert [np.mean(late == 0.2), np.mean(late == 0.6)] == pytest.approx([0.076, 0.02], rel=0.15)
    assert link(INSTANT, loss=0.02).send_payload(
        0, 658 * round(PACKET_BYTES), 0.0
    ) == pytest.approx(100 * 0.2, abs=0.8)


def test_jitter_does_not_change_the_order() -> None:
    up = link(INSTANT, jitter_s=0.05)
    arrivals_s = [
        up.send_control(k / 200) if k % 2 else up.send_payload(k, 10, k / 200) for k in range(200)
    ]
    assert arrivals_s == sorted(arrivals_s)


def test_an_episode_can_begin_in_an_outage(tmp_path: Path) -> None:
    """Its probe passes before time zero."""
    (tmp_path / "trace.jsonl").write_text('{"t": [0, 60, 120], "mbps": [0, 16, 16]}')
    rate = TraceRate(path=str(tmp_path / "trace.jsonl"))
    up = link(rate)
    up.restart(
        next(seed for seed in range(99) if draw_trace(rate, seed, "uplink", "up")[:20].max() < 10),
        zero_s=10.0,
    )
    assert up.send_payload(-1, 4096, 9.5) < 10.0
    assert up.send_payload(-2, 4096, 10.0) > 12.0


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
def test_a_trace_that_cannot_be_replayed_is_refused_with_the_place(
    tmp_path: Path, content: str, words: str
) -> None:
    """The error for an invalid value in a trace has its line."""
    (tmp_path / "trace.jsonl").write_text(content)
    with pytest.raises(InvalidConfig, match=words):
        link(TraceRate(path=str(tmp_path / "trace.jsonl"), tech="5G"))


def test_only_the_lines_that_are_replayed_must_be_whole(tmp_path: Path) -> None:
    """Only lines for the selected technology must be valid, and of two values at the same time the
    later one counts.
    """
    (tmp_path / "trace.jsonl").write_text(
        LINE.replace("9", "null").replace("5G", "4G") + "\n" + LINE.replace("0, 1, 2", "0, 0, 200")
    )
    rates = draw_trace(TraceRate(path=str(tmp_path / "trace.jsonl"), tech="5G"), 0, "uplink", "up")
    assert set(rates.tolist()) == {9e6 / 8}


def test_a_packed_trace_that_was_cut_off_is_refused(tmp_path: Path) -> None:
    """A truncated or damaged gzip trace is refused."""
    packed = gzip.compress("\n".join([LINE] * 50).encode())
    path = tmp_path / "trace.jsonl.gz"
    for damaged in (packed[:-12], packed[:5], packed[:30] + b"\xff" + packed[31:]):
        path.write_bytes(damaged)
        with pytest.raises(InvalidConfig, match=r"cannot read .*trace.jsonl.gz"):
            link(TraceRate(path=str(path), tech="5G"))


def test_restart_repeats_the_episode_exactly() -> None:
    """After a restart with the same seed, the same transfers take the same time."""
    up = link(CELLULAR, jitter_s=0.02, loss=0.02)
    runs = []
    for zero_s in (0.0, 1000.0):
        up.restart(seed=9, zero_s=zero_s)
        runs.append(
            [up.send_payload(k, 5000 + 500 * k, zero_s + 0.01 * k) - zero_s for k in range(50)]
        )
    np.testing.assert_allclose(runs[0], runs[1], atol=1e-9)


def test_jitter_depends_on_the_request_within_its_episode() -> None:
    """Jitter depends on the request's number in its episode, not on the episode."""
    up = link(jitter_s=0.02)
    up.restart(seed=1, zero_s=0.0)
    first = up.send_payload(7, 10, 0.0)
    up.restart(seed=1, zero_s=0.0)
    assert up.send_payload((33 << 20) | 7, 10, 0.0) == first


def test_random_fractions_are_uniform_and_independent() -> None:
    one, other = (
        np.array([hash_to_fraction(salt, 4 * key) for key in range(20_000)]) for salt in (3, 4)
    )
    assert one.mean() == pytest.approx(0.5, abs=0.01)
    assert one.var() == pytest.approx(1 / 12, rel=0.05)
    assert abs(np.corrcoef([one[1:], one[:-1], other[1:]]) - np.eye(3)).max() < 0.03
