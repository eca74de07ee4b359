"""Means and differences with 95 % intervals, and rank correlation.

Neighbouring requests depend on each other: a burst or a slow link affects dozens of them. Episodes
with different seeds are independent. An interval therefore counts episodes, not requests.

It is Student's t interval with Johnson's correction for skewed values: a few episodes cost several
times as much as the others, and a small sample often has none of them. The direction of the skew is
not estimated, because a small sample does not show it. Both sides get the correction. With n
episodes and t = t(n - 1), the interval is

    mean +- (t + skewness * (1 + 2 t^2) / (6 sqrt(n))) * standard error

Source: Johnson, "Modified t tests and confidence intervals for asymmetrical populations", Journal
of the American Statistical Association, 1978. Intervals of costs and of their ratios are computed
on the logarithm.

Policies that were trained several times have two levels: episodes and training seeds. A bootstrap
that resamples both has the sum of their variances, apart from a small term for their interaction
(Owen, "The pigeonhole bootstrap", Annals of Applied Statistics, 2007). That sum is computed here
without drawing, and each level gets its own t, because a bootstrap's percentiles are too narrow for
few seeds.

Share of the intervals that contain the mean of a long simulation, for `congested` and `cellular`.
The least of seven policies, from a learned one to the cloud alone, in 4000 or more evaluations
each:

    episodes                3      5      8      20     200
    cost                    0.93   0.93   0.94   0.94   0.95
    difference in cost      0.96   0.94   0.94   0.95   0.94
    relative difference     0.97   0.95   0.94   0.94   0.94
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec
import numpy as np
from scipy.special import stdtrit

from drlctl.runtime.errors import InvalidInput

SKEWNESS = 1.5
"""Assumed skewness of an episode's mean cost. In the shipped scenarios it is 0 to 3."""
PAIRED_SKEWNESS = 1.0
"""Assumed skewness of the cost ratio of two policies on the same requests.

They share most of the extreme episodes.
"""


class Estimate(msgspec.Struct, frozen=True, kw_only=True):
    """A mean and its 95 % interval."""

    mean: float
    low: float
    high: float

    def __neg__(self) -> Estimate:
        """The estimate with the opposite sign."""
        # 0 stays 0, not -0.
        return Estimate(mean=0.0 - self.mean, low=0.0 - self.high, high=0.0 - self.low)


def estimate_mean(
    series: Sequence[np.ndarray], trainings: Sequence[np.ndarray] = (), *, is_cost: bool = False
) -> Estimate:
    """Mean over all requests with its 95 % interval.

    `series` has one float array [R_s] per seed. A single seed counts as two, its first and its
    second half.
    `trainings`: for each policy that was trained several times, the mean of each training seed.
    `is_cost`: keep the interval above zero, unless an episode's mean is below it. Do not set it
    for a difference, even if no value of the sample is negative.
    Raises InvalidInput if there are no values, or some are not finite.
    """
    series = [np.asarray(values, dtype=np.float64) for values in series if len(values)]
    if not series or not all(np.isfinite(values).all() for values in series):
        raise InvalidInput("an interval needs at least one value, and finite values only")

    sums, sizes = _sum_by_seed(
        [np.stack([values, np.ones(len(values))], axis=1) for values in series]
    )
    mean = float(sums.sum() / sizes.sum())

    # The mean is a ratio of two sums, because episodes may differ in length. An episode deviates by
    # its residual, per mean length.
    half = _compute_half_width(
        (sums - mean * sizes) / sizes.mean(),
        SKEWNESS,
        [means - means.mean() for means in trainings],
    )
    if is_cost and mean > 0 and sums.min() >= 0:
        factor = math.exp(half / mean)
        return Estimate(mean=mean, low=mean / factor, high=mean * factor)
    return Estimate(mean=mean, low=mean - half, high=mean + half)


def estimate_saving(
    costs: Sequence[np.ndarray], dearer: Sequence[np.ndarray], trainings: Sequence[np.ndarray] = ()
) -> Estimate | None:
    """The relative saving 1 - mean(costs) / mean(dearer) with its 95 % interval, never above 1.

    `costs` and `dearer` have one array per seed, with values for the same requests. `trainings` as
    for `estimate_mean`. None if a mean is not positive.
    """
    sums = _sum_by_seed(
        [
            np.stack([left, right], axis=1)
            for left, right in zip(costs, dearer, strict=True)
            if len(left)
        ]
    )
    if not sums.size or (sums.sum(axis=1) <= 0).any():
        return None

    own, other = sums / sums.mean(axis=1, keepdims=True)
    # To first order, `own - other` is each episode's deviation of the logarithm of the ratio.
    half = _compute_half_width(
        own - other, PAIRED_SKEWNESS, [means / means.mean() - 1 for means in trainings]
    )
    ratio = float(np.divide(*sums.sum(axis=1)))
    factor = math.exp(min(half, 50.0))  # costs of both signs with a mean near 0 could overflow
    return Estimate(mean=1 - ratio, low=1 - ratio * factor, high=1 - ratio / factor)


def correlate_ranks(left: Sequence[float], right: Sequence[float]) -> tuple[float, float] | None:
    """Spearman's coefficient and Kendall's tau-b, in [-1, 1].

    The result is None if all values of a side are equal.
    """
    if min(len(set(left)), len(set(right))) < 2:
        return None
    from scipy import stats  # takes a second to import

    spearman = stats.spearmanr(left, right).statistic
    kendall = stats.kendalltau(left, right).statistic
    return float(spearman), float(kendall)


def _sum_by_seed(series: Sequence[np.ndarray]) -> np.ndarray:
    """Column sums of arrays [R_s, 2]: float64 [2, seeds].

    An interval needs two seeds. A single one is divided into two halves, and a single request into
    one that costs twice as much and one that costs nothing.
    """
    parts = series
    if len(series) == 1:
        if len(series[0]) > 1:
            parts = np.array_split(series[0], 2)
        else:
            parts = [series[0] * (2, 1), series[0] * (0, 1)]
    return np.array([values.sum(axis=0) for values in parts]).reshape(-1, 2).T


def _compute_half_width(
    episodes: np.ndarray, skewness: float, trainings: Sequence[np.ndarray]
) -> float:
    """Half the width of the interval of a mean.

    It follows from the deviations of the episodes and, for each policy, those of its training
    seeds.
    """
    squares = 0.0
    for deviations, skew in [
        (episodes, skewness),
        *((values, 0.0) for values in trainings if len(values) > 1),
    ]:
        num = len(deviations)
        t = float(stdtrit(num - 1, 0.975))
        corrected_t = t + skew * (1 + 2 * t * t) / (6 * math.sqrt(num))
        squares += corrected_t**2 * float(deviations @ deviations) / (num - 1) / num
    return math.sqrt(squares)
