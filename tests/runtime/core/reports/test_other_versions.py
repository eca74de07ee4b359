"""Tests of the reports about processes with another version of drlctl."""

from __future__ import annotations

import pytest

from drlctl.runtime.core.events import ConnectionChanged, NotUnderstood, Source
from drlctl.runtime.core.reports.other_versions import OtherVersions
from drlctl.runtime.errors import OtherVersion
from tests.support.core.machines import make_node

OLDER = OtherVersion("protocol 1", is_older=True)


def test_few_processes_are_listed_for_a_while_and_many_are_logged_once() -> None:
    others = OtherVersions("edge")
    notes = [others.add(f"pi-{each // 2}", f"pi-{each // 2}", OLDER, 10.0) for each in range(2100)]
    assert [len(each) for each in notes] == [1, 0] * 1000 + [0] * 100
    assert [len(others.list_sentences(at_s)) for at_s in (85.0, 86.0)] == [16, 0]
    for name in ("pi-1034", "new"):  # the oldest one is heard again, so it stays
        others.add(name, name, OLDER, 20.0)
    assert len(others.list_sentences(90.0)) == 2


@pytest.mark.parametrize(
    ("source", "name"),
    [("up", "the cloud at pi"), ("controller", "the controller at pi"), ("down", "pi")],
)
def test_the_status_names_the_sender_until_its_connection_closes(source: Source, name: str) -> None:
    edge = make_node()
    edge.handle(NotUnderstood(source=source, sender="pi", error=OLDER, at_s=1.0))
    for change in ("opened", "closed"):
        assert edge.status(0, 1.0).upgrades[0].startswith(f"upgrade drlctl on {name}:")
        edge.handle(ConnectionChanged(source=source, change=change, at_s=1.0, peer=b"pi"))
    assert not edge.status(0, 1.0).upgrades
