"""Deterministic minibatches: the examples of a step as a function of seed and step number.

A checkpoint therefore needs only the number of steps.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch


def draw_minibatch(num_examples: int, batch_size: int, seed: int, step: int) -> np.ndarray:
    """int64 indices of one step's batch.

    Every epoch is shuffled anew; an incomplete last batch is dropped.

    A client with fewer examples than a batch uses all of them in every step.
    """
    size = min(batch_size, num_examples)
    epoch, position = divmod(step, num_examples // size)
    order = np.random.default_rng([seed, epoch]).permutation(num_examples)
    return order[position * size : (position + 1) * size]


def derive_step_seed(seed: int, step: int) -> int:
    """Seed of other randomness in a step, such as dropout."""
    return int(np.random.SeedSequence([seed, step]).generate_state(1)[0])


# ----------------------------------------------------------------
# Torch's random numbers during one training step.


@contextmanager
def seed_step_randomness(seed: int, step: int, threads: int = 1) -> Iterator[None]:
    """Seed torch's generator from `seed` and `step`, and set its number of threads.

    Restores both afterwards.

    The numbers equal those after `torch.manual_seed`, which also seeds absent devices and formats
    the call stack for each. On small networks that takes longer than the step.
    """
    before = torch.get_rng_state()
    threads_before = torch.get_num_threads()
    _use_threads(threads)
    torch.default_generator.manual_seed(derive_step_seed(seed, step))
    try:
        yield
    finally:
        torch.set_rng_state(before)
        _use_threads(threads_before)


def _use_threads(threads: int) -> None:
    if threads != torch.get_num_threads():  # torch empties its caches in each call
        torch.set_num_threads(threads)
