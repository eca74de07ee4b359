"""Count sketches: linear, equal on every node, and distance-preserving."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import pytest

from drlctl.runtime.training.tau.adaptive import combine_estimates
from drlctl.runtime.training.tau.sketch import SKETCH_SIZE, Sketch
from tests.support.training.updates import estimate_of

NUM_ELEMENTS = 34_000


def gradients(count: int, spread: float) -> np.ndarray:
    """float32 [count, P]: a common direction plus a share of each client's own, sparse as gradients
    after rectifiers.
    """
    rng = np.random.default_rng(1)
    drawn = rng.standard_normal((count, NUM_ELEMENTS)) * (rng.random(NUM_ELEMENTS) < 0.2)
    return (rng.standard_normal(NUM_ELEMENTS) + spread * drawn).astype(np.float32)


def test_a_short_vector_stays_what_it_is() -> None:
    vector = np.arange(SKETCH_SIZE, dtype=np.float32)
    assert Sketch(SKETCH_SIZE, 0)(vector) is vector


def test_every_node_sketches_alike() -> None:
    """Another job uses another hash."""
    (vector,) = gradients(1, 1.0)
    first, again, other = (Sketch(NUM_ELEMENTS, seed)(vector) for seed in (5, 5, 6))
    assert first.dtype == np.float32
    assert first.shape == (SKETCH_SIZE,)
    np.testing.assert_array_equal(first, again)
    assert not np.array_equal(first, other)


def test_it_is_linear() -> None:
    one, other = gradients(2, 1.0)
    sketch = Sketch(NUM_ELEMENTS, 3)
    np.testing.assert_allclose(sketch(one - other), sketch(one) - sketch(other), atol=1e-3)


@pytest.mark.parametrize("spread", [0.01, 1.0, 100.0])
def test_the_divergence_of_clients_survives(spread: float) -> None:
    """delta of eight clients from sketches and from gradients, over ten jobs: unbiased, and within
    5 %.
    """
    vectors = gradients(8, spread)

    def measure_divergence(sent: Iterable[np.ndarray]) -> float:
        return combine_estimates(
            [estimate_of(10 + client, 1.0, 1.0, vector) for client, vector in enumerate(sent)]
        ).divergence

    exact = measure_divergence(vectors)
    sketched = [measure_divergence(map(Sketch(NUM_ELEMENTS, seed), vectors)) for seed in range(10)]
    np.testing.assert_allclose(sketched, exact, rtol=0.05)
    assert np.mean(sketched) == pytest.approx(exact, rel=0.02)
