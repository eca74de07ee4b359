"""Tests of a node's record of releases.

A record that is dropped without `stop` stands for a killed process.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.runtime.messages import ReleaseRef
from drlctl.runtime.node.release_record import PROBATION_S, ReleaseRecord

OLD, NEW = (
    ReleaseRef(number=number, sha256=str(number) * 64, num_bytes=1, max_drift=2)
    for number in (1, 2)
)


def live(path: Path, ref: ReleaseRef, end: str) -> None:
    record = ReleaseRecord(path)
    record.check(ref)
    record.begin_probation(ref)
    record.end_loading(0.0)
    record.keep(ref)
    record.update(PROBATION_S if end == "late" else PROBATION_S - 1)
    if end == "stop":
        record.stop()


@pytest.mark.parametrize(
    ("ends", "last"),
    [
        ("kill", NEW),
        ("kill kill", OLD),
        ("stop stop stop", NEW),
        ("stop kill kill", OLD),
        ("kill late kill kill", NEW),
    ],
)
def test_two_early_deaths_end_a_release_unless_it_is_the_first(
    tmp_path: Path, ends: str, last: ReleaseRef
) -> None:
    path = tmp_path / "record.json"
    for _ in range(3):
        live(path, OLD, "kill")
    for end in ends.split():
        live(path, NEW, end)
    assert ReleaseRecord(path).last == last


def test_a_release_from_before_the_reserve_is_on_probation_again(tmp_path: Path) -> None:
    path = tmp_path / "record.json"
    newest = ReleaseRef(number=3, sha256="3" * 64, num_bytes=1, max_drift=2)
    for ref in (OLD, NEW, newest):
        live(path, ref, "late")
    for _ in range(2):
        live(path, OLD, "kill")
    assert ReleaseRecord(path).last == newest
