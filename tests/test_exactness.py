"""The verdict of benchmarks/models/exactness.py can fail."""

import numpy as np
import pytest

from benchmarks.models.exactness import TOLERANCE, TRIALS, find_lossy_choices, measure_difference
from benchmarks.models.real_models import MODELS


def test_every_real_model_has_a_trial() -> None:
    assert set(TRIALS) == {model.name for model in MODELS}


@pytest.mark.parametrize(
    ("values", "is_equal"),
    [([640.01, 0.3], True), ([640, 0.29], False), ([640, np.nan], False), ([[640, 0.3]], False)],
)
def test_a_score_counts_beside_a_coordinate(values: list[float], *, is_equal: bool) -> None:
    difference = measure_difference({"output": np.array(values)}, {"output": np.array([640, 0.3])})
    assert (difference <= TOLERANCE) == is_equal


@pytest.mark.parametrize(
    ("decision", "reused", "expected"),
    [
        ("fp32 x1 d2-e8 identity+zstd", "no", set()),
        ("int8 x0 d0-e4 jpeg75", "no", {"int8", "x0", "jpeg75"}),
        ("fp32 x<1 d8-e8", "no", {"x<1"}),
        ("", "cache-similar", {"cache-similar"}),
    ],
)
def test_lossy_choices_are_found(decision: str, reused: str, expected: set[str]) -> None:
    assert find_lossy_choices({"decision": decision, "reused": reused}, last_exit=1) == expected
