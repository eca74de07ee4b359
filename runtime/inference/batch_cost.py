"""Measures how much this host gains from computing several requests as one batch.

A batch of n requests takes about f + (1 - f) * n times as long as one request (batching.py).  The fixed fraction f is the share of the time
that a batch pays only once: 0 means no gain, and 1 that further requests are free.  A node finds f for each variant of a model that it
loads, so that its queue can predict the duration of a batch.
"""

from __future__ import annotations

import time
from functools import partial
from timeit import timeit

import numpy as np

from drlctl.runtime.inference.batching import BatchingConfig, fit_fixed_fraction
from drlctl.runtime.inference.engine import Engine, make_random_inputs

ROUNDS = 5
LONG_S = 2.0
"""Time after which no further round begins, once two rounds are complete."""


def find_fixed_fractions(engine: Engine, batching: BatchingConfig) -> dict[str, float]:
    """Variant -> `fixed_fraction`, as configured or measured on the whole model; empty if the node forms no batches."""
    variants = engine.manifest.variants
    if batching.max_batch == 1:
        return {}
    if batching.fixed_fraction is not None:
        return dict.fromkeys(variants, batching.fixed_fraction)
    measured = {variant: measure_fixed_fraction(engine, variant, batching.max_batch) for variant in engine.variants}
    return dict.fromkeys(variants, measured[engine.manifest.full_variant]) | measured


def measure_fixed_fraction(engine: Engine, variant: str, max_batch: int) -> float:
    """Measure batches of 1, 2, 4 ... `max_batch` random inputs through the whole model, and fit the fixed fraction.

    Each round measures all sizes. The shortest time of each size counts, because other processes did not interrupt it.
    """
    sizes = sorted({min(1 << power, max_batch) for power in range(max_batch.bit_length() + 1)})
    rng = np.random.default_rng(0)
    rows = [make_random_inputs(engine.manifest.variants[variant], 0, rng) for _ in range(max_batch)]
    run_whole = partial(engine.run_batch, variant, *engine.manifest.whole_segment)
    rounds = list[list[float]]()
    began_s = time.perf_counter()
    while len(rounds) < 2 or (len(rounds) < ROUNDS and time.perf_counter() - began_s < LONG_S):
        rounds.append([timeit(partial(run_whole, rows[:size]), number=1) for size in sizes])
    fastest_s = np.array(rounds[1:]).min(axis=0)  # the first round creates the session and warms it up
    return fit_fixed_fraction(np.interp(np.arange(1, max_batch + 1), sizes, fastest_s).tolist())
