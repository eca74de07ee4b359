"""Tests of the evidence that a node keeps about its worker's crashes."""

from __future__ import annotations

from drlctl.runtime.node.workers.crash_history import MEMORY_S, CrashHistory


def test_only_a_repeated_crash_gets_a_long_test() -> None:
    history = CrashHistory()
    needs = []
    for at_s in (0.0, MEMORY_S + 1, MEMORY_S + 2):
        history.record_crash(at_s)
        needs.append(history.needs_long_test(at_s))
    assert needs == [False, False, True]


def test_a_stream_of_poison_causes_long_tests_for_a_tenth_of_the_time() -> None:
    history = CrashHistory()
    num_tests = 0
    for at_s in range(1000):
        history.record_crash(at_s)
        if history.needs_long_test(at_s):
            history.record_long_test(at_s, at_s + 1)
            num_tests += 1
    assert num_tests == 100
    assert history.may_blame_inputs(1000)
    assert not history.describe_unexplained(1000)


def test_unexplained_crashes_are_reported_and_forgotten() -> None:
    history = CrashHistory()
    history.record_unexplained(0.0)
    assert not history.may_blame_inputs(1.0)
    assert not history.describe_unexplained(1.0)

    history.record_unexplained(1.0)
    history.record_unexplained(2.0)
    assert "worked when retried" in history.describe_unexplained(3.0)
    assert not history.describe_unexplained(MEMORY_S + 2)
    assert history.may_blame_inputs(MEMORY_S + 2)


def test_a_machine_that_was_sick_has_no_warning_but_blames_no_input() -> None:
    history = CrashHistory()
    for at_s in range(3):
        history.record_unexplained(at_s)
    history.record_failed_test(100.0)
    assert not history.describe_unexplained(101.0)
    assert not history.may_blame_inputs(MEMORY_S + 99)
