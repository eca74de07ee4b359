"""Tests that a device is its key: it has one name, one place and one vote."""

from __future__ import annotations

import itertools

import pytest

from drlctl.controller.history import FairLog
from drlctl.controller.roster import Sender
from drlctl.controller.shares import MAX_SPENT_S, PERIOD_S, TimeShares
from drlctl.controller.supervisor import MAX_DEVICES
from drlctl.runtime.keys.keyring import Holder
from drlctl.runtime.messages import DeviceReport
from tests.support.policies.harness import (
    Harness,
    device_of,
    digest_of,
    heuristic_bundle,
    released,
    supervised,
)


def report_of(name: str) -> DeviceReport:
    return DeviceReport(name=name, emulated=False, nodes=(), links=(), ended=())


def holder_of(name: str, *, is_self: bool = False) -> Holder:
    return Holder(name=name, key=f"key of {name}", roles=("peer",), is_self=is_self)


def test_all_connections_of_a_key_have_its_name_and_one_place() -> None:
    supervisor, _ = supervised()
    for number in range(MAX_DEVICES + 1):
        supervisor.read(Sender(b"%d" % number, holder_of("liar")), report_of("camera"), 0.0)
    supervisor.read(Sender(b"honest", holder_of("camera")), report_of("device"), 0.0)
    # A sender can choose the id of its connection.
    supervisor.read(Sender(b"honest", holder_of("liar")), report_of("camera"), 0.0)
    assert [(device.name, device.report.name) for device in supervisor.devices.values()] == [
        ("liar", "camera"),
        ("camera", "device"),
    ]


def test_devices_with_the_controllers_own_key_name_themselves() -> None:
    supervisor, _ = supervised()
    for name in ("left", "right"):
        supervisor.read(
            Sender(name.encode(), holder_of("this key", is_self=True)), report_of(name), 0.0
        )
    assert list(supervisor.drift) == ["left", "right"]


def test_a_removed_key_is_forgotten_at_once() -> None:
    supervisor, _ = supervised()
    for name in ("left", "right"):
        supervisor.read(Sender(name.encode(), holder_of(name)), report_of(name), 0.0)
    supervisor.forget([holder_of("left").key])
    assert [node.name for node in supervisor.view.nodes] == list(supervisor.drift) == ["right"]


def test_a_flood_pushes_out_only_its_own_entries() -> None:
    log = FairLog[int](max_entries=7)
    for number, device in enumerate(["a", "b", "a", *["liar"] * 100, "b"]):
        log.add(device, number)
    assert log.list_entries() == [0, 1, 2, 100, 101, 102, 103]


def test_a_key_that_has_had_its_time_waits_for_the_next_period() -> None:
    shares = TimeShares()
    assert not shares.is_used_up("liar", 0.0)
    shares.spend("liar", 1.1 * MAX_SPENT_S)
    assert [shares.is_used_up(name, 0.9 * PERIOD_S) for name in ("liar", "camera")] == [True, False]
    assert not shares.is_used_up("liar", PERIOD_S)
    shares.spend("liar", 1.1 * MAX_SPENT_S)
    shares.clear()
    assert not shares.is_used_up("liar", PERIOD_S)


@pytest.mark.slow
def test_a_liar_with_a_key_and_many_connections_passes_no_bad_candidate() -> None:
    """The liar reports first and most, under the others' names, that the present policy is dear."""
    supervisor, _ = supervised()
    present = digest_of(supervisor.loaded)
    numbers = itertools.count()

    def connect(name: str, claimed: str) -> Harness:
        harness = device_of(supervisor, b"%d" % next(numbers), holder_of(name))
        harness.name = claimed
        harness.hidden_joules = lambda origin: (
            5.0 * ((origin.digest == present) == (name == "liar"))
        )
        return harness

    harnesses = [
        *(connect("liar", claimed) for claimed in "abcab"),
        *(connect(name, "device") for name in "abc"),
    ]
    supervisor.offer(released(heuristic_bundle(made_at="2021")))
    while supervisor.view.candidate:
        for harness in harnesses:
            assert harness.now_s < 200
            harness.run(0.25)
    assert "of 4 devices" in supervisor.view.news
    assert digest_of(supervisor.loaded) == present
