"""Measurement of the time that nodes take to inspect inputs, for caches, filters and difficulty.

It is measured on this host and multiplied by the tier's slowdown. The shortest of many inspections counts, to exclude the host's noise.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from timeit import timeit
from typing import Any

import numpy as np

from drlctl.runtime.artifacts.examples import load_sample, sample_indices
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.inference.difficulty_fit import NUM_FOLDS
from drlctl.runtime.models.difficulty import fit_difficulty, supports_difficulty
from drlctl.runtime.node.workers.input_inspector import inspect_input
from drlctl.runtime.profiling.profile import DifficultyProfile, write_levels
from drlctl.runtime.protocol.events import Inspect
from drlctl.runtime.transport.codecs.payload import pack

NUM_INSPECTIONS = 200
SMALL_BYTES = 1 << 10
LARGE_BYTES = 1 << 18


def measure_lookup_s(inputs: Sequence[np.ndarray], slowdown: float) -> float:
    """Seconds for the fingerprint of one of these inputs as clients send them, on a node with this slowdown."""
    return slowdown * _inspection_s(inputs, digest=True)


def measure_thumbnail_s(inputs: Sequence[np.ndarray], side: int, slowdown: float, file_for: Manifest | None = None) -> float:
    """Seconds for the thumbnail of one of these inputs; 0 if they are not pictures.  `file_for`: the model, if they are picture files."""
    try:
        return slowdown * _inspection_s(inputs, thumbnail_side=side, file_for=file_for)
    except InvalidTensor:
        return 0.0


def measure_payload_lookup_s(slowdown: float) -> tuple[float, float]:
    """(seconds for the fingerprint of any payload, additional seconds per byte), from a small and a large payload."""
    small_s, large_s = (
        slowdown * _inspection_s([np.zeros(size, dtype=np.uint8)] * NUM_INSPECTIONS, digest=True) for size in (SMALL_BYTES, LARGE_BYTES)
    )
    per_byte_s = max(0.0, large_s - small_s) / (LARGE_BYTES - SMALL_BYTES)
    return max(0.0, small_s - per_byte_s * SMALL_BYTES), per_byte_s


def profile_difficulty(model_dir: Path, slowdown: float) -> DifficultyProfile | None:
    """Fit the model's difficulty predictor, and record its predictions for all examples; None if it has too few, or cannot have one."""
    if not supports_difficulty(load_manifest(model_dir)) or len(load_sample(model_dir, "validation").labels) < NUM_FOLDS:
        return None
    fitted = fit_difficulty(model_dir)
    examples = load_sample(model_dir, "test")
    manifest = load_manifest(model_dir)
    inputs = [examples.sent(index)[0] for index in range(min(len(examples.labels), NUM_INSPECTIONS))]
    file_for = manifest if examples.file_bytes() is not None else None
    return DifficultyProfile(
        targets=fitted.predictor.targets,
        predicted={split: write_levels(levels[:, sample_indices(levels.shape[1])]) for split, levels in fitted.levels.items()},
        look_s=slowdown * _inspection_s(inputs, difficulty=fitted.predictor, file_for=file_for),
    )


def _inspection_s(inputs: Iterable[np.ndarray], **wanted: Any) -> float:
    """Shortest time to inspect one of the inputs with these options of `Inspect`. Raises InvalidInput."""
    jobs = (
        Inspect(request_id=0, payload=pack([each]), **{"digest": False, **wanted}) for each in itertools.islice(inputs, NUM_INSPECTIONS)
    )
    return min(timeit(partial(inspect_input, job), number=1) for job in jobs)
