"""Trends: moving averages of what a device has observed at its last requests.

The averages count requests, not seconds, so they suit a video stream as well as a sensor with one
request a minute. Those of gaps and rates are geometric, so that one long pause changes little. The
compiled simulator compiles `advance_averages`.
"""

from __future__ import annotations

import math
from typing import Any

from drlctl.runtime.messages import Trends

# The tuning constants are judgements, and do not come from measurements.
ARRIVAL_SMOOTHING_S = 1.0
"""The time constant T of an observation's `arrival_rate_per_s`.

At each arrival, rate <- rate * exp(-gap / T) + 1 / T. The rate is thus roughly the number of
requests in the last second, which shows bursts.
"""
LONG = 32
"""The number of requests that the averages span. The first requests all have the same weight.

With far fewer they would show noise, and with far more they would lag behind a change of the site.
"""
SHORT = 4
"""The number of requests that the average of the recent gaps spans.

It is far below LONG, so that the two averages differ soon after a burst begins or ends.
"""
LEAST_GAP_S = 1e-4
"""Added to each gap, because a geometric mean never leaves zero.

It is small enough to leave the gaps of ordinary workloads almost unchanged.
"""
LEAST_RATE_BYTES_PER_S = 1e-6
"""Added to each rate for the same reason. It is far below the rate of any working link."""
LARGEST_REPORT = 20.0
"""The cap on loads, and on backlogs in seconds.

It keeps one report of a broken edge from staying in the mean for long. An edge that is merely
overloaded sheds requests well before it reports this much.
"""


def advance_trends(
    before: Trends,
    gap_s: float,
    rate_bytes_per_s: float,
    edge_backlog_s: float,
    neighbours_load: float,
) -> Trends:
    """The trends with one more request, which comes `gap_s` after the last.

    The first request has no gap: pass its deadline.
    """
    gap_s, recent_gap_s, rate, spread, backlog_s, load = advance_averages(
        before, gap_s, rate_bytes_per_s, edge_backlog_s, neighbours_load
    )
    return Trends(
        num_requests=before.num_requests + 1,
        gap_s=gap_s,
        recent_gap_s=recent_gap_s,
        uplink_bytes_per_s=rate,
        uplink_spread=spread,
        edge_backlog_s=backlog_s,
        neighbours_load=load,
    )


def advance_averages(
    before: Any,
    gap_s: float,
    rate_bytes_per_s: float,
    edge_backlog_s: float,
    neighbours_load: float,
) -> tuple[float, ...]:
    """The averages of `advance_trends`, in the order of their fields.

    `before` has the fields of Trends.
    """
    num = before.num_requests + 1
    weight = 1 / min(num, LONG)
    # There is one gap fewer than requests, so the first real gap replaces the deadline.
    of_gap = 1 / min(max(num - 1, 1), LONG)
    gap_s = gap_s + LEAST_GAP_S
    rate = rate_bytes_per_s + LEAST_RATE_BYTES_PER_S
    of_recent = max(of_gap, 1 / SHORT)
    mean_rate = _blend_geometric(before.uplink_bytes_per_s, rate, weight)
    spread = abs(rate - mean_rate) / (rate + mean_rate)
    return (
        _blend_geometric(before.gap_s, gap_s, of_gap),
        _blend_geometric(before.recent_gap_s, gap_s, of_recent),
        mean_rate,
        _blend_arithmetic(before.uplink_spread, spread, weight),
        _blend_arithmetic(before.edge_backlog_s, min(edge_backlog_s, LARGEST_REPORT), weight),
        _blend_arithmetic(before.neighbours_load, min(neighbours_load, LARGEST_REPORT), weight),
    )


def _blend_arithmetic(mean: float, value: float, weight: float) -> float:
    return mean + weight * (value - mean)


def _blend_geometric(mean: float, value: float, weight: float) -> float:
    return math.pow(mean, 1 - weight) * math.pow(value, weight)
