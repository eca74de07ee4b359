"""The paired comparison of two policies at light, medium and heavy load."""

from __future__ import annotations

import msgspec
import numpy as np

from drlctl.experiments.results.columns import Results, pair_arms
from drlctl.experiments.results.difference import Difference, compute_difference

WINDOW_S = 1.0
"""The load of a request is the number of arrivals at all devices in this time before it."""
LEVELS = ("light", "medium", "heavy")
"""Terciles of the requests by their load."""


class LoadRow(msgspec.Struct, frozen=True, kw_only=True):
    """A policy against a reference at one level of load."""

    load: str
    arrivals_low_per_s: int
    """Fewest arrivals in the second before a request of this row."""
    arrivals_high_per_s: int
    requests: int
    cost: float
    reference_cost: float
    difference: Difference


def compare_by_load(arm: Results, reference: Results) -> tuple[LoadRow, ...]:
    """A row for each level of load that has requests, light load first; empty if all requests are at one level.

    Both policies have the same arrivals and thus the same loads, so the differences in each row are paired.
    """
    arm, reference = pair_arms(arm, reference)
    arrival_s = reference.columns["arrival_s"][0]  # [episodes, requests], which is the same for every training seed
    is_known = ~np.isnan(arrival_s)
    loads = np.zeros(arrival_s.shape, dtype=np.int64)
    loads[is_known] = np.concatenate([_count_recent_arrivals(episode) for episode in reference.split_by_episode("arrival_s")])
    # The index in `LEVELS` of each request, [episodes, requests].
    levels = np.searchsorted(np.quantile(loads[is_known], [1 / 3, 2 / 3]), loads, side="left")
    rows = []
    for index, level in enumerate(LEVELS):
        keep = is_known & (levels == index)
        if keep.any():
            rows.append(_make_row(level, loads[keep], arm.where(keep), reference.where(keep)))
    return tuple(rows) if len(rows) > 1 else ()


def _make_row(level: str, loads: np.ndarray, arm: Results, reference: Results) -> LoadRow:
    found = compute_difference(arm, reference)
    assert found is not None
    return LoadRow(
        load=level,
        arrivals_low_per_s=int(loads.min()),
        arrivals_high_per_s=int(loads.max()),
        requests=len(loads),
        cost=float(arm.get_known("cost").mean()),
        reference_cost=float(reference.get_known("cost").mean()),
        difference=found,
    )


def _count_recent_arrivals(arrival_s: np.ndarray) -> np.ndarray:
    """For each request of an episode, the number of requests that arrived in the `WINDOW_S` before it."""
    in_order_s = np.sort(arrival_s)
    return np.searchsorted(in_order_s, arrival_s) - np.searchsorted(in_order_s, arrival_s - WINDOW_S)
