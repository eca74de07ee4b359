"""Throughput of batched inference relative to single requests, in ONNX Runtime on one thread.

All batch sizes run in turn in every round, in one process.  The figures use the least processor time of the computing thread,
because the wall clock includes interruptions by other processes.

`n=4` is the throughput of batches of 4 relative to single requests on a model with a fixed batch axis of 1.
`one` is the same for single requests on a model with a dynamic batch axis.
`fixed` is the part of a single request's time that a batch needs only once (`fixed_fraction`).
"""

from __future__ import annotations

import time
from itertools import product
from pathlib import Path

import numpy as np
import onnxruntime as ort
from safetensors.numpy import load_file

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import segment_key
from drlctl.runtime.inference.batching import fixed_fraction
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.models.graph.batch_axis import BATCH

SIZES = (1, 2, 4, 8, 16)
ROUNDS, REPEATS = 60, 4
SEGMENTS: tuple[tuple[int, int, int | None], ...] = ((0, 7, 2), (0, 3, 0), (3, 7, 2), (0, 3, None))
"""(start, stop, exit) of each measured segment."""


def session(data: bytes, weights: dict[str, np.ndarray], fixed: bool) -> ort.InferenceSession:
    """A session on one thread, with a fixed batch axis of 1 or a dynamic one."""
    options = ort.SessionOptions()
    options.intra_op_num_threads = options.inter_op_num_threads = 1
    options.add_external_initializers(list(weights), [ort.OrtValue.ortvalue_from_numpy(array) for array in weights.values()])
    if fixed:
        options.add_free_dimension_override_by_name(BATCH, 1)
    return ort.InferenceSession(data, options, providers=["CPUExecutionProvider"])


def fastest_s(runner: ort.InferenceSession, tensor: np.ndarray) -> float:
    feed, times = {runner.get_inputs()[0].name: tensor}, []
    for _ in range(REPEATS):
        start_s = time.thread_time()
        runner.run(None, feed)
        times.append(time.thread_time() - start_s)
    return min(times)


def measure(directory: Path, engine: Engine, variant: str, start: int, stop: int, exit: int | None) -> tuple[float, list[float]]:
    """Least processor seconds of one request with a fixed batch axis, and of each batch size with a dynamic one."""
    info = engine.manifest.variants[variant]
    file = info.segments[segment_key(start, stop, exit)]
    assert info.weights is not None, "the segments of digits-cnn share a weights file"
    data, arrays = (directory / file.path).read_bytes(), load_file(directory / info.weights.path)
    fixed, dynamic = (session(data, {name: arrays[name] for name in file.weights}, is_fixed) for is_fixed in (True, False))
    images = load_examples(directory, "test").images[: max(SIZES)]
    rows = [engine.run(variant, 0, start, None, [image])[0] if start else image for image in images]
    batches = [np.concatenate(rows[:size]) for size in SIZES]
    times = np.array([[fastest_s(fixed, batches[0]), *(fastest_s(dynamic, batch) for batch in batches)] for _ in range(ROUNDS)])
    single_s, *batched_s = times.min(axis=0).tolist()
    return single_s, batched_s


def main() -> None:
    directory = ensure_model("digits-cnn")
    engine = Engine(directory)
    print("Throughput of batches of n / of single requests, ONNX Runtime, one thread")
    print(f"{'segment':<16}{'single us':>10}{'one':>8}" + "".join(f"{f'n={size}':>8}" for size in SIZES[1:]) + f"{'fixed':>8}")
    for variant, (start, stop, exit) in product(("fp32", "int8"), SEGMENTS):
        single_s, batched_s = measure(directory, engine, variant, start, stop, exit)
        ratios = [single_s * size / seconds for size, seconds in zip(SIZES, batched_s, strict=True)]
        share = fixed_fraction(np.interp(range(1, max(SIZES) + 1), SIZES, batched_s).tolist())
        label = f"{variant} {segment_key(start, stop, exit)}"
        print(f"{label:<16}{single_s * 1e6:>10.0f}" + "".join(f"{ratio:>8.2f}" for ratio in ratios) + f"{share:>8.2f}")
