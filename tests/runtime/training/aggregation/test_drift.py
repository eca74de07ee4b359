"""Client drift, by hand."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.runtime.messages import UpdateHeader
from drlctl.runtime.training.aggregation.drift import measure_drift
from drlctl.runtime.training.aggregation.update import Update


def update(*delta: float, num_examples: int = 1) -> Update:
    return Update(
        header=UpdateHeader(client="c", round=0, num_examples=num_examples),
        delta=np.array(delta, np.float32),
    )


@pytest.mark.parametrize(
    ("updates", "expected"),
    [
        ((update(1, 2), update(1, 2)), 0.0),
        ((update(1, 0), update(-1, 0)), 1.0),
        ((update(1, 0), update(0, 1)), 0.5),
        # The mean is a half, of which the square is a quarter.
        ((update(1, 0, num_examples=3), update(-1, 0)), 0.75),
    ],
)
def test_drift_is_what_the_mean_does_not_have(updates: tuple[Update, ...], expected: float) -> None:
    """0 for equal updates, 1 for updates that cancel out, weighted by examples."""
    assert measure_drift(updates) == pytest.approx(expected, abs=1e-9)


def test_of_one_or_of_none_that_moved_nothing_is_known() -> None:
    """A single update and zero updates give None."""
    assert measure_drift([update(1, 2)]) is None
    assert measure_drift([update(0, 0), update(0, 0)]) is None
