"""Tests of the warnings about a node's recent requests."""

from __future__ import annotations

from drlctl.runtime.core.reports.recent_faults import RecentFaults


def test_misses_of_an_earlier_slo_never_return_as_a_warning() -> None:
    faults = RecentFaults("device")
    faults.follow_slo(0.1, {})
    faults.find({"failed_late": 1}, None, at_s=0.0)
    assert "requests" in faults.find({"failed_late": 50}, None, at_s=30.0)

    faults.follow_slo(2.0, {"failed_late": 50})
    for at_s in (31.0, 61.0, 91.0):
        assert faults.find({"failed_late": 50, "results": 30}, None, at_s) == {}
