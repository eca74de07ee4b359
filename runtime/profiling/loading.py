"""Measurement of the time to load model segments, and to store and read model files.

A session takes a fixed time, plus a time for each of its stages. One session of all S stages saves the fixed time S - 1 times compared
with S sessions of one stage:

    fixed = (sum of single stages - whole) / (S - 1)             stage = single stage - fixed, both at least 0
"""

from __future__ import annotations

import statistics
import tempfile
from functools import partial
from hashlib import sha256
from pathlib import Path
from timeit import repeat, timeit

from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.files import cache_dir
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.profiling.profile import LoadingProfile, VariantLoading

REPEATS = 5
"""Number of measurements, of which the median counts."""
SMALL_BYTES = 1 << 12
LARGE_BYTES = 1 << 22


def measure_loading(model_dir: Path) -> LoadingProfile:
    """Measure the time to load each variant of a model, and to store files. Raises UnknownModel."""
    keep_s, keep_s_per_byte, read_s_per_byte = _measure_files()
    manifest = load_manifest(model_dir)
    return LoadingProfile(
        variants={variant: _measure_variant(model_dir, manifest, variant) for variant in manifest.variants},
        keep_s=keep_s,
        keep_s_per_byte=keep_s_per_byte,
        read_s_per_byte=read_s_per_byte,
    )


def split_load_s(single_s: list[float], whole_s: float) -> tuple[float, tuple[float, ...]]:
    """(fixed seconds of a session, seconds of each stage), from the times of single stages and of all stages together."""
    num_saved = len(single_s) - 1
    fixed_s = min(max(0.0, (sum(single_s) - whole_s) / num_saved), *single_s) if num_saved else 0.0
    return fixed_s, tuple(each_s - fixed_s for each_s in single_s)


def _measure_variant(model_dir: Path, manifest: Manifest, variant: str) -> VariantLoading:
    info = manifest.variants[variant]
    timings = [_time_segments(Engine(model_dir), variant) for _ in range(REPEATS)]
    cold_s, whole_s, *single_s = (statistics.median(column) for column in zip(*timings, strict=True))
    session_s, stage_s = split_load_s(single_s, whole_s)
    shared = info.weights is not None
    return VariantLoading(
        graph_bytes={name: segment.num_bytes for name, segment in info.segments.items()},
        weights_bytes=info.weights.num_bytes if info.weights is not None else 0,
        standalone=tuple(name for name, segment in info.segments.items() if not segment.weights) if shared else (),
        session_s=session_s,
        stage_s=stage_s,
        weights_s=max(0.0, cold_s - single_s[0]) if shared else 0.0,
    )


def _time_segments(engine: Engine, variant: str) -> list[float]:
    """Seconds to load the first stage with the weights, then all stages as one segment, then each stage alone."""
    num_stages = engine.manifest.num_stages
    last = len(engine.manifest.exit_ends) - 1
    stages = [(stage, stage + 1, last if stage + 1 == num_stages else None) for stage in range(num_stages)]

    def load_s(start: int, stop: int, exit: int | None) -> float:
        return timeit(partial(engine.load, variant, start, stop, exit), number=1)

    cold_s = load_s(*stages[0])
    whole_s = load_s(0, num_stages, last) if num_stages > 1 else cold_s  # the weights are in memory from here on
    engine.unload(variant, *stages[0])
    return [cold_s, whole_s, *(load_s(*stage) for stage in stages)]


def _measure_files() -> tuple[float, float, float]:
    """(seconds to store a file, additional seconds per byte, seconds per byte to read it), in the cache folder."""
    base = cache_dir()
    base.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=base) as folder:
        store = ArtifactStore(Path(folder), 2 * LARGE_BYTES)
        (small_s, _), (large_s, read_s) = (_median_times(store, bytes(size)) for size in (SMALL_BYTES, LARGE_BYTES))
    per_byte_s = max(0.0, large_s - small_s) / (LARGE_BYTES - SMALL_BYTES)
    return small_s, per_byte_s, read_s / LARGE_BYTES


def _median_times(store: ArtifactStore, data: bytes) -> tuple[float, float]:
    """Seconds to store and to read these bytes."""
    name = sha256(data).hexdigest()
    keep_s = statistics.median(repeat(partial(store.keep, name, data), number=1, repeat=REPEATS))
    return keep_s, statistics.median(repeat(partial(store.read, name), number=1, repeat=REPEATS))
