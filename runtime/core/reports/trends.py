"""Trends: moving averages of what a device has observed at its last requests.

The averages count requests, not seconds, so they suit a video stream as well as a sensor with one
request a minute. Those of gaps and rates are geometric, so that one long pause changes little. The
compiled simulator compiles `advance_averages`.
"""

from __future__ import annotations

import math
from typing import Any

from drlctl.runtime.messages import Trends

ARRIVAL_SMOOTHING_S = 1.0
"""Time constant T of an observation's `arrival_rate_per_s`: rate <- rate * exp(-gap / T) + 1 / T at
each arrival.
"""
LONG, SHORT = 32, 4
"""Numbers of requests that the averages span. The first requests all have the same weight."""
LEAST_GAP_S, LEAST_RATE_BYTES_PER_S = 1e-4, 1e-6
"""Added to gaps and rates, because a geometric mean never leaves zero."""
LARGEST_REPORT = 20.0
"""Cap on loads, and on backlogs in seconds, so that one report of a broken edge does not stay in
the mean for long.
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
    mean_rate = math.pow(before.uplink_bytes_per_s, 1 - weight) * math.pow(rate, weight)
    spread = abs(rate - mean_rate) / (rate + mean_rate)
    return (
        math.pow(before.gap_s, 1 - of_gap) * math.pow(gap_s, of_gap),
        math.pow(before.recent_gap_s, 1 - of_recent) * math.pow(gap_s, of_recent),
        mean_rate,
        before.uplink_spread + weight * (spread - before.uplink_spread),
        before.edge_backlog_s
        + weight * (min(edge_backlog_s, LARGEST_REPORT) - before.edge_backlog_s),
        before.neighbours_load
        + weight * (min(neighbours_load, LARGEST_REPORT) - before.neighbours_load),
    )
