"""The track record of a device: how its last requests have ended, and how well it foresaw them.

The predictor knows only the usual speeds, and assumes one amount of noise for all machines. With
this record a policy can tell where that is too hopeful.

Each sum fades with every request that ends, whether or not that request adds to it. So a device
forgets a machine that it has stopped using, and tries it again. The compiled simulator compiles
this module.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from drlctl.runtime.core.reports.trends import LONG

# The tuning constants are judgements, and do not come from measurements.
KEPT = 1 - 1 / LONG
"""The share of a sum that is left after a further request."""
PRIOR_WEIGHT = 1.0
"""Each mean includes this many samples of 0, towards which it fades."""
MAX_ERROR = 1.0
"""An error counts as at most this share of the job's usual time, or of the offload's deadline.

One stall of a host then leaves little trace.
"""


@dataclass(slots=True)
class Moments:
    """Fading sums of some samples."""

    weight: float = 0.0
    total: float = 0.0
    squares: float = 0.0


@dataclass(slots=True)
class TrackRecord:
    """The samples of a device's last requests. What is faster than expected counts as 0."""

    misses: Moments = field(default_factory=Moments)
    """1 for a request that has missed its deadline, and otherwise 0."""
    jobs: Moments = field(default_factory=Moments)
    """The excess of the device's compute time over the usual one, as a share of it."""
    offloads: Moments = field(default_factory=Moments)
    """The seconds by which a server's response came later than the device had estimated."""


def add_verdict(record: TrackRecord, is_miss: bool) -> None:  # noqa: FBT001  # numba compiles it
    """Count a request that has met or missed its deadline."""
    _fade(record.misses)
    _fade(record.jobs)
    _fade(record.offloads)
    _add(record.misses, 1.0 if is_miss else 0.0)


def add_job(record: TrackRecord, took_s: float, usual_s: float) -> None:
    """Count a computation on the device."""
    if took_s > 0 and usual_s > 0:
        _add(record.jobs, max(0.0, min(took_s / usual_s - 1, MAX_ERROR)))


def add_offload(record: TrackRecord, late_s: float, deadline_s: float) -> None:
    """Count a response that came `late_s` after its estimate, or that has not come by then."""
    _add(record.offloads, max(0.0, min(late_s, MAX_ERROR * deadline_s)))


def summarise(record: TrackRecord) -> tuple[float, float, float, float, float]:
    """The fields of `RecentOutcomes` (runtime/messages/telemetry.py), in their order."""
    return (
        _compute_mean(record.misses),
        _compute_mean(record.jobs),
        _compute_deviation(record.jobs),
        _compute_mean(record.offloads),
        _compute_deviation(record.offloads),
    )


def _fade(moments: Moments) -> None:
    moments.weight *= KEPT
    moments.total *= KEPT
    moments.squares *= KEPT


def _add(moments: Moments, sample: float) -> None:
    moments.weight += 1.0
    moments.total += sample
    moments.squares += sample * sample


def _compute_mean(moments: Moments) -> float:
    return moments.total / (moments.weight + PRIOR_WEIGHT)


def _compute_deviation(moments: Moments) -> float:
    """The standard deviation around the mean of the samples alone, which a bias does not raise."""
    if moments.weight <= 0:
        return 0.0
    scatter = moments.squares - moments.total * moments.total / moments.weight
    return math.sqrt(max(0.0, scatter) / (moments.weight + PRIOR_WEIGHT))
