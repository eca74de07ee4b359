"""The counts and latency percentiles of the dashboard, which add up over any range of time."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

import msgspec
import numpy as np
from msgspec.structs import astuple

from drlctl.runtime.messages import ANSWERED, DeviceReport, Ended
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
    """Those of the two above whose devices report `ComparisonTotals`, which the rest add up."""
    num_device_only: int = 0
    num_server_only: int = 0
    num_responses: int = 0
    num_exact: int = 0

    @property
    def num_requests(self) -> int:
        """All counted requests."""
        return self.num_on_time + self.num_missed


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


def build_histogram(ended: Sequence[Ended], num_requests: int) -> np.ndarray:
    """The number of requests in each of BUCKETS_S. Those without a response are in the last.

    `ended` may be a sample of `num_requests`. It is scaled up, because devices sample just when
    their link is bad.
    """
    latencies_s = [each.latency_s if each.status in ANSWERED else math.inf for each in ended]
    histogram = np.bincount(np.searchsorted(BUCKETS_S, latencies_s), minlength=len(BUCKETS_S))
    return histogram * max(1.0, num_requests / max(1, len(ended)))


def find_percentiles_s(histogram: np.ndarray) -> list[float]:
    """p50 and p99; infinite if too many requests have no response, and empty without requests."""
    ranks = histogram.cumsum()
    if not ranks[-1]:
        return []
    return BUCKETS_S[np.searchsorted(ranks, (0.5 * ranks[-1], 0.99 * ranks[-1]))].tolist()
