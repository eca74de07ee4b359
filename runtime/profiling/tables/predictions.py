"""Synthetic predictions for single inputs that match a table's accuracies and exit rates.

A table has only shares, but a profile needs to know for each input which exits answer it correctly,
and at which exit it leaves. So this module invents NUM_INPUTS inputs with those shares. An input
leaves at an early exit if that exit is confident enough.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from drlctl.runtime.profiling.profile import write_bits
from drlctl.runtime.profiling.tables.measured import ExitShares

NUM_INPUTS = 5000
"""Inputs in a profile from a table, so shares are rounded to 0.02 %."""


def make_predictions(exits: Sequence[ExitShares]) -> tuple[tuple[str, ...], str]:
    """Invent which exits predict each input correctly, and where each input leaves.

    The first result has a string for each exit, with a character per input: 1 for correct and 0 for
    wrong. The second has a digit per input, which is the exit at which it leaves.

    Inputs are ordered by the exit at which they leave. At each exit, three groups have their own
    share of correct predictions: the inputs that leave there, later, and earlier. Within a group,
    the choice of correct predictions is arbitrary.
    """
    ends = np.rint(
        np.minimum(np.cumsum([each.leaves for each in exits[:-1]]), 1.0) * NUM_INPUTS
    ).astype(int)
    bounds = [0, *ends.tolist(), NUM_INPUTS]
    correct = np.zeros((len(exits), NUM_INPUTS), dtype=bool)
    for row, each, start, stop in zip(correct, exits, bounds[:-1], bounds[1:], strict=True):
        total = each.accuracy * NUM_INPUTS
        leaving = stop - start
        staying = NUM_INPUTS - stop
        leaving_correct = leaving * (
            each.accuracy if each.leaving_accuracy is None else each.leaving_accuracy
        )
        others_accuracy = (total - leaving_correct) / max(1, NUM_INPUTS - leaving)
        staying_correct = staying * (
            others_accuracy if each.staying_accuracy is None else each.staying_accuracy
        )
        for first, last, num_correct in (
            (start, stop, leaving_correct),
            (stop, NUM_INPUTS, staying_correct),
            (0, start, total - leaving_correct - staying_correct),
        ):
            row[first : first + min(last - first, max(0, round(num_correct)))] = True

    taken = np.repeat(np.arange(len(exits)), np.diff(bounds))
    return write_bits(correct), "".join(map(str, taken.tolist()))
