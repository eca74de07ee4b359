"""Tests of confidence intervals and rank correlations."""

from __future__ import annotations

import math

import numpy as np
import pytest

from drlctl.agents.heuristics.greedy import Greedy
from drlctl.agents.heuristics.selection import Static
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.envs.make import resolve
from drlctl.experiments.results.stats import (
    Estimate,
    correlate_ranks,
    estimate_mean,
    estimate_saving,
)
from drlctl.runtime.errors import InvalidInput

NUM_SEEDS = (3, 5, 8, 50)
NUM_EXPERIMENTS = 400


@pytest.fixture(scope="module")
def pool() -> dict[str, np.ndarray]:
    """Mean cost of each of 600 simulated episodes of `congested`, for two policies.

    Their mean is the truth of the tests below.
    """
    scenario, profile = resolve("congested", None)
    held_out = HeldOut(scenario, profile, None, 600)
    in_the_cloud = next(
        index
        for index, decision in enumerate(held_out.cost_model.decisions)
        if decision.cuts == (0, 0)
    )
    return {
        "greedy": held_out.evaluate_policy(Greedy(held_out.cost_model)),
        "cloud": held_out.evaluate_policy(
            Static("fixed", held_out.cost_model.decisions[in_the_cloud])
        ),
    }


def covered(pool: dict[str, np.ndarray], num_seeds: int) -> dict[str, float]:
    """The share of the evaluations with `num_seeds` episodes whose intervals contain the truth."""
    greedy, cloud = pool["greedy"], pool["cloud"]
    truths = {
        "greedy": greedy.mean(),
        "cloud": cloud.mean(),
        "difference": (cloud - greedy).mean(),
        "saving": 1 - greedy.mean() / cloud.mean(),
    }
    rng, hits = np.random.default_rng(num_seeds), dict.fromkeys(truths, 0)
    for _ in range(NUM_EXPERIMENTS):
        drawn = rng.integers(len(greedy), size=(num_seeds, 1))
        saving = estimate_saving(greedy[drawn], cloud[drawn])
        assert saving is not None
        found = {
            "greedy": estimate_mean(greedy[drawn], is_cost=True),
            "cloud": estimate_mean(cloud[drawn], is_cost=True),
            "difference": estimate_mean((cloud - greedy)[drawn]),
            "saving": saving,
        }
        for name, estimate in found.items():
            hits[name] += estimate.low <= truths[name] <= estimate.high
    return {name: num / NUM_EXPERIMENTS for name, num in hits.items()}


@pytest.mark.long
@pytest.mark.parametrize("num_seeds", NUM_SEEDS)
def test_intervals_contain_the_truth(pool: dict[str, np.ndarray], num_seeds: int) -> None:
    """At least 93 % of the intervals contain the mean of a long simulation, also for few seeds and
    skewed costs.
    """
    shares = covered(pool, num_seeds)
    assert min(shares.values()) >= 0.93, shares


@pytest.mark.long
def test_training_seeds_count() -> None:
    """With several training seeds, the interval contains the mean of all trainings, and without
    them it does not.
    """
    rng, hits, without = np.random.default_rng(0), 0, 0
    for _ in range(NUM_EXPERIMENTS):
        episodes, trainings = rng.gamma(4, 0.25, size=200), 1 + 0.1 * rng.standard_normal(5)
        costs = np.outer(episodes, trainings)
        estimate, careless = (
            estimate_mean(costs, [costs.mean(axis=0)], is_cost=True),
            estimate_mean(costs, is_cost=True),
        )
        hits += estimate.low <= 1 <= estimate.high
        without += careless.low <= 1 <= careless.high
    assert hits / NUM_EXPERIMENTS >= 0.93 > 0.85 > without / NUM_EXPERIMENTS


def bootstrap(costs: np.ndarray, num: int, rng: np.random.Generator) -> np.ndarray:
    """The 95 % percentile interval of the mean of [episodes, trainings], with both levels
    resampled.
    """
    episodes, trainings = (
        rng.multinomial(size, np.full(size, 1 / size), num) / size for size in costs.shape
    )
    return np.quantile((episodes @ costs * trainings).sum(axis=1), (0.025, 0.975))


@pytest.mark.slow
def test_with_many_seeds_it_is_the_bootstrap_of_both_levels() -> None:
    """Both have the same width if episodes and trainings are many, and matter equally."""
    rng = np.random.default_rng(0)
    costs = np.outer(rng.gamma(4, 0.25, size=2000), 1 + 0.1 * rng.standard_normal(80))
    estimate = estimate_mean(costs, [costs.mean(axis=0)], is_cost=True)
    assert estimate.high - estimate.low == pytest.approx(
        np.ptp(bootstrap(costs, 4000, rng)), rel=0.08
    )


@pytest.mark.long
@pytest.mark.parametrize(("num_episodes", "num_trainings", "spread"), [(200, 3, 0.1), (8, 5, 0.01)])
def test_with_few_seeds_it_holds_where_percentiles_do_not(
    num_episodes: int, num_trainings: int, spread: float
) -> None:
    """The bootstrap's percentiles miss the truth more than twice as often as they promise."""
    rng, hits = np.random.default_rng(0), np.zeros(2)
    for _ in range(NUM_EXPERIMENTS):
        costs = np.outer(
            rng.gamma(4, 0.25, size=num_episodes), 1 + spread * rng.standard_normal(num_trainings)
        )
        estimate, (low, high) = (
            estimate_mean(costs, [costs.mean(axis=0)], is_cost=True),
            bootstrap(costs, 300, rng),
        )
        hits += (estimate.low <= 1 <= estimate.high, low <= 1 <= high)
    assert hits[0] / NUM_EXPERIMENTS >= 0.93 > 0.9 > hits[1] / NUM_EXPERIMENTS


def test_the_interval_by_hand() -> None:
    """Student's t and Johnson's correction have their hand-computed values."""
    t, error = 4.303, 2 / math.sqrt(3)
    estimate = estimate_mean([np.array([value]) for value in (-2.0, 0.0, 2.0)])
    assert estimate.mean == 0.0
    assert (
        estimate.high
        == -estimate.low
        == pytest.approx(error * (t + 1.5 * (1 + 2 * t * t) / (6 * math.sqrt(3))), rel=1e-3)
    )


def test_the_mean_is_over_requests() -> None:
    """Each request has the same weight, whatever the length of its episode."""
    estimate = estimate_mean([np.array([1.0, 2.0, 3.0]), np.array([10.0])], is_cost=True)
    assert estimate.mean == 4.0
    assert 0 < estimate.low < 4.0 < estimate.high


def test_one_better_request_is_no_clear_difference() -> None:
    differences = np.eye(1, 100).reshape(5, 20)
    assert estimate_mean(differences).low < 0
    assert estimate_mean(-differences) == -estimate_mean(differences)


def test_a_constant_has_no_interval() -> None:
    """The interval of constant values has length 0."""
    estimate = estimate_mean([np.full(60, 0.1)] * 3)
    assert (estimate.low, estimate.high) == pytest.approx((0.1, 0.1), abs=1e-12)


@pytest.mark.parametrize(
    "series", [[], [np.array([])], [np.array([1.0, math.nan])], [np.array([math.inf])]]
)
def test_nothing_or_nonsense_is_refused(series: list[np.ndarray]) -> None:
    """Empty series and values that are not finite are refused."""
    with pytest.raises(InvalidInput):
        estimate_mean(series)


@pytest.mark.parametrize("series", [[2.5], [2.0, 3.0]])
def test_one_seed_says_little(series: list[float]) -> None:
    """A single request or a single episode has an interval of several times its mean."""
    estimate = estimate_mean([np.array(series)])
    assert estimate.mean == 2.5
    assert estimate.high > 10 * estimate.mean
    saving = estimate_saving([np.array(series)], [np.ones(len(series))])
    assert saving is not None
    assert saving.low < 0 < saving.high


def test_a_saving_is_a_share() -> None:
    """A constant saving has an interval of length 0, every interval stays below 1, and costs of 0
    have none.
    """
    rng = np.random.default_rng(4)
    dearer = [rng.random(100) for _ in range(3)]
    always = estimate_saving([0.75 * values for values in dearer], dearer)
    assert always is not None
    assert (always.low, always.mean, always.high) == pytest.approx((0.25, 0.25, 0.25))
    mostly = estimate_saving(
        [np.full(100, 0.02)] * 3, [np.where(rng.random(100) < 0.05, 40.0, 0.02) for _ in range(3)]
    )
    assert mostly is not None
    assert mostly.low < mostly.mean < mostly.high < 1
    assert estimate_saving([np.zeros(5)], [np.ones(5)]) is None


def test_one_value_per_seed() -> None:
    """An interval of one value per seed is that of the seeds' means."""
    single = [np.array([value]) for value in (2.0, 4.0, 6.0)]
    assert estimate_mean(single) == estimate_mean([np.full(7, value) for value in (2.0, 4.0, 6.0)])


def test_the_opposite_sign() -> None:
    """The limits change places, and 0 has no sign."""
    assert repr(-Estimate(mean=0.0, low=-1.0, high=2.0)) == repr(
        Estimate(mean=0.0, low=-2.0, high=1.0)
    )


RANKS = (
    # left, right, Spearman, Kendall's tau-b
    ([1, 2, 3, 4], [10, 20, 30, 40], 1.0, 1.0),
    ([1, 2, 3, 4], [1, 3, 2, 4], 0.8, 4 / 6),
    # Ranks 1.5 1.5 3 4 against 1 2 3 4: 4.5 / sqrt(4.5 * 5); one tied pair of six: 5 / sqrt(5 * 6).
    ([1, 1, 2, 3], [1, 2, 3, 4], 4.5 / math.sqrt(22.5), 5 / math.sqrt(30)),
    ([1.0], [1.0], None, None),
    ([2.0, 2.0], [1.0, 2.0], None, None),
)


@pytest.mark.parametrize(("left", "right", "rho", "tau"), RANKS)
def test_rank_agreement_by_hand(
    left: list[float], right: list[float], rho: float | None, tau: float | None
) -> None:
    """Spearman's and Kendall's coefficients match hand calculations; equal values have none."""
    found = correlate_ranks(left, right)
    assert found == (None if rho is None else pytest.approx((rho, tau)))
