"""A sample of ONNX's own operator tests through `models add` and the engine.

`python -m benchmarks.models.onnx_operators` runs all.
"""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from benchmarks.models.onnx_operators import judge, operator_tests

pytestmark = pytest.mark.long  # it builds many models
NUM_TESTS = 120


def test_operators_are_served_and_answer_as_onnx_says(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    """Of the tests that ONNX Runtime passes, 95 % are served, and none answers differently."""
    verdicts = {}
    for test in random.Random(0).sample(operator_tests(), NUM_TESTS):
        folder: Path = tmp_path_factory.mktemp("operator")
        verdicts[test.name] = judge(test, folder)

    counted = {
        name: verdict for name, verdict in verdicts.items() if verdict.result != "not counted"
    }
    failed = {name: verdict for name, verdict in counted.items() if verdict.result != "served"}
    assert len(counted) > NUM_TESTS / 2
    assert len(failed) <= 0.05 * len(counted), failed
    assert all(verdict.result == "refused" for verdict in failed.values()), failed
