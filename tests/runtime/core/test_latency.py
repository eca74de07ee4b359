"""Tests of the dispatcher's safety margin and window, computed by hand."""

from __future__ import annotations

import pytest

from drlctl.runtime.core.latency import (
    compute_surplus_s,
    compute_window_share,
    is_device_fast_enough,
    is_safe,
)
from drlctl.runtime.core.reserve import choose_risk_at_s


@pytest.mark.parametrize(
    ("latency_s", "needed_s"),
    [
        pytest.param(1.6, 1.84, id="a long attempt needs 15 % of its latency to spare"),
        pytest.param(0.4, 0.6, id="a short attempt needs 10 % of its deadline to spare"),
    ],
)
def test_a_safe_attempt_has_a_margin(latency_s: float, needed_s: float) -> None:
    assert is_safe(latency_s, left_s=needed_s + 0.001, deadline_s=2.0)
    assert not is_safe(latency_s, left_s=needed_s - 0.001, deadline_s=2.0)


@pytest.mark.parametrize(("num_others", "window"), [(0, 8), (1, 5), (5, 3)])
def test_devices_share_the_window_that_bridges_a_backlog(num_others: int, window: int) -> None:
    """Two attempts cover the work, the way and the lead. The backlog is worth six more."""
    share = compute_window_share(
        load_s=0.1,
        work_s=0.1,
        way_s=0.08,
        others_s=0.6,
        num_others=num_others,
    )
    assert share == pytest.approx(1 / window)


def test_a_wait_is_useful_while_it_fills_a_batch_or_covers_the_handling_of_messages() -> None:
    surplus_s = [compute_surplus_s(0.5, 0.1, busy_s) for busy_s in (0.1, 0.4)]
    assert surplus_s == pytest.approx([0.48, 0.2])


def test_a_server_gets_at_most_256_attempts_without_work() -> None:
    assert compute_window_share(0.0, 0.0, 0.1, 0.0, 0) == 1 / 256


def test_only_a_device_that_is_never_safe_takes_risks_in_an_outage() -> None:
    assert is_device_fast_enough(0.95, 1.0, 1.0, has_server=False)
    assert not is_device_fast_enough(0.95, 1.0, 1.0, has_server=True)
    assert not is_device_fast_enough(0.5, 0.55, 1.0, has_server=False)


def test_without_time_for_a_backup_an_attempt_is_at_risk_when_it_is_overdue() -> None:
    assert choose_risk_at_s(1.4, 0.9, 1.8, is_doubtful=True, at_s=1.0) == pytest.approx(1.63)
