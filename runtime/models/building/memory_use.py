"""Memory of a loaded variant, measured in a new process.

    python -m drlctl.runtime.models.building.memory_use DIRECTORY VARIANT        prints the bytes

The process loads every segment of the variant, as an edge node does, and prints the growth of its
resident set. This includes the data that ONNX Runtime allocates once per process, but not the code
of libraries.
"""

from __future__ import annotations

import gc
import statistics
import subprocess
import sys
from pathlib import Path

import psutil

from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import SystemFailure, UnknownModel, describe_unknown_name
from drlctl.runtime.inference.engine import Engine

NUM_LOADS = 3
LONGEST_LOAD_S = 300.0


def measure_loaded_bytes(directory: Path, variant: str) -> int:
    """Measure how much a process's resident set grows when it loads all segments of a variant.

    The result is the median of NUM_LOADS processes.

    Raises UnknownModel if the model or variant does not exist, and SystemFailure if a process fails
    or takes too long.
    """
    manifest = load_manifest(directory)
    if variant not in manifest.variants:
        raise UnknownModel(
            describe_unknown_name(
                f"variant of {manifest.model}", variant, sorted(manifest.variants)
            )
        )
    return int(
        statistics.median(_load_in_new_process(directory, variant) for _ in range(NUM_LOADS))
    )


def _load_in_new_process(directory: Path, variant: str) -> int:
    argv = [sys.executable, "-P", "-m", __name__, str(directory), variant]
    try:
        done = subprocess.run(
            argv, capture_output=True, text=True, check=True, timeout=LONGEST_LOAD_S
        )
        return int(done.stdout)
    except subprocess.CalledProcessError as exc:
        raise SystemFailure(
            f"the process that loads {variant} of {directory} failed: {exc.stderr.strip()[-300:]}"
        ) from exc
    except (subprocess.TimeoutExpired, ValueError) as exc:
        raise SystemFailure(
            f"the process that loads {variant} of {directory} returned no number: {exc}"
        ) from exc


def measure_growth_bytes(directory: Path, variant: str) -> int:
    """Load a variant in this process, and return the growth of the resident set.

    Raises UnknownModel.
    """
    engine = Engine(directory)
    process = psutil.Process()
    gc.collect()
    before_bytes = process.memory_info().rss
    engine.preload(variant=variant)
    gc.collect()
    return int(process.memory_info().rss - before_bytes)


if __name__ == "__main__":
    sys.stdout.write(f"{measure_growth_bytes(Path(sys.argv[1]), sys.argv[2])}\n")
