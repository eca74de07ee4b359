"""Aggregation rules: combine the updates of a round into one vector."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.training.aggregation.blocks import (
    measure_norms,
    measure_squared_distances,
    reduce_blocks,
    sum_scaled,
)
from drlctl.runtime.training.aggregation.update import Update, Vector, compute_shares

AggregationRule = Callable[[Sequence[Update]], Vector]
"""One float32 vector [P] for the K >= 1 updates of a round, in any order.

Raises InvalidTensor for arrays that `iterate_blocks` refuses.
"""


def sort_updates(updates: Sequence[Update]) -> list[Update]:
    """Sort updates by client name, because float sums depend on the order and results must not."""
    return sorted(updates, key=lambda update: update.header.client)


def slice_updates(updates: Sequence[Update], part: slice) -> list[Update]:
    """Restrict the updates to a slice of their values.

    The slice has either the values with gradients, or the running statistics.
    """
    return [replace(update, delta=update.delta[part]) for update in updates]


# ----------------------------------------------------------------
# Order statistics of each coordinate: honest values bound them as long as attackers are few. All
# clients have equal weight.
#
# Source: Yin et al., "Byzantine-Robust Distributed Learning: Towards Optimal Statistical Rates",
# ICML 2018, Definitions 1 and 2.


def coordinate_median(updates: Sequence[Update]) -> Vector:
    """The median of each coordinate.

    With fewer than K/2 attackers it lies between honest values.
    """
    return _average_middle(updates, (len(updates) - 1) // 2)


def trimmed_mean(updates: Sequence[Update]) -> Vector:
    """The mean of each coordinate without the lowest and the highest fifth.

    With up to K/5 attackers it lies between honest values.
    """
    return _average_middle(updates, len(updates) // 5)


def _average_middle(updates: Sequence[Update], num_trimmed: int) -> Vector:
    """The mean of each coordinate without so many of its lowest and of its highest values."""
    middle = slice(num_trimmed, len(updates) - num_trimmed)

    def average(block: np.ndarray) -> np.ndarray:
        block.sort(axis=0)
        return np.asarray(block[middle].mean(axis=0))

    return reduce_blocks(updates, average)


# ----------------------------------------------------------------
# Krum and multi-Krum: select the updates that are closest to their nearest neighbours. All clients
# have equal weight.
#
# Source: Blanchard et al., "Machine Learning with Adversaries: Byzantine Tolerant Gradient
# Descent", NeurIPS 2017, sections 4 and 5.


def compute_krum_scores(updates: Sequence[Update], num_attackers: int) -> np.ndarray:
    """The Krum score of each update, [K], for which lower is better.

    It is the sum of squared distances to the update's K - f - 2 nearest neighbours, but at least to
    one.
    """
    num_neighbours = min(max(len(updates) - num_attackers - 2, 1), len(updates) - 1)
    squared = measure_squared_distances(updates)
    np.fill_diagonal(squared, np.inf)
    return np.sort(squared, axis=1)[:, :num_neighbours].sum(axis=1)


def krum(updates: Sequence[Update], *, several: bool = False) -> Vector:
    """The update with the best score, or the mean of several.

    Assumes as many attackers f as K updates permit: K >= 2f + 3.

    With `several` (multi-Krum), averages K - f - 2 updates, the most that the paper's analysis
    covers. Ties go to the smaller client name.
    """
    in_order = sort_updates(updates)
    num_attackers = max(0, (len(updates) - 3) // 2)
    num_selected = max(len(updates) - num_attackers - 2, 1) if several else 1
    best = np.argsort(compute_krum_scores(in_order, num_attackers), kind="stable")[:num_selected]
    return reduce_blocks([in_order[index] for index in best], lambda block: block.mean(axis=0))


# ----------------------------------------------------------------
# Means: of all updates weighted by examples, and of updates whose norm is bounded.


def weighted_mean(updates: Sequence[Update]) -> Vector:
    """The mean weighted by numbers of examples (FedAvg), the baseline.

    One attacker can move it anywhere.

    FedProx uses it too; its proximal term is part of the local step (`LocalSpec.proximal`).
    Source: McMahan et al., AISTATS 2017, Algorithm 1 (server update).
    """
    in_order = sort_updates(updates)
    return sum_scaled(in_order, compute_shares(in_order))


def compute_clipping_factors(norms: np.ndarray, max_norm: float) -> np.ndarray:
    """The factors that scale vectors of these norms down to at most `max_norm`; 1 if shorter."""
    factors: np.ndarray = np.divide(
        max_norm, norms, out=np.ones_like(norms), where=norms > max_norm
    )
    return factors


def norm_clipped(updates: Sequence[Update]) -> Vector:
    """The unweighted mean of updates clipped to the round's median norm.

    A minority cannot raise that norm above all honest ones.

    One attacker moves the mean by at most 1/K of it. Clients have equal weight, because an attacker
    may claim any number of examples.
    Source: Sun et al., "Can You Really Backdoor Federated Learning?", 2019, section 4.3 (norm
    thresholding).
    """
    in_order = sort_updates(updates)
    norms = measure_norms(in_order)
    factors = compute_clipping_factors(norms, float(np.median(norms)))
    return sum_scaled(in_order, factors / len(updates))
