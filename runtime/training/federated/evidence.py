"""The statistics that compare two versions of a model on the same held-out examples.

Outcomes are arrays [..., 4] that count the examples which get a correct prediction from: neither
version, only the new one (gained), only the old one (lost), both (kept).

The counts of each client for each class may not fit into a record. So the job's server keeps only
what the verdict needs (`summarise_outcomes`), and `drlctl fit` judges that.
"""

from __future__ import annotations

from collections.abc import Mapping
from statistics import NormalDist

import numpy as np
from msgspec.structs import replace
from numpy.typing import ArrayLike

from drlctl.runtime.messages import DataSpec, Scores, VersionOutcomes

NEITHER, GAINED, LOST, KEPT = range(4)

FALSE_ALARM_RATE = 0.025
"""Chance that a test finds harm in any group, if there is none: one side of a 95 % interval."""
MIN_CLASS_EXAMPLES = 3
"""Fewer examples say nothing about a class, because even a better version loses one or two."""


def estimate_interval(outcomes: ArrayLike, data: DataSpec) -> tuple[np.ndarray, np.ndarray]:
    """The lower and upper bounds of the new accuracy minus the old one.

    The intervals of all examples, classes and clients hold together (Bonferroni's correction).
    It counts the job's groups, not those with examples, so that no client can widen an interval.

    Source: Bonett and Price, "Adjusted Wald confidence interval for a difference of binomial
    proportions based on paired data", 2012.
    """
    num_clients = data.num_clients if data.is_own else 0
    num_groups = 1 + len(data.classes) + num_clients
    quantile = NormalDist().inv_cdf(1 - FALSE_ALARM_RATE / num_groups)

    counts = np.asarray(outcomes, np.float64)
    size = counts.sum(axis=-1) + 2
    middle = (counts[..., GAINED] - counts[..., LOST]) / size
    changed = (counts[..., GAINED] + counts[..., LOST] + 2) / size
    half = quantile * np.sqrt((changed - middle**2) / size)
    return np.maximum(middle - half, -1.0), np.minimum(middle + half, 1.0)


def has_collapsed(outcomes: ArrayLike, total: ArrayLike, data: DataSpec) -> np.ndarray:
    """Whether the new version gets nothing right in a class, and chance does not explain that.

    This needs fewer examples than the interval, if the other classes rarely lose one.
    `total` has the outcomes of all classes at the same clients.
    """
    counts = np.asarray(outcomes, np.float64)
    others = np.maximum(np.asarray(total, np.float64) - counts, 0)  # a forged sum may exceed it
    usual_loss_rate = (others[..., LOST] + 1) / (others[..., LOST] + others[..., KEPT] + 2)
    chance = len(data.classes) * usual_loss_rate ** counts[..., LOST]

    is_never_correct = counts[..., GAINED] + counts[..., KEPT] == 0
    has_lost_enough = counts[..., LOST] >= MIN_CLASS_EXAMPLES
    return np.asarray(is_never_correct & has_lost_enough & (chance < FALSE_ALARM_RATE))


def summarise_outcomes(
    scores: Scores,
    counts: Mapping[str, np.ndarray],
    data: DataSpec,
) -> VersionOutcomes:
    """The record of a comparison. `counts`: client -> its outcomes [C, 4], if they are known."""
    by_class = scores.by_class or [(0, 0, 0, 0)] * len(data.classes)
    outcomes = VersionOutcomes(by_class, scores.by_client)
    if not counts or counts.keys() != scores.by_client.keys():
        return outcomes

    pooled = np.sum(list(counts.values()), axis=0)
    is_scarce = np.zeros(len(data.classes), bool)
    worst_without = []
    for name in sorted(counts):
        others = pooled - counts[name]
        worst = _find_worst_class(others, data)
        worst_without.append((worst, others[worst].tolist()))
        is_scarce |= others.sum(axis=1) < MIN_CLASS_EXAMPLES

    scarce = np.packbits(is_scarce).tobytes()
    return replace(outcomes, worst_without=worst_without, scarce=scarce)


def _find_worst_class(by_class: np.ndarray, data: DataSpec) -> int:
    """The index of a class that is harmed, if any is."""
    _, high = estimate_interval(by_class, data)
    is_collapsed = has_collapsed(by_class, by_class.sum(axis=0), data)
    return int(np.where(is_collapsed, -np.inf, high).argmin())
