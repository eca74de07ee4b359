"""Accuracy on the data that clients hold back."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

from drlctl.runtime.messages import Tally


def pooled(tallies: Collection[Tally]) -> tuple[float, float] | tuple[None, None]:
    """(accuracy, mean loss) over the examples of all these clients; None for both without any."""
    total = sum(tally.num_examples for tally in tallies)
    if not total:
        return None, None
    return sum(tally.num_right for tally in tallies) / total, math.fsum(tally.loss * (tally.num_examples / total) for tally in tallies)


def before_and_after(before: Mapping[str, Tally], after: Mapping[str, Tally]) -> tuple[float, float] | None:
    """The accuracy of two sets of weights, over the clients that have measured both; None if none has."""
    both = before.keys() & after.keys()
    first, _ = pooled([before[name] for name in both])
    last, _ = pooled([after[name] for name in both])
    return None if first is None or last is None else (first, last)
