"""Tests of the expected work in a job, and of the expected sizes of messages."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from drlctl.runtime.core.queue.estimates import PayloadSizes, estimate_work
from drlctl.runtime.transport.codecs import PACKED
from drlctl.runtime.transport.codecs.payload import pack
from tests.support.core.machines import decision, image
from tests.support.core.parts import HALF_SPEED, HOSTED, make_request


@pytest.mark.parametrize(
    ("cuts", "is_file", "expected_s"),
    [((0, 3), True, (0.062, 0.01)), ((0, 3), False, (0.062, 0)), ((1, 3), True, (0.126, 0))],
)
def test_the_work_follows_the_size_the_parts_and_the_decoding(
    cuts: tuple[int, int], expected_s: tuple[float, float], *, is_file: bool
) -> None:
    hosted = Mock()
    hosted.manifest.images.estimate_reference_s.return_value = 0.004
    request = make_request(hosted=hosted, is_file=is_file, scale=2.0)
    speed = replace(HALF_SPEED, decoding=5.0, parts_factor=3.0)
    assert estimate_work(request, HOSTED.plan(decision(cuts)), 1, speed) == pytest.approx(
        expected_s
    )


@pytest.mark.parametrize(
    ("fields", "cut", "codec", "is_unchanged"),
    [
        ({"is_file": True}, 0, "identity", True),
        ({"is_file": True}, 0, "fp16", True),
        ({"is_file": True}, 0, "webp1", False),
        ({"is_file": True}, 1, "identity", False),
        ({"payload": pack([image()], PACKED)}, 0, "identity", True),
        ({"payload": pack([image()], PACKED)}, 0, "fp16", False),
        ({}, 0, "identity", False),
    ],
)
def test_an_input_that_is_not_encoded_again_keeps_its_size(
    fields: dict[str, Any], cut: int, codec: str, *, is_unchanged: bool
) -> None:
    request, chosen = (
        make_request(input_bytes=9000, **fields),
        replace(decision((cut, 3)), codec=codec),
    )
    assert (PayloadSizes().estimate_bytes(request, chosen, cut) == 9160) == is_unchanged


def test_the_size_of_tensors_follows_the_messages_that_were_sent() -> None:
    """Typical features have 16 bytes, and the header 160."""
    sizes, request, chosen = PayloadSizes(), make_request(scale=2.0), decision((1, 2))
    assert [sizes.estimate_bytes(request, chosen, cut) for cut in (1, 2)] == [192, 192]
    sizes.record(request, chosen, uplink_bytes=292, wan_bytes=0)
    assert [sizes.estimate_bytes(request, chosen, cut) for cut in (1, 2)] == [212, 192]


def test_the_outputs_that_clients_choose_do_not_fill_the_memory() -> None:
    sizes = PayloadSizes()
    sizes.record_response(make_request(scale=2.0), 9000)
    for number in range(1, 1025):
        assert sizes.estimate_response_bytes(make_request()) == 4500
        sizes.estimate_response_bytes(make_request(omitted=(number,)))
    assert sizes.estimate_response_bytes(make_request()) < 4500
