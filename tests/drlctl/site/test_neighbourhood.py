"""Only the devices that the owner names learn of each other, and listen for each other."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from drlctl.runtime.core.events import Received, Rejected
from drlctl.runtime.core.peers.neighbours import MAX_NEIGHBOURS, list_nearest
from drlctl.runtime.keys.keyring import Holder
from drlctl.runtime.messages import Message, Ping, Place, Submit
from drlctl.runtime.node.lending_port import LendingPort, Sharing
from drlctl.runtime.transport.addresses import parse_port
from drlctl.runtime.transport.frames import to_frames
from drlctl.runtime.transport.sockets import Context, Poller
from drlctl.site.follower import RunningMember, make_query
from drlctl.site.machine import Machine, ensure_own_key, read_machine
from drlctl.site.members import SHA256_DIGITS, edit_members
from drlctl.site.neighbourhood import make_sharing
from drlctl.site.registry import SiteFacts
from drlctl.site.site_config import (
    apply_settings,
    read_limits,
)
from tests.support.live.processes import until
from tests.support.site.joining import Site

PLACE = Place(hosts=("10.0.0.9",), port=7004)


def encode_limits(patterns: str) -> str:
    text = apply_settings("", [f"topology.neighbours={patterns}"])
    return msgspec.json.encode(read_limits(text)).decode()


def name_sharing(site: Site, patterns: str) -> None:
    site.registry.follow(SiteFacts(release="0" * SHA256_DIGITS + encode_limits(patterns)))


def list_neighbours(site: Site, name: str, place: Place | None = PLACE) -> list[str] | None:
    neighbours = site.start(name, "device", "203.0.113.1", place).neighbours
    return None if neighbours is None else [each.name for each in neighbours]


@pytest.fixture
def site(tmp_path: Path) -> Site:
    """`cam-old` reports no place, as a device of version 0.4."""
    site = Site(tmp_path / "site")
    for name in ("cam-1", "cam-2", "cam-3", "door"):
        site.start(name, "device", place=PLACE)
    site.start("cam-old", "device")
    site.start("cam-edge", "edge", place=PLACE)
    return site


def test_only_named_devices_that_listen_are_neighbours(site: Site) -> None:
    assert list_neighbours(site, "cam-1") is None

    name_sharing(site, '["cam-*"]')
    assert list_neighbours(site, "cam-2") == ["cam-3", "cam-1"]
    assert list_neighbours(site, "door") is None
    assert list_neighbours(site, "cam-old", place=None) == []

    with edit_members(site.folder) as members:
        members.remove("cam-3")
    assert list_neighbours(site, "cam-2") == ["cam-1"]

    name_sharing(site, "[]")
    assert list_neighbours(site, "cam-2") is None


def test_a_restored_backup_lets_no_device_share_again(site: Site) -> None:
    name_sharing(site, '["*"]')
    with edit_members(site.folder) as members:
        members.lost_limits.append(encode_limits('["cam-1", "door"]'))
    assert list_neighbours(site, "cam-1") == ["door"]


def test_a_device_remembers_its_neighbours_and_its_port_until_it_is_removed(
    site: Site, tmp_path: Path
) -> None:
    name_sharing(site, '["cam-1", "cam-2"]')
    membership = site.start("cam-1", "device", place=PLACE)
    joined = Machine(
        controller_key="0" * 64, controller_host="hub", controller_port=1, membership=membership
    )
    member = RunningMember(tmp_path, joined)
    member.lending_port = 4321
    member.keep_lending_port()
    member.save()

    restarted = read_machine(tmp_path)
    assert restarted is not None
    sharing = make_sharing(tmp_path, restarted)
    assert sharing is not None
    assert parse_port(sharing.listen[0]) == 4321
    assert sharing.neighbours[0].addresses == (f"tcp://{site.keys['cam-2'].public}@10.0.0.9:7004",)

    member.leave("it was removed")
    assert make_sharing(tmp_path, member.machine) is None
    assert make_query(member.machine).place is None


def test_in_a_large_site_each_device_has_a_few_neighbours_that_have_it_too() -> None:
    names = [f"cam-{index}" for index in range(30)]
    nearest = {name: list_nearest(name, names) for name in names}
    assert {len(each) for each in nearest.values()} == {MAX_NEIGHBOURS}
    assert all(name in nearest[other] for name in names for other in nearest[name])


def test_the_port_takes_only_the_requests_of_present_neighbours(tmp_path: Path) -> None:
    ensure_own_key(tmp_path)
    key = ensure_own_key(tmp_path / "door")
    door = Holder(name="door", key=key.public, roles=("peer",))
    keys = str(tmp_path / "keys")

    with Context() as context, closing(context.open_router()) as taken:
        sharing = Sharing((taken.address, "tcp://127.0.0.1:0"), (door,), keys)
        with (
            closing(LendingPort(sharing)) as port,
            closing(context.open_dealer(port.router.address, own=key)) as dealer,
        ):

            def deliver(message: Message) -> Received | Rejected | None:
                until(lambda: dealer.send(to_frames(message)))
                Poller([port.router]).wait(30.0)
                return port.read()

            event = deliver(Ping(sequence=1))
            assert isinstance(event, Received)
            assert (event.member, event.is_from_neighbour) == ("door", True)
            assert isinstance(deliver(Submit(request_id=1, model="m", deadline_s=1.0)), Rejected)

            dealer.send(to_frames(Ping(sequence=2)))
            Poller([port.router]).wait(30.0)
            port.admit(())
            assert port.read() is None
