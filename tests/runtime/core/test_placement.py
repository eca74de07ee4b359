"""Tests of the names of placements."""

from __future__ import annotations

import pytest

from drlctl.runtime.core.placement import describe_choice, describe_placement
from drlctl.runtime.messages import Decision

CASES = (
    ((7, 7), 1, "device"),
    ((0, 7), 1, "edge"),
    ((0, 0), 1, "cloud"),
    ((3, 7), 1, "device+edge"),
    ((3, 3), 1, "device+cloud"),
    ((0, 3), 1, "edge+cloud"),
    ((2, 4), 1, "device+edge+cloud"),
    ((3, 3), 0, "device"),
)


@pytest.mark.parametrize(("cuts", "exit", "name"), CASES)
def test_placements_by_hand(cuts: tuple[int, int], exit: int, name: str) -> None:
    """Each combination of tiers has its name, also with an early exit."""
    assert (
        describe_placement(Decision(model="m", variant="fp32", cuts=cuts, exit=exit), (3, 7))
        == name
    )


def test_every_placement_has_a_place_in_reports() -> None:
    """Reports list all placements."""
    names = {
        describe_placement(Decision(model="m", variant="v", cuts=(p, q), exit=0), (4,))
        for p in range(5)
        for q in range(p, 5)
    }
    assert names == {
        "device",
        "device+edge",
        "edge",
        "device+edge+cloud",
        "device+cloud",
        "edge+cloud",
        "cloud",
    }


@pytest.mark.parametrize(
    ("cuts", "codec", "name"),
    [
        ((7, 7), "identity", "device only"),
        ((2, 7), "int8", "inner cut"),
        ((2, 2), "identity", "inner cut"),
        ((0, 7), "identity", "input to edge"),
        ((0, 4), "webp1", "webp1 to edge"),
        ((0, 0), "webp1", "webp1 to cloud"),
    ],
)
def test_choices_by_hand(cuts: tuple[int, int], codec: str, name: str) -> None:
    """A choice says what the device sends, and where to."""
    decision = Decision(model="m", variant="fp32", cuts=cuts, exit=0, codec=codec)
    assert describe_choice(decision, describe_placement(decision, (7,))) == name
