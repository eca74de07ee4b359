"""The counts and latency percentiles of the dashboard, which add up over any range of time."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

import msgspec
import numpy as np
from msgspec.structs import astuple

from drlctl.runtime.messages import DeviceReport, Ended, Status
from drlctl.runtime.messages.feedback import ComparisonTotals

BUCKETS_S = np.array(
    [float(f"{digits}e{power}") for power in range(-5, 4) for digits in range(10, 100)] + [math.inf]
)
"""The upper bounds of a latency histogram: all times with two digits, from 0.1 ms to a day.

So rounding up moves no latency beyond an SLO with two digits.
"""


class Counts(msgspec.Struct, frozen=True):
    """Numbers of requests, including overdue ones and those that reports leave out."""

    num_on_time: int = 0
    num_missed: int = 0
    num_estimated: int = 0
    """Those of both kinds whose devices report `ComparisonTotals`. Its fields follow."""
    num_device_only: int = 0
    num_server_only: int = 0
    num_responses: int = 0
    num_exact: int = 0


def read_totals(report: DeviceReport) -> Counts | None:
    """What a device has counted since its start; None for a version without totals."""
    if report.slo_totals is None:
        return None
    if not isinstance(report.comparison_totals, ComparisonTotals):
        return Counts(*report.slo_totals)
    return Counts(*report.slo_totals, sum(report.slo_totals), *astuple(report.comparison_totals))


def count_ended(ended: Sequence[Ended]) -> Counts:
    """The counts that follow from reported requests alone."""
    num_on_time = sum(each.status == "ok" for each in ended)
    return Counts(num_on_time, len(ended) - num_on_time)


def subtract_counts(later: Counts, earlier: Counts) -> Counts:
    """What was added between two totals. A device may report any numbers, but takes none away."""
    pairs = zip(astuple(later), astuple(earlier), strict=True)
    return Counts(*(max(0, now - before) for now, before in pairs))


def sum_counts(counts: Iterable[Counts]) -> Counts:
    """The sum of each field."""
    return Counts(*map(sum, zip(*map(astuple, counts), strict=True)))


def build_histograms(ended: Sequence[Ended], counts: Counts) -> np.ndarray:
    """The number of responses in each of BUCKETS_S, with a row for those on time and the late ones.

    `ended` may be a sample of the counted requests. Those on time are scaled up, because devices
    sample just when their link is bad.
    """

    def count_latencies(status: Status) -> np.ndarray:
        latencies_s = [each.latency_s for each in ended if each.status == status]
        return np.bincount(np.searchsorted(BUCKETS_S, latencies_s), minlength=len(BUCKETS_S))

    on_time = count_latencies("ok")
    scale = max(1.0, counts.num_on_time / max(1, on_time.sum()))
    return np.stack([scale * on_time, count_latencies("late")])


def find_percentiles_s(histograms: np.ndarray, counts: Counts) -> list[float]:
    """p50 and p99 of all counted requests; empty if they are unknown.

    A miss without a reported response counts as infinitely slow. It may have failed, or still wait.
    """
    on_time, late = histograms
    if counts.num_on_time and not on_time.any():
        return []

    ranks = (on_time + late).cumsum()
    ranks[-1] += max(0, counts.num_missed - late.sum())
    if not ranks[-1]:
        return []
    return BUCKETS_S[np.searchsorted(ranks, (0.5 * ranks[-1], 0.99 * ranks[-1]))].tolist()
