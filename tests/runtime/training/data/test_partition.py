"""Partitions of a data set among clients."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.training.data.partition import Partition, dirichlet, iid

LABELS = np.repeat(np.arange(10), 60)


def check_whole(partition: Partition, labels: np.ndarray) -> None:
    """Check that every example occurs once."""
    np.testing.assert_array_equal(np.sort(np.concatenate(partition)), np.arange(labels.size))


@pytest.mark.slow
@settings(max_examples=40)
@given(
    labels=st.lists(st.integers(0, 6), min_size=1, max_size=80),
    clients=st.integers(1, 80),
    alpha=st.floats(1e-3, 1e3),
    seed=st.integers(0, 999),
)
def test_nothing_is_lost_or_given_twice(
    labels: list[int], clients: int, alpha: float, seed: int
) -> None:
    """Both random partitions use every example once, in parts whose sizes differ by at most one."""
    array, clients = np.array(labels), min(clients, len(labels))
    for partition in (
        iid(array, clients, np.random.default_rng(seed)),
        dirichlet(array, clients, alpha, np.random.default_rng(seed)),
    ):
        check_whole(partition, array)
        sizes = [index.size for index in partition]
        assert max(sizes) - min(sizes) <= 1


def test_alpha_orders_the_skew() -> None:
    """A client's largest class has nearly all its examples at alpha 0.01, and about a tenth at
    1000.
    """
    shares = [
        np.mean(
            [
                np.bincount(LABELS[own]).max()
                for own in dirichlet(LABELS, 10, alpha, np.random.default_rng(0))
            ]
        )
        / 60
        for alpha in (0.01, 1.0, 1000.0)
    ]
    assert shares[0] > 0.8
    assert shares[0] > shares[1] > shares[2]
    assert shares[2] < 0.3


def test_the_same_seed_gives_the_same_partition() -> None:
    """All nodes compute the same partition."""
    first, again = (dirichlet(LABELS, 7, 0.5, np.random.default_rng(4)) for _ in range(2))
    for one, other in zip(first, again, strict=True):
        np.testing.assert_array_equal(one, other)


@pytest.mark.parametrize(
    ("clients", "alpha"), [(0, 1.0), (601, 1.0), (3, 0.0), (3, float("inf")), (3, float("nan"))]
)
def test_impossible_partitions_are_refused(clients: int, alpha: float) -> None:
    """More clients than examples, and invalid values of alpha."""
    with pytest.raises(InvalidConfig):
        dirichlet(LABELS, clients, alpha, np.random.default_rng(0))
