"""The service of an edge: its offers to devices, and the move of its devices to another edge.

A device sends OfferQuery, and gets an Offer with the edge's models and load. A move copies no
models, as all edges of a site have the same. A release names the move. The old edge's offers then
name the new edge, but the old edge still answers requests.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from drlctl.runtime.core.events import Instruction, Note, Received, ReleaseLoaded, Send
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.peers.edge_choice import OFFER_LASTS_S, SETTLED_ASK_S
from drlctl.runtime.core.plugins import Extension, Notice
from drlctl.runtime.messages import (
    IDLE_PERIOD_S,
    MAX_NAME_CHARS,
    DevicesQuery,
    DevicesReport,
    Leaving,
    Offer,
    OfferQuery,
    Refused,
    Rollout,
    ServiceQuery,
    StatusReport,
)
from drlctl.runtime.node.features.releases import Releases

MAX_NAMED = 20
"""Largest number of devices that a DevicesReport names."""


class Service(Extension):
    """Answers the questions of runtime/messages/edges.py.

    A cloud only makes offers, which devices need for the direct route.
    """

    handles = (OfferQuery, DevicesQuery, Leaving, Rollout, ReleaseLoaded)

    def __init__(self, node: NodeMachine, releases: Releases) -> None:
        self._node = node
        self._releases = releases
        self._devices: dict[bytes, tuple[str, float]] = {}
        """For each peer that uses this edge, the device's name and when that knowledge expires.

        Another query renews it. The oldest entry comes first.
        """
        self.moved_to = releases.present.moved_to
        """The address to which this edge sends its devices, if its service has moved."""

    def handle(self, event: Notice) -> Sequence[Instruction]:
        """Process an event, and return the instructions that follow from it."""
        tier = self._node.spec.tier
        match event:
            case Received(source="down", message=Leaving()):
                self.release(event.peer, event.at_s)
            case Received(source="down", message=OfferQuery() | DevicesQuery() as query):
                if tier == "edge" or (tier == "cloud" and isinstance(query, OfferQuery)):
                    return self.on_query(event.peer, query, event.at_s)
                refused = Refused(
                    request_id=query.request_id,
                    message=f"expected an edge, but this node is a {tier}",
                )
                return [Send(target="down", peer=event.peer, message=refused)]
            case Received() | ReleaseLoaded() if tier != "device":
                return self.follow_release(event.at_s)
        return ()

    def describe(self, status: StatusReport, at_s: float) -> StatusReport:
        """Add the move to the node's status."""
        return replace(status, moved_to=self.moved_to)

    def follow_release(self, at_s: float) -> list[Instruction]:
        """Begin or end a move of the service, as the release in use says, and tell the devices."""
        target = self._releases.present.moved_to
        if target == self.moved_to:
            return []

        self.moved_to = target
        if target:
            note = Note(text="the service has moved", details={"to": target})
        else:
            note = Note(text="the edge takes devices again")

        return [
            note,
            *(
                Send(target="down", peer=device, message=self._make_offer(0, at_s))
                for device in self._list_users(at_s)
            ),
        ]

    def on_query(self, peer: bytes, query: ServiceQuery, at_s: float) -> list[Instruction]:
        """Answer a device or an operator."""
        match query:
            case OfferQuery():
                self.release(peer, at_s)
                if query.used_by is not None:
                    self._devices[peer] = (
                        query.used_by,
                        at_s + OFFER_LASTS_S + (IDLE_PERIOD_S if query.is_idle else SETTLED_ASK_S),
                    )
                return [
                    Send(target="down", peer=peer, message=self._make_offer(query.request_id, at_s))
                ]
            case DevicesQuery():
                names = tuple(self._list_users(at_s).values())
                report = DevicesReport(
                    request_id=query.request_id, num_devices=len(names), devices=names[:MAX_NAMED]
                )
                return [Send(target="down", peer=peer, message=report)]

    def _list_users(self, at_s: float) -> dict[bytes, str]:
        """Peer -> name of each device that uses this edge."""
        return {device: name for device, (name, until_s) in self._devices.items() if at_s < until_s}

    def release(self, peer: bytes, at_s: float) -> None:
        """Forget a device that no longer uses this edge, and those that have fallen silent."""
        self._devices.pop(peer, None)
        while self._devices and at_s >= next(iter(self._devices.values()))[1]:
            del self._devices[next(iter(self._devices))]

    def _make_offer(self, request_id: int, at_s: float) -> Offer:
        name = self._node.spec.name[:MAX_NAME_CHARS] or "edge"
        return Offer(
            request_id=request_id,
            name=name,
            instance=self._node.spec.instance or name,
            models=self._node.models.versions,
            load=self._node.make_pong(0, at_s),
            stopping=self._node.is_stopping,
            moved_to=self.moved_to,
        )
