"""Client sampling."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.training.federated.sampling import sample_uniformly

CLIENTS = ("a", "b", "c", "d")


def test_samples_are_different_clients_and_repeat_with_the_seed() -> None:
    """The order of names does not matter."""
    first = sample_uniformly(CLIENTS, 3, np.random.default_rng(1))
    assert len(set(first)) == 3
    assert first == sample_uniformly(CLIENTS[::-1], 3, np.random.default_rng(1))
    assert sample_uniformly(CLIENTS, 4, np.random.default_rng(2)) == CLIENTS


def test_every_client_is_drawn_as_often() -> None:
    """In 4000 draws of one of four, each has a quarter within five standard deviations."""
    rng = np.random.default_rng(3)
    drawn = [sample_uniformly(CLIENTS, 1, rng)[0] for _ in range(4000)]
    for name in CLIENTS:
        assert drawn.count(name) / 4000 == pytest.approx(0.25, abs=0.035)


def test_nobody_and_more_than_there_are_cannot_be_drawn() -> None:
    """The error has the allowed range."""
    for count in (0, 5):
        with pytest.raises(InvalidInput, match=r"in 1\.\.4"):
            sample_uniformly(CLIENTS, count, np.random.default_rng(0))
