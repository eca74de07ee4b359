"""The one way in which clients and `drlctl status` find the nodes of this host.

A host has nodes in two places: in the folder of a site whose controller is here, and in the folder
of a machine that has joined a site. Each node's folder holds a `Machine` and its keys. The folder
is occupied while the node's process runs.
"""

from __future__ import annotations

from pathlib import Path

from drlctl.runtime.errors import InvalidConfig, PeerLost
from drlctl.runtime.keys.identity import insert_key
from drlctl.runtime.keys.keyring import Keyring
from drlctl.runtime.storage.files import get_machine_dir
from drlctl.runtime.transport.addresses import from_this_host
from drlctl.site.folder import NODE_NAME, find_site_dir, is_occupied, is_served
from drlctl.site.machine import Machine, read_machine
from drlctl.site.members import has_members, read_members

NOTHING_RUNS = "no system is running on this host; start one, or give the --address of a device"


def list_machines(site: Path | None = None) -> dict[Path, Machine]:
    """The machines of this host, by their folders.

    The nodes in the site's folder come first, and then the one that `drlctl join` runs.
    Without `site`, that is the default folder.

    Raises InvalidConfig.
    """
    folders = [*sorted((site or find_site_dir()).glob(f"{NODE_NAME}*")), get_machine_dir()]
    return {folder: machine for folder in folders if (machine := read_machine(folder)) is not None}


def find_device() -> str:
    """The address of the first device that runs on this host.

    Raises PeerLost if no node runs, and InvalidConfig if only servers do.
    """
    machines = list_machines()
    devices = [
        folder for folder, machine in machines.items() if machine.membership.tier == "device"
    ]
    for folder in filter(is_occupied, devices):
        return format_node_address(folder, machines[folder])

    if not devices and any(map(is_occupied, machines)):
        raise InvalidConfig(
            "this machine is a server of its site, and only a device takes requests: send them"
            " from a device"
        )
    raise PeerLost(NOTHING_RUNS)


def find_processes(named: Path | None = None) -> tuple[dict[str, str], str]:
    """The addresses of a site's processes by name, and the folder of the keys for them.

    The processes are the controller and the site's nodes on this host, including stopped ones.
    `named`: the folder of the site, if it is not the default one.

    Raises PeerLost if this host belongs to no site, and InvalidConfig.
    """
    site = named or find_site_dir()
    if named and not has_members(site):
        raise InvalidConfig(f"{site} is no site; --site takes the folder that was given to `init`")

    machines = list_machines(site)
    joined = None if named else machines.get(get_machine_dir())

    # The site that `drlctl init` has made here counts, unless its controller is stopped and this
    # host has joined another site.
    if has_members(site) and (
        is_served(site) or joined is None or joined.controller_key == _read_key(site)
    ):
        members = read_members(site)
        keys = site / "keys"
        controller = format_controller_address(site)
        folders = [folder for folder in machines if members.find_member(_read_key(folder))]
    elif joined is not None:
        keys = get_machine_dir() / "keys"
        controller = joined.controller
        folders = [get_machine_dir()]
    else:
        raise PeerLost(NOTHING_RUNS)

    nodes = {
        machines[folder].membership.name: format_node_address(folder, machines[folder])
        for folder in folders
        if not machines[folder].is_person  # a client or a trainer runs no node
    }
    return nodes | {"controller": controller}, str(keys)


def format_controller_address(site: Path) -> str:
    """The address at which this host reaches the controller of its site. Raises InvalidConfig."""
    return from_this_host(insert_key(read_members(site).listen, _read_key(site)))


def format_node_address(folder: Path, machine: Machine) -> str:
    """The address at which this host reaches the node of a machine."""
    if machine.needs_keys:
        return from_this_host(insert_key(machine.listen, _read_key(folder)))
    return machine.listen


def _read_key(folder: Path) -> str:
    return Keyring(folder / "keys").own.public
