"""Tests of the frame filter of a stream."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.errors import InvalidTensor
from drlctl.runtime.inference.filter import (
    FilterConfig,
    FilterResult,
    StreamFilter,
    compute_difference,
)
from drlctl.runtime.inference.thumbnails import make_thumbnail


def frame(level: int) -> np.ndarray:
    return np.full((16, 16), level, dtype=np.float32)


def run(
    filter_: StreamFilter[str], image: np.ndarray, at_s: float, prediction: str
) -> FilterResult:
    """Check a frame, and process it if it is not skipped."""
    result = filter_.check(image, at_s)
    if not result.skip:
        filter_.record_response(result, prediction)
    return result


def test_differences_by_hand() -> None:
    """The mean and the blocked difference have hand-computed values, and are symmetric."""
    still = np.zeros((16, 16), dtype=np.float32)
    moved = still.copy()
    moved[4:6, 8:10] = 64.0
    assert (compute_difference(still, moved, "mean"), compute_difference(moved, still, "mean")) == (
        1.0,
        1.0,
    )
    assert (
        compute_difference(still, moved, "blocked"),
        compute_difference(moved, still, "blocked"),
    ) == (64.0, 64.0)


def test_results_by_hand() -> None:
    """A frame is processed if it is the first, differs by the threshold, or if the last processed
    one is too old.
    """
    filter_: StreamFilter[str] = StreamFilter(FilterConfig(threshold=5.0, max_age_s=1.0))
    steps = [
        (100, 0.0, "first"),
        (104, 0.4, "unchanged"),
        (105, 0.6, "changed"),
        (103, 1.5, "unchanged"),
        (105, 1.6, "stale"),
    ]
    for level, at_s, reason in steps:
        assert run(filter_, frame(level), at_s, str(level)).reason == reason
    assert filter_.prediction == "105"


def test_slow_change_is_seen_in_the_end() -> None:
    """Frames are compared with the last processed one, so that slow changes add up."""
    filter_: StreamFilter[str] = StreamFilter(FilterConfig(threshold=5.0, max_age_s=100.0))
    processed = [
        level for level in range(21) if not run(filter_, frame(level), level * 0.1, str(level)).skip
    ]
    assert processed == [0, 5, 10, 15, 20]


def test_the_default_skips_nothing() -> None:
    """By default, even an equal frame is processed."""
    filter_: StreamFilter[str] = StreamFilter(FilterConfig())
    assert [run(filter_, frame(7), at_s, "a").skip for at_s in (0.0, 0.1, 0.2)] == [False] * 3


def test_frames_without_their_prediction_yet_are_no_reference() -> None:
    """A frame without a prediction is no reference, and a late prediction does not replace a newer
    one.
    """
    filter_: StreamFilter[str] = StreamFilter(FilterConfig(threshold=5.0))
    first, second = filter_.check(frame(0), 0.0), filter_.check(frame(0), 0.1)
    assert (first.reason, second.reason) == ("first", "first")
    filter_.record_response(second, "second")
    filter_.record_response(first, "first")
    assert filter_.prediction == "second"


def test_another_frame_size_starts_anew() -> None:
    """A frame of another size counts as the first."""
    filter_: StreamFilter[str] = StreamFilter(FilterConfig(threshold=5.0))
    run(filter_, frame(0), 0.0, "a")
    assert filter_.check(np.zeros((8, 8), dtype=np.float32), 0.1).reason == "first"
    with pytest.raises(InvalidTensor):
        make_thumbnail(np.zeros((8, 8), dtype=np.uint8), 32)


@given(
    st.lists(st.tuples(st.integers(0, 255), st.floats(0.0, 0.5)), max_size=40),
    st.floats(0, 300),
    st.floats(0.1, 2.0),
)
def test_skipped_frames_are_like_a_young_processed_one(
    steps: list[tuple[int, float]], threshold: float, max_age_s: float
) -> None:
    """A skipped frame differs by less than the threshold from a recent processed one."""
    filter_: StreamFilter[tuple[int, float]] = StreamFilter(
        FilterConfig(threshold=threshold, max_age_s=max_age_s)
    )
    at_s = 0.0
    for level, later_s in steps:
        at_s += later_s
        result = filter_.check(frame(level), at_s)
        if result.skip:
            assert filter_.prediction is not None
            assert abs(filter_.prediction[0] - level) < threshold
            assert at_s - filter_.prediction[1] < max_age_s
        else:
            filter_.record_response(result, (level, at_s))


@pytest.mark.parametrize(
    "wrong",
    [
        {"threshold": -1.0},
        {"max_age_s": 0.0},
        {"side": 0},
        {"threshold": float("nan")},
        {"measure": "x"},
    ],
)
def test_impossible_configurations_are_refused(wrong: dict[str, object]) -> None:
    """Invalid configurations are refused."""
    with pytest.raises(ValueError, match=r"Expected|Invalid enum"):
        msgspec.convert(wrong, FilterConfig)
