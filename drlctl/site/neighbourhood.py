"""Sharing between the devices of a site: who shares with whom, and at which addresses.

    1. The owner's limits name the devices. The controller tells each of them so in its membership.
    2. The device opens a port for neighbours, and reports its place.
    3. The controller adds the device, with its key and place, to the memberships of its neighbours.

A device saves its membership and its port, so sharing needs the controller only for changes. A
device of a version that cannot share reports no place, and so becomes nobody's neighbour.
"""

from __future__ import annotations

from pathlib import Path

from drlctl.runtime.core.peers.neighbours import list_nearest, select_sharing
from drlctl.runtime.core.policy import DEFAULT_LIMITS, decode_limits
from drlctl.runtime.keys.keyring import Holder
from drlctl.runtime.messages import Place, ServerPlace
from drlctl.runtime.messages.site import Member, Neighbour
from drlctl.runtime.node.lending_port import Sharing
from drlctl.runtime.transport.addresses import format_tcp_address, is_local
from drlctl.runtime.transport.ip_version import hosts_for_others
from drlctl.site.machine import Machine, make_wildcard_address
from drlctl.site.members import Members

LENDING_PORT = 7004
"""The port at which a device listens for its neighbours, unless another process has it."""


class Neighbourhood:
    """The devices that share, as the controller knows them.

    After a restore from a backup, a device must be named by the lost limits too.
    """

    def __init__(self, members: Members) -> None:
        devices = {one.name: one for one in members.machines if one.tier == "device"}
        names = list(devices) if members.limits else []
        for limits in filter(None, (members.limits, *members.lost_limits)):
            names = select_sharing(names, decode_limits(limits.encode(), DEFAULT_LIMITS).neighbours)

        self._named = set(names)
        self._listening = {
            name: Neighbour(name=name, key=devices[name].key, place=place)
            for name in names
            if (place := devices[name].place) is not None
        }

    def list_neighbours(self, machine: Member) -> tuple[Neighbour, ...] | None:
        """`Membership.neighbours` of a machine. It gets none before it has reported its place."""
        if machine.name not in self._named:
            return None
        if machine.name not in self._listening:
            return ()
        return tuple(self._listening[name] for name in list_nearest(machine.name, self._listening))


def make_sharing(folder: Path, machine: Machine) -> Sharing | None:
    """How the node of a machine shares; None if its membership does not let it.

    It prefers its last port, which its neighbours remember.
    """
    neighbours = machine.membership.neighbours
    if neighbours is None:
        return None

    ports = dict.fromkeys((machine.lending_port or LENDING_PORT, LENDING_PORT, 0))
    if _is_local_site(machine):
        listen = [format_tcp_address("127.0.0.1", port) for port in ports]
    else:
        listen = [make_wildcard_address(port) for port in ports]

    holders = [
        Holder(
            name=one.name,
            key=one.key,
            roles=("peer",),
            addresses=machine.list_addresses(ServerPlace(key=one.key, place=one.place)),
        )
        for one in neighbours
    ]
    return Sharing(tuple(listen), tuple(holders), str(folder / "keys"))


def find_lending_place(machine: Machine) -> Place | None:
    """Where its neighbours reach a device; None if it does not share, or does not listen yet."""
    if machine.membership.neighbours is None or not machine.lending_port:
        return None
    if _is_local_site(machine):
        return Place(port=machine.lending_port)
    hosts = [machine.options.address] if machine.options.address else hosts_for_others()[:1]
    return Place(hosts=tuple(hosts), port=machine.lending_port)


def _is_local_site(machine: Machine) -> bool:
    """Whether only this host can reach the controller, as after `drlctl up`."""
    return all(is_local(format_tcp_address(host, 0)) for host in machine.controller_hosts)
