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
"""Size of a client's result on its held-back data.

A record has up to two such results per client, each with the client's name.
"""
WORST_CLASS_BYTES = 14
"""Size of the class that does worst without a client: its index and four counts."""

BETWEEN: tuple[Role, ...] = ("aggregator", "relay", "server")
"""Roles of the nodes between the clients and the top.

`server` is the edge in split learning; the node that aggregates is `root`.
"""
ROLES_DOWNWARDS: tuple[Role, ...] = ("root", "observer", *BETWEEN, "client", "peer")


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
    """Node name -> role.

    `upstreams` maps each name to the upstream node ("" for the topmost), `addresses` to its
    address.

    Nodes with none below them are clients, in the order of the mapping. Nodes in between average in
    a hierarchical job, run the layers behind the cut in split learning, and relay otherwise. If the
    edge is the job's server, the topmost node takes no part.
    Raises InvalidInput unless there is one server and one client for each part of the data, or if
    the clients' names do not fit into a message.
    """
    # The edge is the root, so remove the upstream node from the tree.
    if job.root == "edge":
        topmost = {name for name, upstream in upstreams.items() if not upstream}
        upstreams = {
            name: "" if upstream in topmost else upstream
            for name, upstream in upstreams.items()
            if upstream
        }

    roots = [name for name, upstream in upstreams.items() if not upstream]
    leaves = [name for name in upstreams if name not in upstreams.values()]
    if len(roots) != 1 or len(leaves) != job.data.num_clients or roots == leaves:
        raise InvalidInput(
            f"a job of {job.data.num_clients} clients needs as many devices below one server, got"
            f" {leaves} below {roots}"
        )

    # Only clients with their own data add results to a record (see TALLY_BYTES).
    names_bytes = sum(len(name.encode()) + 1 for name in leaves)
    results_bytes = (2 * TALLY_BYTES + WORST_CLASS_BYTES) * len(leaves)
    record_bytes = 2 * names_bytes + results_bytes if job.data.is_own else names_bytes
    if record_bytes > NAMES_BYTES:
        raise InvalidInput(
            f"the names of {len(leaves)} clients exceed {NAMES_BYTES} bytes; use fewer clients or"
            " shorter names"
        )

    hierarchical = job.architecture == "hierarchical"
    is_serverless = job.architecture in {"gossip", "local"}
    between: Role = (
        "aggregator" if hierarchical else "server" if job.architecture == "split" else "relay"
    )
    roles_by_name = {}
    for name in upstreams:
        downstream = tuple(other for other, upstream in upstreams.items() if upstream == name)
        if name in leaves:
            knows_all = job.architecture == "gossip" or (
                job.stragglers is not None and job.stragglers.rule == "backup"
            )
            # A peer of a `local` job knows only itself, so it has nobody to send gossip to.
            others = tuple(leaves) if knows_all else (name,) if is_serverless else ()
            roles_by_name[name] = AssignedRole(
                address=addresses[name],
                role="peer" if is_serverless else "client",
                clients=others,
                client=leaves.index(name),
            )
        elif name in roots:
            role: Role = "observer" if is_serverless else "root"
            roles_by_name[name] = AssignedRole(
                address=addresses[name],
                role=role,
                clients=downstream if hierarchical else tuple(leaves),
            )
        else:
            roles_by_name[name] = AssignedRole(
                address=addresses[name], role=between, clients=downstream
            )
    return roles_by_name
