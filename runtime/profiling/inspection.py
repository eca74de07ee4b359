"""Measurement of the time that nodes take to inspect inputs, for caches and filters.

To inspect an input is to compute its fingerprint, the key for a look-up in the result cache, or its
thumbnail, which the frame filter compares with that of an earlier frame. So the `lookup` functions
time only the fingerprint. profiler.py puts the times into a profile.

They are measured on this host. The shortest of many inspections counts, to exclude the host's
noise.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from functools import partial
from timeit import timeit
from typing import Any

import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.events import Inspect
from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.node.workers.input_inspector import inspect_input
from drlctl.runtime.transport.codecs.payload import pack

NUM_INSPECTIONS = 200
SMALL_BYTES = 1 << 10
LARGE_BYTES = 1 << 18


def measure_lookup_s(inputs: Sequence[np.ndarray]) -> float:
    """Seconds for the fingerprint of one of these inputs as clients send them."""
    return _time_inspection_s(inputs, digest=True)


def measure_thumbnail_s(
    inputs: Sequence[np.ndarray], side: int, file_for: Manifest | None = None
) -> float:
    """Seconds for the thumbnail of one of these inputs; 0 if they are not images.

    `file_for`: the model, if they are image files.
    """
    try:
        return _time_inspection_s(
            inputs, thumbnail_side=side, framing=file_for and file_for.framing
        )
    except InvalidTensor:
        return 0.0


def measure_payload_lookup_s() -> tuple[float, float]:
    """Measure the fixed seconds and the seconds per byte of a payload's fingerprint.

    They follow from a small and a large payload.
    """
    small_s, large_s = (
        _time_inspection_s([np.zeros(size, dtype=np.uint8)] * NUM_INSPECTIONS, digest=True)
        for size in (SMALL_BYTES, LARGE_BYTES)
    )
    per_byte_s = max(0.0, large_s - small_s) / (LARGE_BYTES - SMALL_BYTES)
    return max(0.0, small_s - per_byte_s * SMALL_BYTES), per_byte_s


def _time_inspection_s(inputs: Iterable[np.ndarray], **wanted: Any) -> float:
    """Shortest time to inspect one of the inputs with these options of `Inspect`.

    Raises InvalidInput.
    """
    jobs = (
        Inspect(request_id=0, payload=pack([each]), **{"digest": False, **wanted})
        for each in itertools.islice(inputs, NUM_INSPECTIONS)
    )
    return min(timeit(partial(inspect_input, job), number=1) for job in jobs)
