"""Assignment of roles in a training job, from the topology of nodes.

The nodes form a tree. Its leaves are the `client`s, which train, and its top is the `root`, which
aggregates. Jobs without aggregation by a server (`gossip`, `local`) have `peer`s as leaves, and an
`observer` on top that evaluates them.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import FitJob, Role
from drlctl.runtime.transport.frames import MAX_HEADER_BYTES

NAMES_BYTES = MAX_HEADER_BYTES // 3
"""The limit on the total size of the names of a job's clients.

The server's role and each record list them in one header.
"""
TALLY_BYTES = 20
"""Size of a client's result on its held-out data.

A record has up to two such results per client, each with the client's name.
"""
WORST_CLASS_BYTES = 14
"""Size of the class that does worst without a client: its index and four counts."""

BETWEEN: tuple[Role, ...] = ("aggregator", "relay", "server")
"""Roles of the nodes between the clients and the top.

`server` is the edge in split learning; the node that aggregates is `root`.
"""
ROLES_DOWNWARDS: tuple[Role, ...] = ("root", "observer", *BETWEEN, "client", "peer")
_ROLE_BETWEEN: dict[str, Role] = {"hierarchical": "aggregator", "split": "server"}
"""The role of the nodes in between, for the architectures in which they do more than relay."""
_SERVERLESS = ("gossip", "local")


class AssignedRole(msgspec.Struct, frozen=True, kw_only=True):
    """The address and the role of a node in a job."""

    address: str
    """The node's address. Empty for a device that is invited by its edge."""
    role: Role
    clients: tuple[str, ...] = ()
    """The names of the nodes that it deals with.

    These are its downstream nodes, its fellow peers, or the clients whose work it may repeat as a
    backup.
    """
    client: int = -1
    """Index of a client or peer, which selects its part of the data; -1 for other roles."""


def assign_roles(
    job: FitJob, upstreams: Mapping[str, str], addresses: Mapping[str, str]
) -> dict[str, AssignedRole]:
    """Assign a role to each node of a job, by its name.

    Nodes without downstream nodes are clients, in the order of the mapping. Nodes in between
    average in a hierarchical job, run the layers behind the cut in split learning, and relay
    otherwise. If the edge is the job's server, the topmost node takes no part.

    Args:
        job: The job.
        upstreams: The upstream node of each node, or "" for the topmost.
        addresses: The address of each node.

    Raises:
        InvalidInput: There is not one server, and one client for each part of the data. Or the
            clients' names do not fit into a message.
    """
    if job.root == "edge":
        upstreams = _remove_topmost(upstreams)

    roots = [name for name, upstream in upstreams.items() if not upstream]
    leaves = [name for name in upstreams if name not in upstreams.values()]
    if len(roots) != 1 or len(leaves) != job.data.num_clients or roots == leaves:
        raise InvalidInput(
            f"a job of {job.data.num_clients} clients needs as many devices below one server, got"
            f" {leaves} below {roots}"
        )
    _check_names_fit(job, leaves)

    roles_by_name = {}
    for name in upstreams:
        address = addresses[name]
        downstream = tuple(other for other, upstream in upstreams.items() if upstream == name)
        if name in leaves:
            roles_by_name[name] = _assign_client(job, name, address, leaves)
        elif name in roots:
            roles_by_name[name] = _assign_root(job, address, downstream, leaves)
        else:
            role = _ROLE_BETWEEN.get(job.architecture, "relay")
            roles_by_name[name] = AssignedRole(address=address, role=role, clients=downstream)
    return roles_by_name


def _remove_topmost(upstreams: Mapping[str, str]) -> dict[str, str]:
    """The tree without its topmost nodes, so that the nodes below them become the roots."""
    topmost = {name for name, upstream in upstreams.items() if not upstream}
    return {
        name: "" if upstream in topmost else upstream
        for name, upstream in upstreams.items()
        if upstream
    }


def _check_names_fit(job: FitJob, clients: list[str]) -> None:
    """Raise InvalidInput if a round's record of these clients would not fit into a message."""
    names_bytes = sum(len(name.encode()) + 1 for name in clients)
    # Only clients with their own data add results to a record (see TALLY_BYTES).
    results_bytes = (2 * TALLY_BYTES + WORST_CLASS_BYTES) * len(clients)
    record_bytes = 2 * names_bytes + results_bytes if job.data.is_own else names_bytes
    if record_bytes > NAMES_BYTES:
        raise InvalidInput(
            f"the names of {len(clients)} clients exceed {NAMES_BYTES} bytes; use fewer clients or"
            " shorter names"
        )


def _assign_client(job: FitJob, name: str, address: str, leaves: list[str]) -> AssignedRole:
    """The role of a node that trains, which is one of the `leaves` of the tree."""
    has_backups = job.stragglers is not None and job.stragglers.rule == "backup"
    if job.architecture == "gossip" or has_backups:
        others = tuple(leaves)
    elif job.architecture == "local":
        others = (name,)  # it knows only itself, so it has nobody to send gossip to
    else:
        others = ()

    role: Role = "peer" if job.architecture in _SERVERLESS else "client"
    return AssignedRole(address=address, role=role, clients=others, client=leaves.index(name))


def _assign_root(
    job: FitJob, address: str, downstream: tuple[str, ...], leaves: list[str]
) -> AssignedRole:
    """The role of the topmost node of a job."""
    role: Role = "observer" if job.architecture in _SERVERLESS else "root"
    clients = downstream if job.architecture == "hierarchical" else tuple(leaves)
    return AssignedRole(address=address, role=role, clients=clients)
