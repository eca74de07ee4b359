"""Timings as ratios measured in one run: `make bench`. Absolute times on a shared machine drift."""

import os
from pathlib import Path

# An installation exposes only drlctl, but child processes import benchmarks too.
os.environ["PYTHONPATH"] = os.pathsep.join(
    filter(None, [os.environ.get("PYTHONPATH"), str(Path(__file__).parents[1])])
)
