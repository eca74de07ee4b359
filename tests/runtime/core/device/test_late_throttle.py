"""Tests of when late work may use a device's link."""

from __future__ import annotations

import math

import pytest

from drlctl.runtime.core.device import late_throttle
from drlctl.runtime.core.device.late_throttle import LateThrottle
from drlctl.runtime.core.latency import Estimate


def offload(
    throttle: LateThrottle, at_s: float, num_others: int = 0, *, is_late: bool = False
) -> None:
    """An attempt that occupies the link for 10 ms, and has 0.8 s of slack."""
    estimate = Estimate(link_s=0.01, least_s=0.2)
    late_throttle.note_offload(throttle, estimate, 1.0, is_late, num_others, at_s)


@pytest.mark.parametrize(
    ("num_others", "answered_at_s", "num_misses", "open_at_s"),
    [
        (0, 20, 1, 20.5),
        (0, 20, 2, 21),
        (0, 20, 9, 23),
        (0, 10.2, 1, 20.2),
        (0, 0, 1, 10),
        (1, 0, 1, 21),
    ],
)
def test_each_miss_closes_the_link_while_there_are_timely_responses_to_protect(
    num_others: int, answered_at_s: float, num_misses: int, open_at_s: float
) -> None:
    throttle = LateThrottle()
    late_throttle.note_timely_response(throttle, answered_at_s)
    offload(throttle, 20.0, num_others)
    for _ in range(num_misses):
        late_throttle.note_miss(throttle, 20.0)
    assert late_throttle.find_open_at_s(throttle, 0.01) == pytest.approx(open_at_s)
    assert late_throttle.is_protecting(throttle, 20.1) == (open_at_s > 20)
    assert not late_throttle.is_protecting(throttle, 22.0)


def test_a_long_transfer_goes_at_a_low_rate_or_waits_for_a_quiet_time() -> None:
    throttle = LateThrottle()
    offload(throttle, 20.0)
    offload(throttle, 20.0, num_others=1, is_late=True)
    assert [late_throttle.find_open_at_s(throttle, link_s) for link_s in (0.19, 0.21)] == [
        -math.inf,
        20.4,
    ]
    late_throttle.note_miss(throttle, 20.5)
    assert late_throttle.find_open_at_s(throttle, 0.21) == 22.0
    offload(throttle, 21.0)
    assert late_throttle.find_open_at_s(throttle, 0.21) == 22.5


def test_a_device_that_offloads_nothing_else_yields_to_other_devices_on_its_link() -> None:
    throttle = LateThrottle()
    offload(throttle, 20.0, num_others=1, is_late=True)
    late_throttle.note_miss(throttle, 21.0)
    assert late_throttle.find_open_at_s(throttle, 0.01) < 21
    late_throttle.note_contention(throttle, 20.5)
    assert late_throttle.find_open_at_s(throttle, 0.01) == pytest.approx(22.0)
