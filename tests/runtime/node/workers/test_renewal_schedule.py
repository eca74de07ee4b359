"""Tests of the pauses between a node's attempts to bring back an accelerator."""

from __future__ import annotations

import pytest

from drlctl.runtime.node.workers.renewal_schedule import RenewalSchedule


@pytest.mark.parametrize(
    ("has_reloaded", "expected_s"),
    [
        (False, [0, 2, 6, 14, 30, 50, 70, 90, 110, 130, 150, 170]),
        (True, [0, 2, 6, 14, 30, 62, 126, 254, 510, 1022, 1622, 2222]),
    ],
)
def test_pauses_grow_and_begin_anew(*, has_reloaded: bool, expected_s: list[int]) -> None:
    schedule = RenewalSchedule()
    began_s = []
    for at_s in (*range(expected_s[-1] + 1), 9000, 9001, 9002):
        if schedule.begin(at_s):
            began_s.append(at_s)
            schedule.end(at_s, has_reloaded=has_reloaded)
    assert began_s == [*expected_s, 9000, 9002]


def test_one_attempt_runs_at_a_time() -> None:
    schedule = RenewalSchedule()
    assert schedule.begin(0)
    assert not schedule.begin(9000)
