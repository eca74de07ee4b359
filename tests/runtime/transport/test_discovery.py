"""Tests of announcements, which anybody can send."""

from __future__ import annotations

import pytest

from drlctl.runtime.keys.identity import OwnKey, generate_seed
from drlctl.runtime.transport.discovery import MAX_STRANGERS, extract_addresses, make_announcement

EDGE, STRANGER = OwnKey(generate_seed()), OwnKey(generate_seed())
GENUINE = make_announcement(EDGE, ["10.0.0.1", "10.0.1.1"], 7000)


def trusts(address: str) -> bool:
    return EDGE.public in address


def test_strangers_do_not_crowd_out_a_trusted_edge() -> None:
    found = extract_addresses(
        [*(make_announcement(STRANGER, ["10.0.0.2"], port) for port in range(100)), GENUINE], trusts
    )
    assert found[:2] == (f"tcp://{EDGE.public}@10.0.0.1:7000", f"tcp://{EDGE.public}@10.0.1.1:7000")
    assert len(found) == 2 + MAX_STRANGERS


@pytest.mark.parametrize(
    "changes",
    [
        {b"at": b"10.0.0.66:7000"},
        {b"sig": make_announcement(STRANGER, ["10.0.0.1", "10.0.1.1"], 7000)[b"sig"]},
        {b"sig": None},
        {b"sig": b"\xff"},
        {b"key": b""},
        make_announcement(STRANGER, ["\x1b[2J"], 1),
    ],
)
def test_forged_and_broken_announcements_are_ignored(changes: dict[bytes, bytes | None]) -> None:
    assert extract_addresses([GENUINE | changes], trusts) == ()
