"""The head and the examples of a learned exit."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.inference.learned_exit import MAX_EXAMPLES_BYTES, KernelHead, LearnedExit


def test_the_head_learns_what_no_linear_one_can() -> None:
    features = np.random.default_rng(0).normal(size=(1200, 4)).astype(np.float32)
    logits = 5 * np.eye(2)[(features[:, 0] * features[:, 1] > 0).astype(int)]
    head = KernelHead(features[:1000], logits[:1000])
    assert np.mean(head(features[1000:]).argmax(axis=1) == logits[1000:].argmax(axis=1)) > 0.9


def test_the_examples_are_bounded_and_finite() -> None:
    exit = LearnedExit(num_features=8000, num_classes=2000)
    for value in (np.nan, np.inf, 1e9):
        exit.add_example(np.full(8000, value), np.zeros(2000))
    assert exit.num_examples == 0
    for _ in range(exit.capacity + 10):
        exit.add_example(np.ones(8000), np.zeros(2000))
    assert 0.9 * MAX_EXAMPLES_BYTES < exit.to_arrays()["examples"].nbytes <= MAX_EXAMPLES_BYTES


@pytest.mark.parametrize(("num_classes", "is_narrow"), [(81, True), (1000, False)])
def test_traffic_is_narrow_if_classes_recur(num_classes: int, is_narrow: bool) -> None:
    exit = LearnedExit(1, num_classes)
    for label in np.random.default_rng(0).integers(num_classes, size=100):
        exit.add_example(np.zeros(1), np.arange(num_classes) == label)
    assert exit.is_traffic_narrow == is_narrow


@pytest.mark.parametrize("change", [{"examples": np.zeros((3, 4))}, {"checks": np.array([np.nan])}, {"further": np.zeros(1)}])
def test_arrays_of_another_model_are_refused(change: dict[str, np.ndarray]) -> None:
    exit = LearnedExit(3, 2)
    with pytest.raises(InvalidInput):
        exit.restore(exit.to_arrays() | change)
