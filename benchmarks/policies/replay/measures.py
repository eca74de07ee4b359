"""Figures that papers publish, computed from simulated requests. To add one, add a row to MEASURES.

They follow the papers, and so differ from `METRICS`. A request has a `weight` in means, its
`latency_s` lasts until the prediction however late that is, and `right` is the probability of a
correct prediction.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from drlctl.experiments.results.columns import Results


class PaperMeasure(NamedTuple):
    """A figure of one row."""

    title: str
    format: str
    """Of one value."""
    more_is_better: bool
    compute: Callable[[Results, Results], float]
    """From the results of this row and those of the baseline."""
    is_saturated: bool = False
    """Whether all requests arrive at once for it."""


def _mean(results: Results, column: str) -> float:
    return float(np.average(results.get_known(column), weights=results.get_known("weight")))


def _median(results: Results, column: str) -> float:
    return float(np.median(results.get_known(column)))


def _throughput_per_s(results: Results, _: Results) -> float:
    """Responses per second after the first one, when the pipeline is full.

    The latencies have a common beginning.
    """
    answered_at_s = results.get_known("latency_s")
    return (len(answered_at_s) - 1) / float(np.ptp(answered_at_s))


MEASURES = {
    "speed_up": PaperMeasure(
        "speed-up",
        "{:.2f}",
        more_is_better=True,
        compute=lambda own, base: _mean(base, "latency_s") / _mean(own, "latency_s"),
    ),
    "latency_ms": PaperMeasure(
        "latency",
        "{:.0f} ms",
        more_is_better=False,
        compute=lambda own, _: 1e3 * _mean(own, "latency_s"),
    ),
    "median_latency_ms": PaperMeasure(
        "median latency",
        "{:.0f} ms",
        more_is_better=False,
        compute=lambda own, _: 1e3 * _median(own, "latency_s"),
    ),
    "throughput_per_s": PaperMeasure(
        "throughput", "{:.3f}/s", more_is_better=True, compute=_throughput_per_s, is_saturated=True
    ),
    "energy_joules": PaperMeasure(
        "energy",
        "{:.1f} J",
        more_is_better=False,
        compute=lambda own, _: _mean(own, "energy_joules"),
    ),
    "median_energy_joules": PaperMeasure(
        "median energy",
        "{:.1f} J",
        more_is_better=False,
        compute=lambda own, _: _median(own, "energy_joules"),
    ),
    "missed": PaperMeasure(
        "missed deadlines",
        "{:.0f}",
        more_is_better=False,
        compute=lambda own, _: float(own.get_known("miss").sum()),
    ),
    "missed_share": PaperMeasure(
        "missed deadlines",
        "{:.1%}",
        more_is_better=False,
        compute=lambda own, _: _mean(own, "miss"),
    ),
    "accuracy": PaperMeasure(
        "accuracy", "{:.1%}", more_is_better=True, compute=lambda own, _: _mean(own, "right")
    ),
    "sent_kb": PaperMeasure(
        "sent",
        "{:.0f} kB",
        more_is_better=False,
        compute=lambda own, _: _mean(own, "uplink_bytes") / 1e3,
    ),
}
"""Name in a replay -> measure."""
