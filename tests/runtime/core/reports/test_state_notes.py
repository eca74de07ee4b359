"""Tests of the log lines that a node derives from its counters."""

from __future__ import annotations

from collections import Counter

from drlctl.runtime.core.reports.state_notes import StateNotes


def texts(notes: StateNotes, at_s: float, **counters: int) -> list[str]:
    """The lines after one check."""
    return [note.text for note in notes.check(counters, at_s)]


def test_an_overload_has_a_beginning_and_an_end() -> None:
    """There is one line when refusals begin, and one when there have been none for a while."""
    notes = StateNotes()
    assert texts(notes, 1.0) == []
    assert texts(notes, 2.0, failed_overload=5) == ["overload: requests are refused"]
    assert texts(notes, 3.0, failed_overload=9) == []
    assert texts(notes, 8.0, failed_overload=9) == []
    assert texts(notes, 8.1, failed_overload=9) == ["the overload is over"]
    assert "overload: requests are refused" in texts(notes, 30.0, failed_overload=10)


def test_requests_that_are_decided_again_are_counted() -> None:
    """The line about a lost node's requests has their number."""
    notes = StateNotes()
    assert [note.details for note in notes.check({"decided_again": 3}, 1.0)] == [{"requests": 3}]
    assert texts(notes, 2.0, decided_again=3) == []


def test_a_decision_beyond_the_privacy_limit_is_logged_once() -> None:
    """A policy that ignores the limit does not fill the log."""
    notes = StateNotes()
    assert texts(notes, 1.0, over_max_similarity=1) == [
        "decisions that exceed max_similarity are not carried out"
    ]
    assert texts(notes, 2.0, over_max_similarity=9) == []


def test_failed_requests_are_summed_up_at_most_every_ten_seconds() -> None:
    notes, counters = StateNotes(), Counter[str]()
    for at_s, new, details in (
        (20, {"failed_late": 1, "refused_wait": 1}, []),
        (
            21,
            {"failed_internal": 1, "refused_rate": 2, "results": 1},
            [{"failed_internal": 1, "refused_rate": 2}],
        ),
        (30, {"failed_internal": 3}, []),
        (31, {"failed_internal": 1}, [{"failed_internal": 4}]),
    ):
        counters.update(new)
        assert [note.details for note in notes.check(counters, at_s)] == details


def test_the_log_says_when_the_fallback_takes_over_and_when_it_stops() -> None:
    notes, counters, details = StateNotes(), Counter[str](), []
    for requests, fallbacks in ((4, 0), (4, 2), (4, 3), (4, 4), (0, 0), (4, 1), (4, 0), (4, 0)):
        counters.update(requests=requests, fallbacks=fallbacks, drift=fallbacks)
        details.append([note.details for note in notes.check(counters, 0.0)])
    assert details == [[], [], [{"drift": 3}], [], [], [], [{}], []]
