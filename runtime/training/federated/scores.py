"""Accuracy on the data that clients hold back."""

from __future__ import annotations

import math
from collections.abc import Collection

from drlctl.runtime.messages import Tally


def pool_tallies(tallies: Collection[Tally]) -> tuple[float, float] | tuple[None, None]:
    """Return (accuracy, mean loss) over the examples of all tallies, or (None, None) if there are no examples."""
    total = sum(tally.num_examples for tally in tallies)
    if not total:
        return None, None
    return sum(tally.num_right for tally in tallies) / total, math.fsum(tally.loss * (tally.num_examples / total) for tally in tallies)
