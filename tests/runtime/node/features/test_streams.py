"""Tests of the frame filters of several streams."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.core.request import Response
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.node.features.frame_filter import StreamName, Streams
from drlctl.runtime.transport.codecs.payload import pack

CONFIG = FilterConfig(threshold=4.0, max_age_s=10.0)
ANSWER = Response(pack([]), exit=0)
FRAME = np.zeros((2, 2), dtype=np.float32)


def named(stream: str, tenant: str = "", model: str = "tiny", client: int = 0) -> StreamName:
    return StreamName(client, tenant, model, stream)


def test_a_stream_knows_its_own_responses_only() -> None:
    """Streams are separate by name, tenant, model and client."""
    streams = Streams(CONFIG)
    streams.record_response(named("door"), streams.check(named("door"), FRAME, 0.0), ANSWER)
    assert streams.check(named("door"), FRAME, 1.0).reason == "unchanged"
    assert streams.answer(named("door")) == ANSWER
    assert streams.check(named("garden"), FRAME, 1.0).reason == "first"
    assert streams.check(named("door", "someone", "tiny"), FRAME, 1.0).reason == "first"
    assert streams.check(named("door", "", "other"), FRAME, 1.0).reason == "first"
    assert streams.check(named("door", client=1), FRAME, 1.0).reason == "first"
    assert streams.get_counters() == {"filter_first": 5, "filter_unchanged": 1}
    streams.forget(1)
    assert streams.answer(named("door")) == ANSWER
    streams.forget(0)
    assert streams.answer(named("door")) is None


def test_a_stream_whose_time_goes_back_begins_again() -> None:
    """So it is if a client sends a second video file."""
    streams = Streams(CONFIG)
    reasons = []
    for at_s in (100.0, 0.0, 1.0, 10.0):
        result = streams.check(named("door"), FRAME, at_s)
        reasons.append(result.reason)
        if not result.skip:
            streams.record_response(named("door"), result, ANSWER)
    assert reasons == ["first", "first", "unchanged", "stale"]


def test_only_the_outputs_that_are_kept_count_for_their_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "drlctl.runtime.node.features.frame_filter.MAX_OUTPUT_BYTES", 2 * FRAME.nbytes
    )
    streams = Streams(CONFIG)
    for name in "xy":
        streams.record_response(
            named(name, client=1),
            streams.check(named(name, client=1), FRAME, 0.0),
            replace(ANSWER, outputs=pack([FRAME])),
        )

    streams.forget(1)
    for name in "aabbc":
        streams.record_response(
            named(name),
            streams.check(named(name), FRAME, 0.0),
            replace(ANSWER, outputs=pack([FRAME])),
        )
    assert [streams.answer(named(name)) is not None for name in "abc"] == [False, True, True]


def test_the_stream_that_was_silent_for_longest_is_forgotten_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Above the maximum number of streams, the one with the oldest frame is removed."""
    monkeypatch.setattr("drlctl.runtime.node.features.frame_filter.MAX_STREAMS", 2)
    streams = Streams(CONFIG)
    for name in ("a", "b"):
        streams.record_response(named(name), streams.check(named(name), FRAME, 0.0), ANSWER)
    streams.check(named("a"), FRAME, 1.0)
    streams.check(named("c"), FRAME, 1.0)
    assert streams.answer(named("a")) == ANSWER
    assert streams.check(named("b"), FRAME, 2.0).reason == "first"
