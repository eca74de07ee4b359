"""The neighbours of a device: other devices of its site that it may send work to.

The owner names the devices that share. Each of them is a peer of the few that are next to it in
the order of their names, and reports itself to those as an edge (device/lender.py). Heartbeats,
link estimates, credits and circuit breakers are therefore those of any other peer.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase

from drlctl.runtime.core.events import Connect
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.table import Peer, Peers
from drlctl.runtime.messages import NodeTelemetry
from drlctl.runtime.messages.route_map import READY, SILENT, RouteReport

# This value is a judgement, and does not come from a measurement.
MAX_NEIGHBOURS = 8
"""The most neighbours of a device.

Each costs it heartbeats in both directions. One of eight is almost always idle, unless the whole
site is busy.
"""


def select_sharing(names: Iterable[str], patterns: Sequence[str]) -> list[str]:
    """The devices that the owner's setting names. In a pattern, * stands for any text."""
    return [name for name in names if any(fnmatchcase(name, each) for each in patterns)]


def list_nearest(own: str, sharing: Iterable[str]) -> list[str]:
    """The neighbours of a device: the nearest on both sides, in a ring of the sorted names.

    The relation is mutual. Each device has another first choice, so that they rarely collide.
    """
    ring = sorted({own, *sharing})
    place = ring.index(own)
    others = ring[place + 1 :] + ring[:place]
    if len(others) <= MAX_NEIGHBOURS:
        return others
    return others[: MAX_NEIGHBOURS // 2] + others[-MAX_NEIGHBOURS // 2 :]


def use_neighbours(peers: Peers, addresses: Mapping[str, str], like: Connection) -> Connect:
    """Put exactly these neighbours into a table, by name, and return the instruction to connect.

    Those that stay keep what is known about them. New connections have the settings of `like`.
    """
    before = peers.neighbours
    peers.neighbours = {}
    for name, address in addresses.items():
        peer = before.get(address.encode()) or Peer(like.clone_for(address.encode()))
        peer.label = name
        peer.connection.leads_to_neighbour = True
        peers.neighbours[peer.name] = peer

    edges = [peer for peer in peers.active if not peer.connection.leads_to_neighbour]
    peers.active = [*edges, *peers.neighbours.values()]
    return Connect(addresses=frozenset(peers.neighbours), are_neighbours=True)


def has_version(node: NodeTelemetry, model: str, version: str) -> bool:
    """Whether a node holds this version of a model."""
    return node.versions.get(model) == version or version in node.other_versions


def report_neighbours(peers: Peers, versions: Mapping[str, str]) -> tuple[RouteReport, ...]:
    """The neighbours for a status, of a device that has these versions of its models."""
    return tuple(
        RouteReport(edge=peer.label, state=_describe_state(peer, versions), num_sent=peer.num_sent)
        for peer in peers.neighbours.values()
    )


def _describe_state(peer: Peer, versions: Mapping[str, str]) -> str:
    up = peer.connection
    if not (up.takes_work and up.last_telemetry):
        return SILENT
    if not any(has_version(up.last_telemetry[0], *each) for each in versions.items()):
        return "has another version of the model"
    return READY
