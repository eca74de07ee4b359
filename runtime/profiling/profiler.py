"""Measurements that complete a reference profile for the simulators.

They cover leakage, batches, and the look-ups of caches and filters.

The reference profile (reference.py) has a model's times, sizes and accuracies. `complete_reference`
adds to it:

    leakage     how much the tensors at each cut tell about the input, as their distance
                correlation, from 0 to 1
    batches     the fixed fraction: the share of a run's time that a batch takes only once
    look-ups    the time for an input's fingerprint, which the result cache needs, and for its
                thumbnail, which the frame filter needs
"""

from __future__ import annotations

import datetime
import math
import platform
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import load_sample
from drlctl.runtime.host.threads import map_in_threads
from drlctl.runtime.inference.batch_cost import measure_engine_batches
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.inference.quality import stack_summaries
from drlctl.runtime.models.privacy.similarity import distance_correlation
from drlctl.runtime.profiling.inspection import (
    NUM_INSPECTIONS,
    measure_lookup_s,
    measure_payload_lookup_s,
    measure_thumbnail_s,
)
from drlctl.runtime.profiling.profile import Profile

LEAKAGE_EXAMPLES = 200
LEAKAGE_VALUES = 16_384
"""Largest number of values at a cut that count for the leakage.

Larger tensors are sampled evenly.
"""
LARGEST_BATCH = 8
"""Largest batch size that is measured."""


def complete_reference(
    reference: Profile, model_dir: Path, frame_filter: FilterConfig | None = None
) -> Profile:
    """Add leakage, batch costs and look-up times to a model's reference profile.

    They are measured on this host. Raises UnknownModel.
    """
    engine = Engine(model_dir)
    variants = {
        name: replace(
            info,
            leakage=measure_leakage(engine, model_dir, name),
            batch_fixed_fraction=measure_engine_batches(engine, name, LARGEST_BATCH).fixed_fraction,
        )
        for name, info in reference.variants.items()
    }
    examples = load_sample(model_dir, "test")
    inputs = [
        examples.get_sent_inputs(index)[0]
        for index in range(min(len(examples.labels), NUM_INSPECTIONS))
    ]
    file_for = engine.manifest if examples.count_file_bytes() is not None else None
    edge_lookup_s, edge_lookup_s_per_byte = measure_payload_lookup_s()
    return replace(
        reference,
        measured_on=platform.node(),
        measured_at=datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        variants=variants,
        lookup_s=measure_lookup_s(inputs),
        thumbnail_s=measure_thumbnail_s(inputs, (frame_filter or FilterConfig()).side, file_for),
        edge_lookup_s=edge_lookup_s,
        edge_lookup_s_per_byte=edge_lookup_s_per_byte,
    )


def measure_leakage(engine: Engine, model_dir: Path, variant: str) -> tuple[float, ...]:
    """The distance correlation between raw inputs and the tensors of each cut 0..S.

    It is measured on validation examples.
    """
    examples = load_sample(model_dir, "validation")

    def sample_cuts(index: int) -> list[np.ndarray]:
        return [
            _flatten(tensors) for tensors in engine.run_to_cuts(variant, examples.inputs(index))
        ]

    every = map_in_threads(sample_cuts, range(min(len(examples.labels), LEAKAGE_EXAMPLES)))
    # every[example][cut] is a vector. Regroup the vectors into one array [example, value] for each
    # cut.
    raw, *inner = (stack_summaries(values) for values in zip(*every, strict=True))
    return (1.0, *(distance_correlation(raw, values) for values in inner))


def _flatten(tensors: Sequence[np.ndarray]) -> np.ndarray:
    room = LEAKAGE_VALUES // len(tensors)
    values = [
        tensor.reshape(-1)[:: max(1, math.ceil(tensor.size / room))].astype(np.float32)
        for tensor in tensors
    ]
    return np.nan_to_num(np.concatenate(values), posinf=0.0, neginf=0.0)
