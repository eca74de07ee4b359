"""Updates that span several blocks give the results of whole matrices, in little memory."""

from __future__ import annotations

import tracemalloc

import numpy as np
import pytest

from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.messages import PrivacyConfig
from drlctl.runtime.training.aggregation import AGGREGATORS
from drlctl.runtime.training.aggregation.blocks import BLOCK_VALUES, measure_squared_distances
from drlctl.runtime.training.aggregation.differential_privacy import compute_private_mean
from drlctl.runtime.training.aggregation.drift import measure_drift
from tests.support.training.updates import updates_of

SIZE = BLOCK_VALUES + 1001
DELTAS = np.random.default_rng(3).standard_normal((6, SIZE), np.float32)
DELTAS *= np.float32([[1], [3], [2], [6], [5], [4]])
WIDE = DELTAS.astype(np.float64)
COUNTS = [3, 1, 4, 1, 5, 9]
MEAN = np.average(WIDE, axis=0, weights=COUNTS)


def clip(rows: np.ndarray, max_norm: float) -> np.ndarray:
    return rows * np.minimum(1, max_norm / np.linalg.norm(rows, axis=1, keepdims=True))


EXPECTED = {
    "fedadam": 0.001 * MEAN / (np.sqrt(0.99e-6 + 0.01 * MEAN**2) + 0.001),
    "fedavg": MEAN,
    "fedavgm": MEAN,
    "krum": WIDE[0],
    "median": np.median(WIDE, axis=0),
    "multi_krum": WIDE[:3].mean(axis=0),
    "norm_clipped": clip(WIDE, np.median(np.linalg.norm(WIDE, axis=1))).mean(axis=0),
    "trimmed_mean": np.sort(WIDE, axis=0)[1:-1].mean(axis=0),
}


@pytest.mark.parametrize("name", AGGREGATORS)
def test_blocks_give_the_result_of_the_whole_matrix(name: str) -> None:
    aggregator = AGGREGATORS[name]
    updates = updates_of(DELTAS, COUNTS)
    moved, _ = aggregator.aggregate(np.zeros(SIZE, np.float32), updates, aggregator.start(SIZE))
    np.testing.assert_allclose(moved, EXPECTED[name], rtol=1e-6, atol=1e-12)


@pytest.mark.parametrize("name", AGGREGATORS)
def test_a_nan_in_the_last_block_is_refused(name: str) -> None:
    broken = DELTAS.copy()
    broken[3, -1] = np.nan
    with pytest.raises(InvalidTensor, match="'client-003' is not_finite"):
        AGGREGATORS[name].rule(updates_of(broken))


def test_drift_and_the_private_mean_span_blocks() -> None:
    kept = MEAN @ MEAN / np.average(np.square(WIDE).sum(axis=1), weights=COUNTS)
    assert measure_drift(updates_of(DELTAS, COUNTS)) == pytest.approx(1 - kept, rel=1e-12)

    config = PrivacyConfig(max_norm=500.0, noise_multiplier=0.001, sampling_fraction=1.0)
    parts = [clip(part, 500 / 2**0.5).sum(axis=0) for part in np.split(WIDE, [SIZE - 50], axis=1)]
    noisy = np.concatenate(parts) + np.random.default_rng(0).normal(0, 0.5, SIZE)
    found = compute_private_mean(updates_of(DELTAS), config, 4, np.random.default_rng(0), SIZE - 50)
    np.testing.assert_allclose(found, noisy / 4, rtol=1e-6, atol=1e-12)


@pytest.mark.parametrize("spread", [1.0, 0.1, 0.011, 0.009, 1e-4, 0.0])
def test_distances_are_precise_however_close_the_updates_are(spread: float) -> None:
    rng = np.random.default_rng(0)
    rows = (rng.normal(size=SIZE) + spread * rng.normal(size=(5, SIZE))).astype(np.float32)
    rows[0] *= 1e20  # an attacker's norm takes no digits from the other pairs
    wide = rows.astype(np.float64)
    expected = np.square(wide[:, None] - wide).sum(axis=2)
    np.testing.assert_allclose(measure_squared_distances(updates_of(rows)), expected, rtol=1e-9)


def test_distances_of_nearly_equal_updates_keep_their_digits() -> None:
    rows = np.full((3, SIZE), 1e6, np.float32)
    rows[:, -1] = [0, 2**-20, 3 * 2**-20]
    expected = 2.0**-40 * np.array([[0, 1, 9], [1, 0, 4], [9, 4, 0]])
    np.testing.assert_array_equal(measure_squared_distances(updates_of(rows)), expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", AGGREGATORS)
def test_a_rule_copies_no_update(name: str) -> None:
    updates = updates_of(np.ones((8, 1_000_000), np.float32))
    tracemalloc.start()
    AGGREGATORS[name].rule(updates)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < 2 * updates[0].delta.nbytes
