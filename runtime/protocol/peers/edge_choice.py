"""The edges that a device knows, and which of them it uses.

An edge is known from the configuration, from an announcement, or as the successor of an edge whose service has moved. The device
connects to those that it trusts, and keeps asking them for their offers, so that the next edge is ready when the present one goes.
It keeps its edge until that is lost, stops or moves: a change costs the result cache and the estimates of the link.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from drlctl.runtime.messages import MAX_NAME_CHARS, EdgeView, Offer, OfferQuery
from drlctl.runtime.protocol.events import Instruction, Note, Send, UseEdges
from drlctl.runtime.protocol.peers.connection import LONGEST_ROUND_TRIP_S
from drlctl.runtime.transport.frames import to_frames

ASK_S = 0.5
"""Time between two questions to each edge. At the start, also the wait for the first edge of the configuration."""
MAX_UNANSWERED = 3
"""Questions without an answer after which an edge counts as silent. The edge in use has heartbeats instead (connection.py)."""
MAX_EDGES = 32
"""Most edges that a device knows. It has a socket for each."""
MAX_NOTED = 100
"""Most unusable edges that are logged. Anybody can announce more, and could fill the disk."""
SILENT = "does not answer"
UNTRUSTED = "its key lacks the role edge"


@dataclass(slots=True)
class Edge:
    """What a device knows about the edge at one address."""

    address: bytes
    is_trusted: bool = False
    is_open: bool = False
    """Whether there is a connection. With keys, both sides have then proved theirs."""
    offer: Offer | None = None
    """The latest one."""
    answers: bool = False
    is_leaving: bool = False
    num_unanswered: int = 0
    round_trip_s: float = 0.0

    @property
    def successor(self) -> bytes:
        """Address of the edge to which its service has moved; empty for none."""
        return (self.offer.moved_to or "").encode() if self.offer is not None else b""


class EdgeChoice:
    """The edges of the device `name`. `versions`: its models -> their versions.

    `listed`: addresses in the configuration, the preferred first. `trusts`: whether the device may send data to another address.
    A single listed edge of a device that `discovers` no others is used whatever it offers.
    """

    def __init__(
        self, name: str, versions: Mapping[str, str], listed: Sequence[str], trusts: Callable[[str], bool], *, discovers: bool = False
    ) -> None:
        self._name, self._versions, self._trusts = name[:MAX_NAME_CHARS] or "device", versions, trusts
        self._listed = [address.encode() for address in listed]
        self._announced: list[bytes] = []
        self._edges = {address: Edge(address, is_trusted=True) for address in self._listed}
        self._noted: set[tuple[bytes, str]] = set()
        self._ask_at_s, self._patient_until_s = 0.0, math.inf
        self.only = self._listed[0] if len(listed) == 1 and not discovers else b""
        """The single listed edge; empty if the device has a choice."""
        self.next_tick_at_s = 0.0

    def get(self, address: bytes) -> Edge | None:
        """The edge at this address, if the device trusts it."""
        edge = self._edges.get(address)
        return edge if edge is not None and edge.is_trusted else None

    # ------------------------------------------------------------ events

    def announced(self, addresses: Sequence[str], at_s: float) -> None:
        """These edges are announced now."""
        self._announced, self.next_tick_at_s = [address.encode() for address in addresses], at_s

    def on_offer(self, edge: Edge, offer: Offer, at_s: float) -> None:
        """The edge has answered."""
        successor = edge.successor
        edge.offer, edge.answers, edge.num_unanswered, edge.is_leaving = offer, True, 0, offer.stopping
        edge.round_trip_s = min(max(0.0, at_s - offer.request_id / 1e6), LONGEST_ROUND_TRIP_S)
        if edge.successor != successor:
            self.next_tick_at_s = at_s

    def lost(self, edge: Edge) -> None:
        """The edge is gone, at all its addresses, until it makes an offer again."""
        for same in self._aliases(edge):
            same.answers = False

    def leaving(self, edge: Edge) -> None:
        """The edge will stop."""
        for same in self._aliases(edge):
            same.is_leaving = True

    def ask(self, edge: Edge, is_used: bool, at_s: float) -> list[Instruction]:
        """Ask for an offer. The id is the time in microseconds, so the answer tells the round-trip time."""
        query = OfferQuery(request_id=int(at_s * 1e6), used_by=self._name if is_used else None)
        return [Send(target="up", peer=edge.address, frames=to_frames(query))] if edge.is_open else []

    def tick(self, used: Collection[bytes], at_s: float) -> list[Instruction]:
        """Connect to new edges, forget old ones, and ask for offers. `used`: the edges that have or get requests."""
        self._patient_until_s = min(self._patient_until_s, at_s + ASK_S)
        out = self._update(used)
        if at_s >= self._ask_at_s:
            self._ask_at_s = at_s + ASK_S
            for edge in self._edges.values():
                edge.answers &= edge.num_unanswered < MAX_UNANSWERED
                edge.num_unanswered += 1
                out += self.ask(edge, edge.address in used, at_s)
        self.next_tick_at_s = self._ask_at_s
        return out

    def _update(self, used: Collection[bytes]) -> list[Instruction]:
        """An edge that answers stays known without an announcement, because anybody can withdraw one."""
        before = self._trusted()
        answering = [edge.address for edge in self._edges.values() if edge.answers]
        successors = [edge.successor for edge in self._edges.values()]
        wanted = [address for address in dict.fromkeys([*self._listed, *used, *successors, *answering, *self._announced]) if address]
        self._edges = {
            address: self.get(address) or Edge(address, is_trusted=True)
            if address in self._listed or self._trusts(address.decode())
            else Edge(address)
            for address in wanted[:MAX_EDGES]
        }
        out: list[Instruction] = [UseEdges(addresses=self._trusted())] if self._trusted() != before else []
        for edge in self._edges.values():
            reason = self._refusal(edge)
            if reason and (edge.address, reason) not in self._noted and len(self._noted) < MAX_NOTED:
                self._noted.add((edge.address, reason))
                out.append(Note(text="an edge cannot be used", details={"edge": edge.address.decode(), "reason": reason}, level="warning"))
        return out

    # ------------------------------------------------------------ choosing

    def choose(self, current: bytes, takes_work: bool, at_s: float) -> bytes:
        """The edge for the next request; empty for none. `takes_work`: whether the current one is reachable and will not stop."""
        edge = self._edges.get(current)
        may_stay = edge is not None and not self._refusal(edge)
        successor = self._successor(edge) if edge is not None else None
        if successor is not None:
            return successor.address
        if may_stay and takes_work:
            return current
        best = min((other for other in self._edges.values() if other is not edge and self._is_ready(other)), key=self._rank, default=None)
        if best is None:
            return current if may_stay else b""
        if not current and self._listed and best.address != self._listed[0] and at_s < self._patient_until_s:
            return b""
        return (self._successor(best) or best).address

    def _successor(self, edge: Edge) -> Edge | None:
        """The edge that has this one's service after all moves, if it is ready."""
        for _ in self._edges:  # moves may form a circle
            if edge.successor not in self._edges:
                break
            edge = self._edges[edge.successor]
            if not edge.successor and self._is_ready(edge):
                return edge
        return None

    def _rank(self, edge: Edge) -> tuple[bool, int, int, float]:
        """Edges that have not moved first; then by the list; then those with a cloud; then by round trip and backlog."""
        nodes = edge.offer.load.nodes if edge.offer is not None else ()
        place = self._listed.index(edge.address) if edge.address in self._listed else len(self._listed)
        return bool(edge.successor), place, -len(nodes), edge.round_trip_s + (nodes[0].backlog_s if nodes else 0.0)

    def _is_ready(self, edge: Edge) -> bool:
        return edge.answers and not edge.is_leaving and not self._refusal(edge)

    def _refusal(self, edge: Edge) -> str:
        """Why the edge must get no request; empty if nothing is known against it."""
        if not edge.is_trusted:
            return UNTRUSTED
        if edge.offer is not None and edge.address != self.only:
            for model, version in self._versions.items():
                if edge.offer.models.get(model) != version:
                    return f"has another version of {model}" if model in edge.offer.models else f"does not have {model}"
        return ""

    def _aliases(self, edge: Edge) -> list[Edge]:
        if edge.offer is None:
            return [edge]
        return [other for other in self._edges.values() if other.offer is not None and other.offer.instance == edge.offer.instance]

    def _trusted(self) -> frozenset[bytes]:
        return frozenset(edge.address for edge in self._edges.values() if edge.is_trusted)

    def views(self, in_use: bytes) -> tuple[EdgeView, ...]:
        """All edges for a status report."""
        return tuple(
            EdgeView(
                address=edge.address.decode(),
                name=edge.offer.name if edge.offer is not None else "",
                state="in use" if edge.address == in_use else self._state(edge),
                versions=edge.offer.models if edge.offer is not None and edge.answers else {},
            )
            for edge in self._edges.values()
        )

    def _state(self, edge: Edge) -> str:
        if not edge.answers:
            return SILENT if edge.is_trusted else UNTRUSTED
        return self._refusal(edge) or ("stopping" if edge.is_leaving else "moved" if edge.successor else "ready")
