"""Aggregation rules: combine the updates of a round into one vector."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.training.aggregation.update import Update, Vector, compute_shares, find_defect

AggregationRule = Callable[[Sequence[Update]], Vector]
"""One float32 vector [P] for the K >= 1 updates of a round, in any order.

Raises InvalidTensor for arrays that `stack` refuses.
"""


def sort_updates(updates: Sequence[Update]) -> list[Update]:
    """Sort updates by client name, because float sums depend on the order and results must not."""
    return sorted(updates, key=lambda update: update.header.client)


def stack(updates: Sequence[Update]) -> np.ndarray:
    """Deltas as float64 [K, P], in the order given.

    Raises InvalidTensor for no updates, or one that cannot be aggregated.
    """
    if not updates:
        raise InvalidTensor("nothing to aggregate: expected one update or more, got none")
    num_parameters = updates[0].delta.size
    for update in updates:
        defect = find_defect(update.delta, num_parameters)
        if defect is not None:
            raise InvalidTensor(
                f"update of {update.header.client!r} is {defect}: got {update.delta.dtype}"
                f" {update.delta.shape}, expected finite float32 ({num_parameters},); check updates"
                " with find_defect first"
            )
    return np.stack([update.delta for update in updates]).astype(np.float64)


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
    return np.median(stack(updates), axis=0).astype(np.float32)


def trimmed_mean(updates: Sequence[Update]) -> Vector:
    """The mean of each coordinate without the lowest and the highest fifth.

    With up to K/5 attackers it lies between honest values.
    """
    vectors = np.sort(stack(updates), axis=0)
    num_trimmed = len(vectors) // 5
    return vectors[num_trimmed : len(vectors) - num_trimmed].mean(axis=0).astype(np.float32)


# ----------------------------------------------------------------
# Krum and multi-Krum: select the updates that are closest to their nearest neighbours. All clients
# have equal weight.
#
# Source: Blanchard et al., "Machine Learning with Adversaries: Byzantine Tolerant Gradient
# Descent", NeurIPS 2017, sections 4 and 5.


def compute_krum_scores(vectors: np.ndarray, num_attackers: int) -> np.ndarray:
    """The Krum score of each row of [K, P], for which lower is better.

    It is the sum of squared distances to the row's K - f - 2 nearest neighbours, but at least to
    one. The result is [K].
    """
    num_neighbours = min(max(len(vectors) - num_attackers - 2, 1), len(vectors) - 1)
    squared = np.stack([np.square(vectors - vector).sum(axis=1) for vector in vectors])
    np.fill_diagonal(squared, np.inf)
    return np.sort(squared, axis=1)[:, :num_neighbours].sum(axis=1)


def krum(updates: Sequence[Update], *, several: bool = False) -> Vector:
    """The update with the best score, or the mean of several.

    Assumes as many attackers f as K updates permit: K >= 2f + 3.

    With `several` (multi-Krum), averages K - f - 2 updates, the most that the paper's analysis
    covers. Ties go to the smaller client name.
    """
    vectors = stack(sort_updates(updates))
    num_attackers = max(0, (len(vectors) - 3) // 2)
    num_selected = max(len(vectors) - num_attackers - 2, 1) if several else 1
    best = np.argsort(compute_krum_scores(vectors, num_attackers), kind="stable")[:num_selected]
    return vectors[best].mean(axis=0).astype(np.float32)


# ----------------------------------------------------------------
# Means: of all updates weighted by examples, and of updates whose norm is bounded.


def weighted_mean(updates: Sequence[Update]) -> Vector:
    """The mean weighted by numbers of examples (FedAvg), the baseline.

    One attacker can move it anywhere.

    FedProx uses it too; its proximal term is part of the local step (`LocalSpec.proximal`).
    Source: McMahan et al., AISTATS 2017, Algorithm 1 (server update).
    """
    in_order = sort_updates(updates)
    return (compute_shares(in_order) @ stack(in_order)).astype(np.float32)


def clip_norms(vectors: np.ndarray, max_norm: float) -> np.ndarray:
    """Scale each row of [K, P] down to an L2 norm of at most `max_norm`.

    Shorter rows are unchanged.
    """
    norms = np.linalg.norm(vectors, axis=1)
    factors = np.divide(max_norm, norms, out=np.ones_like(norms), where=norms > max_norm)
    return vectors * factors[:, None]


def norm_clipped(updates: Sequence[Update]) -> Vector:
    """The unweighted mean of updates clipped to the round's median norm.

    A minority cannot raise that norm above all honest ones.

    One attacker moves the mean by at most 1/K of it. Clients have equal weight, because an attacker
    may claim any number of examples.
    Source: Sun et al., "Can You Really Backdoor Federated Learning?", 2019, section 4.3 (norm
    thresholding).
    """
    vectors = stack(sort_updates(updates))
    median_norm = float(np.median(np.linalg.norm(vectors, axis=1)))
    return clip_norms(vectors, median_norm).mean(axis=0).astype(np.float32)
