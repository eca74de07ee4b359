"""Measures how much a host gains from computing several requests as one batch.

A batch of n requests takes about f + (1 - f) * n times as long as one request (batching.py). The
fixed fraction f is 0 if batches gain nothing, and 1 if further requests are free.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from statistics import median_low
from timeit import timeit
from typing import NamedTuple

import numpy as np

from drlctl.runtime.errors import OutOfMemory
from drlctl.runtime.inference.batching import fit_fixed_fraction
from drlctl.runtime.inference.engine import Engine, make_random_inputs

MAX_BATCH = 32
"""The largest batch that a node chooses by itself.

At f = 0.9, twice as many would add only 12 %.
"""
MIN_GAIN = 1.1
"""The batch size doubles while that raises the throughput by this factor."""
MIN_FIXED_FRACTION = 0.25
"""A smaller fraction is within the noise of a busy host, and not worth the longer latency."""
MIN_RUNS, MAX_RUNS = 2, 7
"""The runs for each size. The first one allocates memory, so it never counts alone."""


class Effort(NamedTuple):
    """How thoroughly batches are measured."""

    least_size: int
    """Sizes up to this one are timed even if they seem to gain nothing."""
    size_s: float
    """After this time, no further run of a size begins."""
    summarise: Callable[[list[float]], float]
    """The time of a size, from those of its runs."""


ON_CPU = Effort(least_size=2, size_s=0.1, summarise=min)
"""Batches seldom pay on a CPU, and measuring delays a node's start.

Other processes interrupt runs.
"""
ON_ACCELERATOR = Effort(least_size=8, size_s=1.0, summarise=median_low)
"""If noise hid the gain here, the node would lose much of its throughput for good.
The fastest run would favour the small sizes, which get more runs.
"""


class BatchCost(NamedTuple):
    """The useful batch size, and the fixed fraction up to it."""

    max_batch: int = 1
    fixed_fraction: float = 0.0


def measure_batches(
    time_batch_s: Callable[[int], float],
    max_batch: int | None = None,
    effort: Effort = ON_ACCELERATOR,
) -> BatchCost:
    """Time batches of 1, 2, 4 ... requests.

    The size grows up to `max_batch`, or by default for as long as that pays.
    """
    time_size_s = partial(_time_size_s, time_batch_s, effort)
    times_s = {1: time_size_s(1)}
    size = 1
    while size < (max_batch or MAX_BATCH):
        larger = min(2 * size, max_batch or MAX_BATCH)
        try:
            times_s[larger] = time_size_s(larger)
        except OutOfMemory:
            break
        gain = (times_s[size] / size) / (times_s[larger] / larger)
        size = larger
        if max_batch is None and size >= effort.least_size and gain < MIN_GAIN:
            break

    if size == 1:
        return BatchCost()
    if size > 2:  # a slow start must not pass for a gain
        times_s[1] = min(times_s[1], time_size_s(1))
    every_s = np.interp(np.arange(1, size + 1), list(times_s), list(times_s.values()))
    fraction = fit_fixed_fraction(every_s.tolist())
    if max_batch is None and fraction < MIN_FIXED_FRACTION:
        return BatchCost()
    return BatchCost(size, fraction)


def measure_engine_batches(engine: Engine, variant: str, max_batch: int | None) -> BatchCost:
    """`measure_batches` with random inputs through a whole variant. Raises like `Engine.run`.

    An accelerator keeps a warmed-up session for each of the useful sizes.
    """
    whole = (variant, *engine.manifest.whole_segment)
    if max_batch == 1 or engine.uses_backend or not engine.manifest.any_batch(*whole):
        return BatchCost()
    row = make_random_inputs(engine.manifest.variants[variant], 0, np.random.default_rng(0))

    def time_batch_s(size: int) -> float:
        engine.add_batch_sizes(variant, size)
        return timeit(partial(engine.run_batch, *whole, [row] * size), number=1)

    effort = ON_CPU if engine.is_on_cpu(variant) else ON_ACCELERATOR
    cost = measure_batches(time_batch_s, max_batch, effort)
    engine.drop_batch_sizes(cost.max_batch)
    return cost


def warm_up_variants(engine: Engine, max_batch: int) -> None:
    """Give each loaded variant on an accelerator its batch sizes, as far as the memory allows."""
    for variant in engine.variants:
        with suppress(OutOfMemory):
            engine.add_batch_sizes(variant, max_batch)


def _time_size_s(time_batch_s: Callable[[int], float], effort: Effort, size: int) -> float:
    runs_s = [time_batch_s(size) for _ in range(MIN_RUNS)]
    while len(runs_s) < MAX_RUNS and sum(runs_s) < effort.size_s:
        runs_s.append(time_batch_s(size))
    return effort.summarise(runs_s)
