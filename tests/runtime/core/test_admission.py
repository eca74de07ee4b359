"""Tests of admission control: the rule, and the measurements that it uses."""

from __future__ import annotations

import pytest

from drlctl.runtime.core.admission import SlowdownEstimate, refuse_if_late


@pytest.mark.parametrize(
    ("wait_s", "needed_s", "left_s", "reason"),
    [
        (0.0, 0.2, 0.2, None),  # just in time, without waiting
        (0.0, 0.21, 0.2, "deadline"),
        (0.09, 0.1, 0.2, None),
        (0.1, 0.1, 0.2, "wait"),  # in time if everything takes as long as expected
        (0.0, 0.1, -1.0, "deadline"),
    ],
)
def test_a_request_may_wait_for_most_of_its_slack(
    wait_s: float, needed_s: float, left_s: float, reason: str | None
) -> None:
    """A request is refused if it would wait for nearly all its slack, or cannot be on time."""
    refusal = refuse_if_late(wait_s, needed_s, left_s)
    assert (refusal.reason if refusal is not None else None) == reason


def test_a_slow_host_is_noticed_and_a_stall_is_not() -> None:
    """The slowdown follows lasting changes, and one very long computation hardly moves it."""
    slowdown = SlowdownEstimate()
    for number in range(30):
        slowdown.add(0.03, 0.01, 0.03 * number)
    assert slowdown.estimate(0.9) == pytest.approx(3.0, rel=0.05)
    slowdown.add(100.0, 0.01, 0.9)
    assert slowdown.estimate(0.9) < 4.0


def test_a_fast_host_is_known_after_one_computation() -> None:
    """One short computation suffices, so that requests which fit are not refused because the model
    was built on a slow host.
    """
    slowdown = SlowdownEstimate(is_fixed=False)
    slowdown.add(0.01, 0.1, 5.0)
    assert slowdown.estimate_least(5.0) == pytest.approx(0.1)


def test_old_measurements_refuse_nothing() -> None:
    """After a while without measurements, an emulated tier is as fast as configured, and the speed
    of a real host is unknown.
    """
    for is_fixed in (True, False):
        slowdown = SlowdownEstimate(is_fixed=is_fixed)
        slowdown.add(0.05, 0.01, 1.0)
        assert slowdown.estimate_least(1.0) > 1.0
        assert slowdown.estimate_least(2.1) == is_fixed


def test_one_quick_computation_ends_a_slow_time_but_is_no_faster_than_the_node_ever_was() -> None:
    slowdown = SlowdownEstimate(is_fixed=False)
    slowdown.assume(1.0)
    slowdown.assume(10.0)
    slowdown.add(0.05, 0.1, 1.0)
    assert slowdown.estimate(1.0) == pytest.approx(0.9)


def test_a_job_that_takes_far_too_long_is_expected_to_need_half_as_long_again() -> None:
    real, emulated = SlowdownEstimate(is_fixed=False), SlowdownEstimate()
    assert [real.estimate_overrun(took_s, 0.1) for took_s in (0.24, 0.3)] == pytest.approx([1, 4.5])
    assert real.estimate_overrun(5.0, 0.0) == emulated.estimate_overrun(5.0, 0.1) == 1


def test_a_job_that_others_have_delayed_keeps_the_slowdown_current() -> None:
    slowdown = SlowdownEstimate(is_fixed=False)
    slowdown.assume(1.0)
    slowdown.assume(3.0)
    slowdown.add(0.2, 0.1, at_s=0.0)
    slowdown.confirm(0.4, at_s=0.9)
    assert (slowdown.estimate_least(1.8), slowdown.deviation) == pytest.approx((2.8, 2 / 15))
    slowdown.confirm(0.0, at_s=5.0)
    assert slowdown.estimate(5.0) == 3.0
