"""Accuracy on the data that clients hold back."""

from __future__ import annotations

import math
from collections.abc import Collection

import numpy as np

from drlctl.runtime.messages import DataSpec, Scores, Tally

MAX_EXAMPLES = 1 << 32
"""Limit on the held-back examples of a device, so that sums cannot overflow."""


def pool_tallies(tallies: Collection[Tally]) -> tuple[float, float] | tuple[None, None]:
    """Return (accuracy, mean loss) over the examples of all tallies, or (None, None) if there are no examples."""
    total = sum(tally.num_examples for tally in tallies)
    if not total:
        return None, None
    return sum(tally.num_right for tally in tallies) / total, math.fsum(tally.loss * (tally.num_examples / total) for tally in tallies)


def add_device_scores(total: Scores, scores: Scores | None, data: DataSpec, name: str) -> None:
    """Add a device's scores to `total`. It speaks only for itself, and its outcomes for single classes are not kept."""
    if scores and sum(map(sum, scores.by_class)) < MAX_EXAMPLES:
        tallies = {name: scores.tallies[name]} if name in scores.tallies else {}
        by_client = {name: np.sum(scores.by_class, axis=0).tolist()} if scores.by_class else {}
        add_edge_scores(total, Scores(tallies, scores.by_class, by_client), data)


def add_edge_scores(total: Scores, scores: Scores | None, data: DataSpec) -> None:
    """Add the scores of an edge's devices to `total`. The server does not know their names, so it limits their number."""
    if scores is None or len({*total.tallies, *total.by_client, *scores.tallies, *scores.by_client}) > data.num_clients:
        return
    if any(sum(row) >= MAX_EXAMPLES * data.num_clients for row in (*scores.by_class, *scores.by_client.values())):
        return
    total.tallies = scores.tallies | total.tallies
    total.by_client = scores.by_client | total.by_client
    if len(scores.by_class) == len(data.classes):
        total.by_class = np.add(total.by_class or 0, scores.by_class).tolist()
