"""Tests of which requests may overtake others."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.core.parts import make_request


@pytest.mark.parametrize(
    ("own", "other"),
    [
        ({"deadline_s": 1.1}, {}),
        ({"deadline_s": 0.0}, {}),
        ({"is_late": True}, {}),
        ({"tenant": "a"}, {}),
        ({"member": "pi"}, {}),
        ({}, {"keeps_place": True}),
    ],
)
def test_only_a_much_more_urgent_request_of_the_same_sender_overtakes(
    own: dict[str, Any], other: dict[str, Any]
) -> None:
    assert make_request().overtakes(make_request(deadline_s=2.1))
    assert not make_request(**own).overtakes(make_request(deadline_s=2.1, **other))
