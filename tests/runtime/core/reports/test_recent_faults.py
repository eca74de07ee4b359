"""Tests of the warnings about a node's recent requests."""

from __future__ import annotations

import pytest

from drlctl.runtime.core.reports.recent_faults import RecentFaults


def test_misses_of_an_earlier_slo_never_return_as_a_warning() -> None:
    faults = RecentFaults("device")
    faults.follow_slo(0.1, {})
    faults.find({"failed_late": 1}, None, at_s=0.0)
    assert "requests" in faults.find({"failed_late": 50}, None, at_s=30.0)

    faults.follow_slo(2.0, {"failed_late": 50})
    for at_s in (31.0, 61.0, 91.0):
        assert faults.find({"failed_late": 50, "results": 30}, None, at_s) == {}


@pytest.mark.parametrize(
    ("counters", "words"),
    [
        ({"failed_late": 2}, ""),
        ({"failed_late": 5, "results": 95}, ""),
        ({"failed_late": 5, "failed_internal": 1, "results": 94}, "missed the SLO for 6 of"),
        (
            {"failed_deadline": 10, "waited_for_cpu": 2},
            "failed 10 of its last 10 requests: they timed",
        ),
        ({"failed_deadline": 10, "waited_for_cpu": 3}, "CPU is saturated"),
        ({"failed_internal": 10, "waited_for_cpu": 3}, "the model failed"),
        ({"frigate_lost": 2}, ""),
        ({"frigate_lost": 5, "results": 100}, ""),
        ({"frigate_lost": 3}, "has lost 3 of Frigate's recent frames"),
        ({"frigate_lost": 9, "failed_deadline": 4}, "add a server. It has lost 9 of Frigate's"),
        ({"results": 2, "bad_decisions": 2}, ""),
        ({"results": 15, "bad_decisions": 3}, ""),
        ({"results": 14, "bad_decisions": 3}, "has fallen back 3 times"),
    ],
)
def test_a_warning_needs_several_faults_and_names_their_cause(
    counters: dict[str, int], words: str
) -> None:
    text = "".join(RecentFaults("device").find(counters, None, 0.0).values())
    assert words in text
    assert bool(text) == bool(words)


def test_lost_frames_are_a_warning_for_a_minute_from_their_report() -> None:
    faults = RecentFaults("device")
    faults.find({"results": 50}, None, 0.0)
    faults.find({"results": 50, "frigate_lost": 30}, None, 100.0)
    later = {"results": 100, "frigate_lost": 30}
    assert [bool(faults.find(later, None, at_s)) for at_s in (159.0, 160.0)] == [True, False]


@pytest.mark.parametrize(("num_later", "lasts_s"), [(20, 60), (19, 3600)])
def test_a_warning_lasts_longer_on_a_quiet_node(num_later: int, lasts_s: float) -> None:
    faults, counters = RecentFaults("device"), {"failed_late": 9, "results": num_later}
    faults.find({"failed_late": 9}, None, 100.0)
    assert [bool(faults.find(counters, None, lasts_s + at_s)) for at_s in (99, 100)] == [
        True,
        False,
    ]
