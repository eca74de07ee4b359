"""The requests that a report plots.

A simulated run keeps no records, so it stores these as traces.json.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
import numpy as np

from drlctl.experiments.results.columns import ChosenAction, Results

NUM_QUANTILES = 500


class TracedRequest(msgspec.Struct, frozen=True, array_like=True):
    """One request on the timeline."""

    arrival_s: float
    latency_s: float
    missed: bool
    action: ChosenAction | None


class PolicyTrace(msgspec.Struct, frozen=True):
    """The timeline and the latency CDF of one policy."""

    seed: int
    requests: list[TracedRequest]
    """The first device's requests in the episode of `seed`."""
    quantiles_s: list[float]
    """Evenly spaced latency quantiles of the on-time requests in all episodes.

    It is empty if there are none.
    """


def collect_traces(results: Mapping[str, Results]) -> dict[str, PolicyTrace]:
    """The trace of each policy."""
    return {name: _trace(arm) for name, arm in results.items()}


def _trace(arm: Results) -> PolicyTrace:
    first = {name: values[0, 0].tolist() for name, values in arm.columns.items()}
    requests = [
        TracedRequest(
            first["arrival_s"][index],
            first["latency_s"][index],
            bool(first["miss"][index]),
            arm.first_actions.get(index),
        )
        for index, device in enumerate(first["device"])
        if device == 0
    ]
    on_time_s = arm.columns["latency_s"][arm.columns["miss"] == 0]
    quantiles_s = (
        np.quantile(on_time_s, np.linspace(0, 1, NUM_QUANTILES)).tolist() if len(on_time_s) else []
    )
    return PolicyTrace(arm.seeds[0], requests, quantiles_s)
