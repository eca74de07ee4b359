"""Aggregators compared with reference implementations and hand-computed examples."""

from __future__ import annotations

import itertools
import statistics

import numpy as np
import pytest

from drlctl.runtime.training.aggregation import AGGREGATORS
from drlctl.runtime.training.aggregation.rules import krum, norm_clipped, trimmed_mean
from drlctl.runtime.training.aggregation.server_optimiser import Adam, Momentum
from tests.support.training.updates import updates_of

DELTAS = np.random.default_rng(7).normal(size=(9, 4)).astype(np.float32)
COUNTS = [3, 1, 4, 1, 5, 9, 2, 6, 5]


def test_fedavg_is_the_sum_of_products() -> None:
    """sum n_k d_k / n for each coordinate."""
    total = sum(COUNTS)
    expected = [
        sum(n * float(row[j]) for n, row in zip(COUNTS, DELTAS, strict=True)) / total
        for j in range(4)
    ]
    moved, _ = AGGREGATORS["fedavg"].aggregate(
        np.zeros(4, np.float32), updates_of(DELTAS, COUNTS), AGGREGATORS["fedavg"].start(4)
    )
    np.testing.assert_allclose(moved, expected, rtol=1e-6)


def test_averaging_deltas_is_averaging_weights() -> None:
    """w + mean(w_k - w) = mean(w_k), as in McMahan's Algorithm 1."""
    start = np.linspace(-1, 1, 4, dtype=np.float32)
    moved, _ = AGGREGATORS["fedavg"].aggregate(
        start, updates_of(DELTAS, COUNTS), AGGREGATORS["fedavg"].start(4)
    )
    np.testing.assert_allclose(
        moved, np.average(start + DELTAS, axis=0, weights=COUNTS), rtol=1e-5, atol=1e-6
    )


def test_median_is_that_of_the_standard_library() -> None:
    """For odd and even numbers of clients."""
    for rows in (DELTAS, DELTAS[:8]):
        expected = [statistics.median(map(float, rows[:, j])) for j in range(4)]
        np.testing.assert_allclose(
            AGGREGATORS["median"].rule(updates_of(rows)), expected, rtol=1e-6
        )


def test_trimmed_mean_drops_extremes_of_each_coordinate() -> None:
    """The trimmed mean of 1, 2, 3, 4, 100 is 3. Fewer than five values are not trimmed."""
    rows = np.array([[1, 40], [2, 30], [100, 20], [3, 10], [4, -900]], np.float32)
    np.testing.assert_allclose(trimmed_mean(updates_of(rows)), [3.0, 20.0])
    np.testing.assert_allclose(trimmed_mean(updates_of(rows[:4])), [26.5, 25.0])


def plain_krum_scores(rows: np.ndarray, num_attackers: int) -> list[float]:
    """Reference implementation of Blanchard's score."""
    scores = []
    for i in range(len(rows)):
        distances = sorted(
            sum((float(a) - float(b)) ** 2 for a, b in zip(rows[i], rows[j], strict=True))
            for j in range(len(rows))
            if j != i
        )
        scores.append(sum(distances[: len(rows) - num_attackers - 2]))
    return scores


@pytest.mark.parametrize(("num_updates", "num_attackers"), [(5, 1), (6, 1), (7, 2), (9, 3)])
def test_krum_selects_by_the_written_out_score(num_updates: int, num_attackers: int) -> None:
    """Krum selects the update with the best score, multi-Krum the mean of the K - f - 2 best, for
    the largest f with K >= 2f + 3.
    """
    rows = DELTAS[:num_updates]
    order = np.argsort(plain_krum_scores(rows, num_attackers), kind="stable")
    np.testing.assert_array_equal(krum(updates_of(rows)), rows[order[0]])
    best = rows[order[: num_updates - num_attackers - 2]]
    np.testing.assert_allclose(krum(updates_of(rows), several=True), best.mean(axis=0), rtol=1e-5)


def test_krum_never_selects_two_colluding_outliers() -> None:
    """Two equal outliers have distance 0 to each other, but a distant third neighbour: 7 >= 2f + 3
    with f = 2.
    """
    rows = np.array([[0.0], [0.1], [0.2], [0.3], [0.4], [50.0], [50.0]], np.float32)
    assert krum(updates_of(rows)) < 1.0
    assert krum(updates_of(rows), several=True) < 1.0


def test_norm_clipping_by_hand() -> None:
    """(3, 4) with norm 5 is clipped to (0.3, 0.4) at the median norm 0.5.

    Shorter updates are unchanged.
    """
    rows = np.array([[3.0, 4.0], [0.0, 0.5], [0.0, 0.0]], np.float32)
    np.testing.assert_allclose(norm_clipped(updates_of(rows)), [0.1, 0.9 / 3], rtol=1e-6)


def test_server_momentum_by_hand() -> None:
    """d = 1, 1, 1 with b = 0.9 gives steps of 1, 1.9 and 2.71."""
    optimiser, weights = Momentum(), np.zeros(1, np.float32)
    state, seen = optimiser.start(1), []
    for _ in range(3):
        weights, state = optimiser.apply(weights, np.ones(1, np.float32), state)
        seen.append(float(weights[0]))
    assert seen == pytest.approx(list(itertools.accumulate([1.0, 1.9, 2.71])))


def test_server_adam_is_the_written_out_algorithm() -> None:
    """Reddi's Algorithm 2 on one coordinate over five rounds."""
    optimiser = Adam()
    weights, state = np.array([2.0], np.float32), optimiser.start(1)
    w, m, v = 2.0, 0.0, 1e-6
    for step in (1.0, -0.5, 0.25, 0.0, 3.0):
        weights, state = optimiser.apply(weights, np.array([step], np.float32), state)
        m, v = 0.9 * m + 0.1 * step, 0.99 * v + 0.01 * step**2
        w += 0.01 * m / (v**0.5 + 0.001)
        assert float(weights[0]) == pytest.approx(w, rel=1e-6)
