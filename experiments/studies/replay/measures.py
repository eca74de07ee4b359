"""Figures that papers publish, computed from simulated requests.  To add one, add a row to MEASURES."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np


class Requests(NamedTuple):
    """The requests of one row, arrays [R]."""

    weight: np.ndarray
    latency_s: np.ndarray
    """Until the answer, however late."""
    deadline_s: np.ndarray
    """Infinite without a deadline."""
    joules: np.ndarray
    accuracy: np.ndarray
    """Probability of a right answer."""
    sent_bytes: np.ndarray
    """From the device."""

    def mean(self, values: np.ndarray) -> float:
        """Weighted mean of a value per request."""
        return float(np.average(values, weights=self.weight))


class Measure(NamedTuple):
    """A figure of one row."""

    title: str
    format: str
    """Of one value."""
    more_is_better: bool
    compute: Callable[[Requests, Requests], float]
    """From the requests of this row and those of the baseline."""


def _missed(requests: Requests) -> np.ndarray:
    missed: np.ndarray = requests.latency_s > requests.deadline_s
    return missed


MEASURES = {
    "speed_up": Measure("speed-up", "{:.2f}", True, lambda own, base: base.mean(base.latency_s) / own.mean(own.latency_s)),
    "latency_ms": Measure("latency", "{:.0f} ms", False, lambda own, _: 1e3 * own.mean(own.latency_s)),
    "median_latency_ms": Measure("median latency", "{:.0f} ms", False, lambda own, _: 1e3 * float(np.median(own.latency_s))),
    "energy_joules": Measure("energy", "{:.1f} J", False, lambda own, _: own.mean(own.joules)),
    "median_energy_joules": Measure("median energy", "{:.1f} J", False, lambda own, _: float(np.median(own.joules))),
    "missed": Measure("missed deadlines", "{:.0f}", False, lambda own, _: float(_missed(own).sum())),
    "missed_share": Measure("missed deadlines", "{:.1%}", False, lambda own, _: own.mean(_missed(own))),
    "accuracy": Measure("accuracy", "{:.1%}", True, lambda own, _: own.mean(own.accuracy)),
    "sent_kb": Measure("sent", "{:.0f} kB", False, lambda own, _: own.mean(own.sent_bytes) / 1e3),
}
"""Name in a replay -> measure."""
