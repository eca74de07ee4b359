"""Seeds of randomised tests. Each failure names its seed, and `-k` with that number repeats it."""

from __future__ import annotations

import math
import os


def seeds(number: int) -> range:
    """The first seeds: `number`, or that many times $DRLCTL_SEEDS."""
    return range(math.ceil(number * float(os.environ.get("DRLCTL_SEEDS", "1"))))
