"""Differential privacy: clipping, noise, and an accountant that reproduces published figures."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drlctl.runtime.errors import InvalidConfig, InvalidInput
from drlctl.runtime.messages import PrivacyConfig
from drlctl.runtime.training.aggregation.differential_privacy import (
    ORDERS,
    account,
    compute_private_mean,
    renyi_epsilon,
)
from tests.support.training.updates import updates_of

MNIST_FRACTION = 256 / 60_000


def config_of(
    noise: float = 1.0, fraction: float = 0.01, max_norm: float = 1.0, delta: float = 1e-5
) -> PrivacyConfig:
    """Settings with delta = 1e-5."""
    return PrivacyConfig(
        max_norm=max_norm, noise_multiplier=noise, sampling_fraction=fraction, delta=delta
    )


@pytest.mark.parametrize(
    ("noise", "fraction", "rounds", "published"),
    [
        # Abadi et al., CCS 2016, section 3.2: the moments accountant's figure.
        (4.0, 0.01, 10_000, 1.26),
        # TensorFlow Privacy, tutorials/README.md, the three rows of its table.
        (1.12, MNIST_FRACTION, 60 * 60_000 // 256, 2.92),
        (0.6, MNIST_FRACTION, 30 * 60_000 // 256, 9.74),
        (1.2, MNIST_FRACTION, 10 * 60_000 // 256, 1.20),
        # Bu et al., HDSR 2020, figure 4: the moments accountant's two figures.
        (1.3, MNIST_FRACTION, 20 * 60_000 // 256, 1.34),
        (0.7, MNIST_FRACTION, 70 * 60_000 // 256, 8.68),
    ],
)
def test_epsilon_is_the_published_one(
    noise: float, fraction: float, rounds: int, published: float
) -> None:
    """At delta = 1e-5.

    Integer orders alone give at least the published epsilon, and here at most 3 % more.
    """
    assert (
        published - 0.005
        <= account(config_of(noise, fraction), {fraction: rounds})
        <= 1.035 * published
    )


def test_without_sampling_it_is_the_gaussian_mechanism() -> None:
    """a / (2 z^2), which is also the limit of the sampled formula for q to 1."""
    for order in (2, 8, 64):
        assert renyi_epsilon(2.0, 1.0, order) == pytest.approx(order / 8.0)
        assert renyi_epsilon(2.0, 1.0 - 1e-12, order) == pytest.approx(order / 8.0, rel=1e-6)


@pytest.mark.parametrize("order", [2, 3, 5])
def test_renyi_epsilon_is_the_integral_that_defines_it(order: int) -> None:
    """Numerical integration of E over N(0, z^2) of (((1-q) N(0) + q N(1)) / N(0))^a."""
    noise, fraction = 1.5, 0.2
    x = np.linspace(-30.0, 30.0, 200_001)
    density = np.exp(-(x**2) / (2 * noise**2)) / (noise * math.sqrt(2 * math.pi))
    ratio = 1 - fraction + fraction * np.exp((2 * x - 1) / (2 * noise**2))
    integral = float(np.sum(density * ratio**order) * (x[1] - x[0]))
    assert renyi_epsilon(noise, fraction, order) == pytest.approx(
        math.log(integral) / (order - 1), rel=1e-6
    )


@pytest.mark.slow
@settings(max_examples=15)
@given(st.floats(0.5, 5.0), st.floats(0.001, 0.5), st.integers(1, 5000))
def test_epsilon_is_monotone(noise: float, fraction: float, rounds: int) -> None:
    """More noise, fewer participants, fewer rounds or a larger delta never increase epsilon."""
    spent = account(config_of(noise, fraction), {fraction: rounds})
    slack = 1e-9 * (1 + spent)
    assert account(config_of(noise * 1.1, fraction), {fraction: rounds}) <= spent + slack
    assert account(config_of(noise, fraction), {fraction * 0.9: rounds}) <= spent + slack
    assert account(config_of(noise, fraction), {fraction: rounds - 1}) <= spent + slack
    assert account(config_of(noise, fraction, delta=1e-4), {fraction: rounds}) <= spent + slack


def test_rounds_of_different_fractions_add_up() -> None:
    """Without sampling, order 2 costs 1 / z^2 per round.

    Sampled rounds add their own cost, in any order.
    """
    whole = {order: 3 * order / (2 * 100.0**2) + math.log(1e5) / (order - 1) for order in ORDERS}
    assert account(config_of(100.0), {1.0: 3}) == pytest.approx(min(whole.values()))
    both = min(epsilon + 2 * renyi_epsilon(100.0, 0.5, order) for order, epsilon in whole.items())
    assert account(config_of(100.0), {0.5: 2, 1.0: 3}) == pytest.approx(both)


def test_the_ends_of_the_scale() -> None:
    """No rounds cost nothing, no noise costs infinity, and no privacy loss is negative."""
    assert account(config_of(), {}) == account(config_of(), {0.01: 0}) == 0.0
    assert account(config_of(noise=0.0), {0.01: 1}) == math.inf
    assert all(renyi_epsilon(1e6, 1e-6, order) >= 0.0 for order in ORDERS)


def test_the_private_mean_without_noise_by_hand() -> None:
    """(3, 4) is clipped to (0.6, 0.8), (0, 0.5) is unchanged, and their sum is divided by 4
    expected clients.
    """
    updates = updates_of(np.array([[3.0, 4.0], [0.0, 0.5]], np.float32))
    mean = compute_private_mean(updates, config_of(noise=0.0), 4.0, np.random.default_rng(0))
    np.testing.assert_allclose(mean, [0.15, 1.3 / 4], rtol=1e-6)


def test_the_noise_has_the_promised_size() -> None:
    """z C / num_expected, over 20000 coordinates, within five standard errors."""
    updates = updates_of(np.zeros((1, 20_000), np.float32))
    mean = compute_private_mean(
        updates, config_of(noise=2.0, max_norm=3.0), 10.0, np.random.default_rng(0)
    )
    assert float(mean.std()) == pytest.approx(0.6, rel=5 / math.sqrt(2 * 20_000))
    assert abs(float(mean.mean())) < 5 * 0.6 / math.sqrt(20_000)


def test_one_client_moves_the_mean_by_at_most_its_bound() -> None:
    """The sensitivity, measured with the same noise."""
    rows = np.random.default_rng(1).normal(size=(5, 8)).astype(np.float32)
    rows[4] *= 1e6
    with_, without = (
        compute_private_mean(updates_of(part), config_of(), 5.0, np.random.default_rng(2))
        for part in (rows, rows[:4])
    )
    assert np.linalg.norm(with_ - without) <= 1.0 / 5.0 + 1e-6


def test_impossible_promises_are_refused() -> None:
    for change in (
        {"fraction": 0.0},
        {"fraction": 1.1},
        {"delta": 0.0},
        {"noise": -1.0},
        {"max_norm": 0.0},
        {"noise": math.nan},
    ):
        with pytest.raises(InvalidConfig):
            config_of(**change)

    for releases in ({0.01: -1}, {0.0: 1}, {1.1: 1}):
        with pytest.raises(InvalidInput):
            account(config_of(), releases)

    with pytest.raises(InvalidInput):
        renyi_epsilon(1.0, 0.5, 1)
    with pytest.raises(InvalidInput):
        compute_private_mean(
            updates_of(np.zeros((1, 1), np.float32)), config_of(), 0.0, np.random.default_rng(0)
        )
