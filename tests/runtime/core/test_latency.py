"""Tests of the dispatcher's safety margin and window, computed by hand."""

from __future__ import annotations

import pytest

from drlctl.runtime.core.latency import compute_window_share, is_safe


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
