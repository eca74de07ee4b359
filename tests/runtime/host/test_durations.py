"""Tests of estimates for repeated durations."""

from __future__ import annotations

from drlctl.runtime.host.durations import WARM_S, WARM_TIMES, ShortestDurations


def test_the_least_is_kept_for_each_key() -> None:
    """The least duration of each key is kept."""
    least = ShortestDurations()
    assert [least.add("a", seconds) for seconds in (3.0, 2.0, 5.0)] == [3.0, 2.0, 2.0]
    assert least.add("b", 4.0) == 4.0


def test_first_measurements_are_repeated() -> None:
    """A first measurement is repeated until a number of times or a duration is reached."""
    calls: list[float] = []

    def again(took_s: float) -> float:
        calls.append(took_s)
        return took_s

    least = ShortestDurations()
    assert least.add("quick", 1.0, lambda: again(1e-6)) == 1e-6
    assert len(calls) == WARM_TIMES
    assert least.add("slow", 1.0, lambda: again(WARM_S)) == WARM_S
    assert least.add("slow", 2.0, lambda: again(0.0)) == WARM_S
    assert len(calls) == WARM_TIMES + 1
