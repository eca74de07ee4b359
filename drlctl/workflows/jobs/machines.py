"""The machines of a site that take part in a training job.

`locate_site` finds the site's folder, and `select_machines` reads the machines from it. `place_job`
then sets the job's number of clients and its server, and `assign_site_roles` gives each machine its
role. A trainer is here a user who has joined the site to start jobs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.runtime.errors import InvalidConfig, InvalidInput, describe_unknown_name
from drlctl.runtime.messages import FitJob, Tier
from drlctl.runtime.storage.files import get_machine_dir, write_atomically, write_json
from drlctl.runtime.training.role_assignment import AssignedRole, assign_roles
from drlctl.runtime.transport.addresses import format_tcp_address, from_this_host, parse_host
from drlctl.site.machine import ask_membership, read_machine
from drlctl.site.members import MEMBERS_NAME, Members, has_members, read_members
from drlctl.site.site_config import COPY_NAME, check_no_files

MACHINES_NAME = "machines.json"
"""Name of the file in a run's folder that lists the job's machines."""
NO_CLOUD = " no cloud"
"""A placeholder for the node above an edge that is the job's server. No node has this name."""


class Machines(msgspec.Struct, frozen=True, kw_only=True):
    """Name -> address of the nodes of each tier.

    Devices have an empty address, because their edges invite them.
    """

    devices: dict[str, str]
    edges: dict[str, str]
    clouds: dict[str, str]
    keys: str = ""
    """Folder of the site's keyring."""

    @property
    def site(self) -> Path:
        """The folder of their site."""
        return Path(self.keys).parent


def locate_site(site: Path) -> Path:
    """The folder from which a job reads its site.

    That is `site`. On a trainer's host, it is a folder with a fresh copy of the site's machines and
    configuration.

    Raises InvalidConfig if there is neither, and the errors of `ask_membership`.
    """
    if has_members(site):
        return site
    folder = get_machine_dir()
    joined = read_machine(folder)
    if joined is None or joined.membership.tier != "trainer":
        raise InvalidConfig(
            f"{site} has no site: run this where `drlctl init` or `drlctl up` runs, or join as a"
            " trainer. With --clients N --data FOLDER, nodes on this host divide one folder"
        )

    told = ask_membership(folder, joined)
    check_no_files("", told.site_config)
    write_atomically(folder / COPY_NAME, told.site_config.encode())
    listen = format_tcp_address(joined.controller_host, joined.controller_port)
    write_json(folder / MEMBERS_NAME, Members(listen=listen, http="", machines=list(told.machines)))
    return folder


def select_machines(site: Path, clients: Sequence[str], *, needs_cloud: bool) -> Machines:
    """The site's servers, and the devices of these names, or else all.

    Its cloud takes part only if several edges or the job need it.

    Raises InvalidInput for an unknown device.
    """
    members = read_members(site)
    controller_host = parse_host(from_this_host(members.listen))

    def list_servers(tier: Tier) -> dict[str, str]:
        # A server has a `place`, its hosts and port, once it has started. Without hosts, it runs on
        # the controller's host.
        started = (
            (one, one.place)
            for one in members.machines
            if one.tier == tier and one.place is not None
        )
        return {
            one.name: format_tcp_address(
                (place.hosts or (controller_host,))[0], place.port, one.key
            )
            for one, place in started
        }

    devices = [one.name for one in members.machines if one.tier == "device"]
    if unknown := [name for name in clients if name not in devices]:
        raise InvalidInput(describe_unknown_name("device", unknown[0], devices))
    edges = list_servers("edge")
    # Edges prefer the first.
    clouds = dict(list(list_servers("cloud").items())[:1]) if needs_cloud or len(edges) > 1 else {}
    return Machines(
        devices=dict.fromkeys(clients or devices, ""),
        edges=edges,
        clouds=clouds,
        keys=str(site.absolute() / "keys"),
    )


def place_job(job: FitJob, machines: Machines) -> FitJob:
    """The job with these clients and this server.

    Raises InvalidInput if a tier is missing, InvalidConfig if the job needs other nodes.
    """
    if not machines.devices or not machines.edges:
        raise InvalidInput(
            f"a job needs devices with data and the edge above them, got {len(machines.devices)}"
            f" and {len(machines.edges)}"
        )

    needs_cloud = len(machines.edges) > 1 or job.architecture == "hierarchical"
    if needs_cloud and not machines.clouds:
        raise InvalidInput(
            f"a {job.architecture} job with {len(machines.edges)} edges needs a cloud as its"
            " server; add one to the site with `drlctl token new cloud`"
        )

    try:
        return replace(
            job,
            data=replace(job.data, num_clients=len(machines.devices)),
            root="cloud" if machines.clouds else "edge",
        )
    except ValueError as exc:
        raise InvalidConfig(str(exc)) from exc


def assign_site_roles(
    job: FitJob, machines: Machines, edge_of: Mapping[str, str]
) -> dict[str, AssignedRole]:
    """The role of each node.

    `edge_of`: device -> its edge; the first edge by default. An edge without devices gets `relay`.
    """
    cloud = next(iter(machines.clouds), NO_CLOUD)
    device_edges = {
        name: edge_of.get(name) or next(iter(machines.edges)) for name in machines.devices
    }

    # Node -> the upstream node. `assign_roles` would take an edge without devices for a client, so
    # such edges are added afterwards.
    upstreams = {
        cloud: "",
        **{edge: cloud for edge in machines.edges if edge in device_edges.values()},
        **device_edges,
    }
    roles = assign_roles(job, upstreams, machines.clouds | machines.edges | machines.devices)
    return roles | {
        name: AssignedRole(address=address, role="relay")
        for name, address in machines.edges.items()
        if name not in roles
    }
