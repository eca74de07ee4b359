"""The counts and latency percentiles of the dashboard, which add up over any range of time."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec
import numpy as np
from msgspec.structs import astuple

from drlctl.runtime.messages import DeviceReport, Ended, Status
from drlctl.runtime.messages.feedback import ComparisonTotals, ReleaseTotals

BUCKETS_S = np.array(
    [float(f"{digits}e{power}") for power in range(-5, 4) for digits in range(10, 100)] + [math.inf]
)
"""The upper bounds of a latency histogram: all times with two digits, from 0.1 ms to a day."""


class Counts(msgspec.Struct, frozen=True):
    """Numbers of requests, including overdue ones and those that reports leave out."""

    num_on_time: int = 0
    num_missed: int = 0
    num_estimated: int = 0
    """Those of both kinds whose devices estimate the baselines. See `ReleaseTotals`."""
    num_device_only: int = 0
    num_server_only: int = 0
    num_responses: int = 0
    num_exact: int = 0


class Terms(NamedTuple):
    """The release and the SLO under which a device has counted a request."""

    release: int
    """0 if the device does not tell."""
    slo_s: float


UNTOLD = Terms(0, 0.0)


class Tally(NamedTuple):
    """The figures of some requests, in a form that adds up."""

    counts: Counts
    histograms: np.ndarray
    """The responses in each of BUCKETS_S, with a row for those on time and one for the late."""
    slowest_on_time_s: float
    num_labelled: int
    """Responses to requests that came with a label."""
    num_wrong: int


def read_totals(report: DeviceReport) -> dict[Terms, Counts] | None:
    """What a device has counted since its start; None for a version without totals."""
    if report.release_totals is not msgspec.UNSET:
        return {Terms(each.release, each.slo_s): _to_counts(each) for each in report.release_totals}
    if report.slo_totals is None:
        return None
    if not isinstance(report.comparison_totals, ComparisonTotals):
        return {UNTOLD: Counts(*report.slo_totals)}

    estimates = astuple(report.comparison_totals)
    return {UNTOLD: Counts(*report.slo_totals, sum(report.slo_totals), *estimates)}


def _to_counts(totals: ReleaseTotals) -> Counts:
    return Counts(
        num_on_time=totals.num_on_time,
        num_missed=totals.num_missed,
        num_estimated=totals.num_on_time + totals.num_missed,
        num_device_only=totals.num_device_only,
        num_server_only=totals.num_server_only,
        num_responses=totals.num_responses,
        num_exact=totals.num_exact,
    )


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


def build_tally(ended: Sequence[Ended], counts: Counts) -> Tally:
    """The figures of counted requests, of which `ended` may be a sample.

    The latencies of those on time are scaled up, because devices sample just when their link is
    bad.
    """

    def list_latencies_s(status: Status) -> list[float]:
        return [each.latency_s for each in ended if each.status == status]

    def count_latencies(status: Status) -> np.ndarray:
        buckets = np.searchsorted(BUCKETS_S, list_latencies_s(status))
        return np.bincount(buckets, minlength=len(BUCKETS_S))

    on_time = count_latencies("ok")
    scale = max(1.0, counts.num_on_time / max(1, on_time.sum()))
    return Tally(
        counts=counts,
        histograms=np.stack([scale * on_time, count_latencies("late")]),
        slowest_on_time_s=max(list_latencies_s("ok"), default=0.0),
        num_labelled=sum(each.correct is not None for each in ended),
        num_wrong=sum(each.correct is False for each in ended),
    )


def sum_tallies(tallies: Sequence[Tally]) -> Tally:
    """The figures of all their requests."""
    return Tally(
        counts=sum_counts(each.counts for each in tallies),
        histograms=sum((each.histograms for each in tallies), np.zeros((2, len(BUCKETS_S)))),
        slowest_on_time_s=max((each.slowest_on_time_s for each in tallies), default=0.0),
        num_labelled=sum(each.num_labelled for each in tallies),
        num_wrong=sum(each.num_wrong for each in tallies),
    )


def find_percentiles_s(tally: Tally) -> list[float]:
    """p50 and p99 of all counted requests, rounded up to two digits; empty if they are unknown.

    A miss without a reported response counts as infinitely slow. It may have failed, or still wait.
    """
    on_time, late = tally.histograms
    if tally.counts.num_on_time and not on_time.any():
        return []

    ranks = (on_time + late).cumsum()
    ranks[-1] += max(0, tally.counts.num_missed - late.sum())
    if not ranks[-1]:
        return []

    percentiles_s = []
    for share in (0.5, 0.99):
        rank = share * ranks[-1]
        bucket = np.searchsorted(ranks, rank)
        latency_s = float(BUCKETS_S[bucket])

        # Rounding must not move a response that was on time beyond an SLO such as 1.25 s.
        is_on_time = on_time[bucket] > 0 and rank <= ranks[bucket] - late[bucket]
        percentiles_s.append(min(latency_s, tally.slowest_on_time_s) if is_on_time else latency_s)
    return percentiles_s
