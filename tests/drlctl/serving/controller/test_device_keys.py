"""Tests that a device is its key: it has one name, one place and one vote."""

from __future__ import annotations

import contextlib
import itertools
from pathlib import Path

import pytest

from drlctl.agents.learned.bundle import save_bundle
from drlctl.runtime.keys.keyring import Holder, Keyring, allow, make_keys
from drlctl.runtime.messages import DeviceReport, StatusQuery
from drlctl.runtime.transport.sockets import Context
from drlctl.serving.controller.history import FairLog
from drlctl.serving.controller.recorder import read_recorded
from drlctl.serving.controller.roster import MAX_DEVICES, Sender
from drlctl.serving.controller.shares import MAX_SPENT_S, PERIOD_S, TimeShares
from tests.drlctl.processes import Asker, daemon, until
from tests.drlctl.serving.world import World, device_on, rule_bundle, supervised


def report_of(name: str) -> DeviceReport:
    return DeviceReport(name=name, emulated=False, nodes=(), links=(), ended=())


def holder_of(name: str, *, is_self: bool = False) -> Holder:
    return Holder(name=name, key=f"key of {name}", roles=("peer",), is_self=is_self)


def test_all_connections_of_a_key_have_its_name_and_one_place() -> None:
    supervisor, _ = supervised()
    for number in range(MAX_DEVICES + 1):
        supervisor.read(Sender(b"%d" % number, holder_of("liar")), report_of("camera"), 0.0)
    supervisor.read(Sender(b"honest", holder_of("camera")), report_of("device"), 0.0)
    supervisor.read(Sender(b"honest", holder_of("liar")), report_of("camera"), 0.0)  # a sender can choose the id of its connection
    assert [(device.name, device.report.name) for device in supervisor.devices.values()] == [("liar", "camera"), ("camera", "device")]


def test_devices_with_the_controllers_own_key_name_themselves() -> None:
    supervisor, _ = supervised()
    for name in ("left", "right"):
        supervisor.read(Sender(name.encode(), holder_of("this key", is_self=True)), report_of(name), 0.0)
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
    assert log.entries() == [0, 1, 2, 100, 101, 102, 103]


def test_a_key_that_has_had_its_time_waits_for_the_next_period() -> None:
    shares = TimeShares()
    assert not shares.is_used_up("liar", 0.0)
    shares.spend("liar", 1.1 * MAX_SPENT_S)
    assert [shares.is_used_up(name, 0.9 * PERIOD_S) for name in ("liar", "camera")] == [True, False]
    assert not shares.is_used_up("liar", PERIOD_S)
    shares.spend("liar", 1.1 * MAX_SPENT_S)
    shares.clear()
    assert not shares.is_used_up("liar", PERIOD_S)


@pytest.mark.live
def test_a_liar_with_a_key_and_many_connections_passes_no_bad_candidate(tmp_path: Path) -> None:
    """The liar reports first and most, under the others' names, that the present policy is dear."""
    names = ["a", "b", "c", "liar"]
    keys = tmp_path / "controller"
    for name in ("controller", "learner", *names):
        make_keys(tmp_path / name)
    for name in names:
        allow(keys, name, Keyring(tmp_path / name).own.public, ("peer",))
    learner = Keyring(tmp_path / "learner").own
    allow(keys, "learner", learner.public, ("learner",), "congested")
    present = save_bundle(rule_bundle(), tmp_path / "bundle", Keyring(keys).own).manifest.digest
    with contextlib.ExitStack() as stack:
        process = stack.enter_context(daemon(tmp_path / "bundle", "--keys", str(keys), "--learning", str(tmp_path / "learning")))

        def connect(name: str, claimed: str) -> World:
            asker = Asker(stack.enter_context(Context(str(tmp_path / name))), process.address)
            stack.callback(asker.dealer.close)
            world = device_on(asker)
            world.name = claimed
            world.hidden_joules = lambda origin: 5.0 * ((origin.digest == present) == (name == "liar"))
            world.run(0.25)
            return world

        liars = [connect("liar", claimed) for claimed in "abcab"]
        honest = [connect(name, "device") for name in "abc"]
        operator = Asker(stack.enter_context(Context(str(keys))), process.address)
        stack.callback(operator.dealer.close)

        def has_after_reports(text: str, worlds: list[World]) -> bool:
            for world in worlds:
                world.run(0.25)
            return text in operator.ask(StatusQuery(request_id=1)).rollout.news

        save_bundle(rule_bundle(made_at="2021-01-01T00:00:00+00:00"), tmp_path / "learning" / "candidate", learner)
        until(lambda: has_after_reports("shadow", honest))
        until(lambda: has_after_reports("on trial", liars + honest), 60.0)
        for liar in itertools.islice(itertools.cycle(liars), 520):
            liar.run(0.25)
        assert has_after_reports("on trial: 0% done", [])
        until(lambda: has_after_reports("rolled back", liars + honest), 60.0)
        assert has_after_reports("of 4 devices", [])
        assert operator.ask(StatusQuery(request_id=1)).digest == present
    assert {request.device for request in read_recorded(tmp_path / "learning", 200)} == set(names)
