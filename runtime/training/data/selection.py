"""Select examples: by class, at random for the server, and at most a number for each client."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.training.data.partition import Partition


def choose_classes(examples: Examples, numbers: Sequence[int]) -> tuple[Examples, np.ndarray]:
    """Examples of the classes `numbers`, relabelled 0, 1, ... in that order, and their mask, bool [N]."""
    chosen = np.isin(examples.labels, numbers)
    order = np.argsort(numbers)
    labels = order[np.searchsorted(np.asarray(numbers)[order], examples.labels[chosen])].astype(np.int64)
    return Examples(images=examples.images[chosen], labels=labels), chosen


def class_numbers(classes: Sequence[str], wanted: Sequence[str]) -> list[int]:
    """Indices of the wanted classes. Raises InvalidConfig, which lists the classes."""
    unknown = [name for name in wanted if name not in classes]
    if unknown:
        raise InvalidConfig(f"the data have no class {unknown[0]!r}; use some of {', '.join(classes)}")
    return [classes.index(name) for name in wanted]


def draw_root_part(num_examples: int, fraction: float, rng: np.random.Generator) -> np.ndarray:
    """bool [N]: the server's own examples, a random `fraction` of all."""
    part = np.zeros(num_examples, dtype=bool)
    part[rng.permutation(num_examples)[: round(fraction * num_examples)]] = True
    return part


def limit_clients(partition: Partition, limit: int, rng: np.random.Generator) -> Partition:
    """At most `limit` random examples of each client."""
    return tuple(np.sort(rng.permutation(own)[:limit]) for own in partition)
