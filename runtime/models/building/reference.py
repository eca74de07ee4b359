"""Reference times of each stage and head on this host, by which emulated tiers are slowed down."""

from __future__ import annotations

import time
from collections.abc import Sequence

import numpy as np

from drlctl.runtime.inference.engine import Engine

NUM_ROUNDS = 60
MIN_ROUNDS = 10
MAX_S = 10.0
"""Large networks get fewer rounds, so that the measurement takes about this long."""
NUM_REPEATS = 5
"""Consecutive runs of a segment.  The first one is not measured, because it fills the caches."""

Segment = tuple[str, int, int, int | None]


def measure_references(engine: Engine, given: Sequence[np.ndarray]) -> dict[str, tuple[tuple[float, ...], tuple[float, ...]]]:
    """Variant -> (seconds of each stage, seconds of each head), as medians over several rounds.

    Each round runs all segments, so that other load on the host affects all of them equally.  Within a round the fastest of several runs
    counts, which other processes disturbed least.
    """
    manifest = engine.manifest
    segments: list[Segment] = []
    for variant in manifest.variants:
        segments += [(variant, stage, stage + 1, None) for stage in range(manifest.num_stages)]
        segments += [(variant, end, end, exit) for exit, end in enumerate(manifest.exit_ends)]
    inputs = {segment: _input(engine, segment, given) for segment in segments}
    rounds, start_s = list[list[float]](), time.perf_counter()
    while len(rounds) < MIN_ROUNDS or (len(rounds) < NUM_ROUNDS and time.perf_counter() - start_s < MAX_S):
        rounds.append([_fastest_s(engine, segment, inputs[segment]) for segment in segments])
    seconds = dict(zip(segments, np.median(np.array(rounds), axis=0).tolist(), strict=True))
    return {
        variant: (
            tuple(seconds[variant, stage, stage + 1, None] for stage in range(manifest.num_stages)),
            tuple(seconds[variant, end, end, exit] for exit, end in enumerate(manifest.exit_ends)),
        )
        for variant in manifest.variants
    }


def _input(engine: Engine, segment: Segment, given: Sequence[np.ndarray]) -> Sequence[np.ndarray]:
    variant, start, _, _ = segment
    return engine.run(variant, 0, start, None, given) if start else given


def _fastest_s(engine: Engine, segment: Segment, tensors: Sequence[np.ndarray]) -> float:
    seconds = []
    for _ in range(NUM_REPEATS):
        started_at_s = time.perf_counter()
        engine.run(*segment, tensors)
        seconds.append(time.perf_counter() - started_at_s)
    return min(seconds[1:])
