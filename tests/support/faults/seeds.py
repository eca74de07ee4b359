"""Seeds of randomised tests. Each failure names its seed, and `-k` with that number repeats it."""

from __future__ import annotations

import math
import os

import pytest


def seeds(number: int) -> range:
    """The first seeds: `number`, or that many times $DRLCTL_SEEDS."""
    return range(math.ceil(number * float(os.environ.get("DRLCTL_SEEDS", "1"))))


def seed_cases(number: int, num_short: int) -> list[object]:
    """`seeds(number)` as the cases of a test. All but the first `num_short` are long."""
    return [
        pytest.param(seed, marks=() if seed < num_short else pytest.mark.long)
        for seed in seeds(number)
    ]
