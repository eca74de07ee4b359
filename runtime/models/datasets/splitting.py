"""Stratified division of a data set into training, validation and test examples."""

from __future__ import annotations

import numpy as np
from sklearn.model_selection import train_test_split

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidDataset
from drlctl.runtime.models.datasets.dataset import PARTS

TEST_FRACTION = 0.2
"""Share of all images that is used for testing, if a data set has no such part."""
VALIDATION_FRACTION = 0.1
"""Share of the remaining images that is used for validation, if a data set has no such part."""


def complete_splits(parts: dict[str, Examples], seed: int) -> dict[str, Examples]:
    """Take missing "validation" and "test" parts from "train".

    Parts that are sorted by class are shuffled, so that their first examples are of all classes.
    Raises InvalidDataset if a class has too few images for every part.
    """
    parts = dict(parts)
    for name, fraction in (("test", TEST_FRACTION), ("validation", VALIDATION_FRACTION)):
        if name not in parts:
            rest = parts["train"]
            parts["train"], parts[name] = take(rest, round(len(rest.labels) * fraction), seed)
    return {name: _shuffle_sorted(parts[name], seed) for name in PARTS}


def take(examples: Examples, count: int, seed: int) -> tuple[Examples, Examples]:
    """Divide examples into (the rest, `count` examples), stratified.

    Raises InvalidDataset if a class has too few examples.
    """
    everything = np.arange(len(examples.labels))
    labels = examples.labels
    try:
        rest, taken = train_test_split(
            everything, test_size=count, stratify=labels, random_state=seed
        )
    except ValueError as exc:
        raise InvalidDataset(
            f"cannot divide {len(labels)} images so that {count} of them contain every class: {exc}"
        ) from exc
    return examples.select_rows(rest), examples.select_rows(taken)


def _shuffle_sorted(examples: Examples, seed: int) -> Examples:
    """Shuffle examples that are sorted by label; leave others as they are."""
    if np.any(np.diff(examples.labels) < 0):
        return examples
    return examples.select_rows(np.random.default_rng(seed).permutation(len(examples.labels)))
