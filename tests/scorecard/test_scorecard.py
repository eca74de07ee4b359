"""Tests that the committed scorecard is up to date."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
from pathlib import Path

import numpy as np
import pytest

from tests.scorecard.scores import COMMITTED, Score, describe_changes, read_scores, write_scores

ROOT = Path(__file__).parents[2]
HAS_LOCKED_NUMPY = f"numpy=={np.__version__}" in (ROOT / "constraints.txt").read_text().split()


@pytest.mark.long
@pytest.mark.xdist_group("scorecard")  # a group without quick tests starts early
@pytest.mark.skipif(sysconfig.get_platform() != "linux-x86_64", reason="rounding may differ")
@pytest.mark.skipif(not HAS_LOCKED_NUMPY, reason="random numbers and rounding may differ")
def test_behaviour_is_as_committed(tmp_path: Path) -> None:
    path = tmp_path / "scores.txt"
    command = [sys.executable, "-m", "tests.scorecard", str(path)]
    changes = subprocess.check_output(command, cwd=ROOT, text=True)

    if read_scores(path) != read_scores(COMMITTED):
        pytest.fail(
            f"Behaviour has changed:\n{changes}"
            "If you intended that, run `make scorecard`, commit tests/scorecard/scores.txt,"
            " and explain each worse row in the commit message.",
            pytrace=False,
        )


def test_changes_are_described_by_hand(tmp_path: Path) -> None:
    """The costs rise by 10, 10, 10 and 30 %. The standard error is 5 %, and t is 3.18."""
    before = {"a": Score(90, (1, 1, 1, 1)), "b": Score(50), "same": Score(1), "old": Score(1)}
    after = {"a": Score(80, (1.1, 1.1, 1.1, 1.3)), "b": Score(51), "same": Score(1.001)}
    path = tmp_path / "scores.txt"
    write_scores(path, after | {"new": Score(1)})

    assert list(describe_changes(before, read_scores(path))) == [
        "a: on time 90.00% -> 80.00%, cost +15.0% ±15.9%",
        "b: on time 50.00% -> 51.00%",
        "old: removed",
        "new: added",
    ]
