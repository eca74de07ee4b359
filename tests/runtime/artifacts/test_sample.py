"""Tests of the sample of examples from which requests draw their inputs."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.artifacts.examples import (
    MAX_SAMPLE,
    Examples,
    ExitResults,
    load_sample,
    load_sample_results,
    sample_indices,
    save_examples,
)


@given(st.integers(1, 70_000))
def test_they_are_spread_over_the_split(count: int) -> None:
    """All examples of a small split are used, and evenly spaced ones of a large split."""
    index = sample_indices(count)
    assert len(index) == min(count, MAX_SAMPLE)
    assert (index[0], index[-1]) == (0, count - 1)
    steps = np.diff(index)
    assert not len(steps) or (steps.min() >= 1 and steps.max() - steps.min() <= 1)


def test_images_and_results_belong_together(tmp_path: Path) -> None:
    """Images, labels and recorded predictions belong to the same examples."""
    count = 2 * MAX_SAMPLE + 7
    numbers = np.arange(count)
    examples = Examples(images=numbers.reshape(-1, 1, 1).astype(np.int64), labels=numbers)
    results = ExitResults(
        correct=(numbers[None] % 2).astype(np.uint8), entropies=numbers[None] / count
    )
    save_examples(tmp_path, {"test": examples}, {"test": {"fp32": results}})
    loaded, results = load_sample(tmp_path, "test"), load_sample_results(tmp_path, "test", "fp32")
    assert len(loaded.labels) == MAX_SAMPLE
    assert loaded.images[:, 0, 0].tolist() == loaded.labels.tolist()
    assert results.correct[0].tolist() == (loaded.labels % 2).tolist()
    assert (results.entropies[0] * count).round().astype(int).tolist() == loaded.labels.tolist()
