"""The state machine of a device that can change its edge (runtime/protocol/peers/edge_choice.py).

New requests go to the new edge at once. The former edge finishes those that it has, and is then released. If it is lost before, they are
decided again, like all requests of a lost tier. Messages to and from edges have the edge's address as their peer.
"""

from __future__ import annotations

from typing import Any

import msgspec

from drlctl.runtime.messages import Chunk, Failure, Leaving, Offer, Result, StatusReport, Trends, local_id
from drlctl.runtime.node.device.machine import DeviceMachine
from drlctl.runtime.protocol.events import Announced, ConnectionChanged, Instruction, Note, Received, Send
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.edge_choice import Edge, EdgeChoice
from drlctl.runtime.transport.frames import to_frames


class RoamingDevice(DeviceMachine):
    """State of a device with a choice of edges. The other arguments are those of DeviceMachine."""

    _up: Connection

    def __init__(self, edges: EdgeChoice, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._edges, self._up.name = edges, edges.only
        self._former: list[bytes] = []
        """Edges that may still have requests of this device."""

    # ------------------------------------------------------------ events

    def _on_message(self, event: Received) -> list[Instruction]:
        if event.source != "up" or (event.peer == self._up.name and not isinstance(event.message, (Offer, Leaving))):
            return super()._on_message(event)
        edge = self._edges.get(event.peer)
        if edge is None:
            return self._unexpected()
        edge.num_unanswered = 0
        out: list[Instruction] = []
        match event.message:
            case Offer() as offer:
                self._edges.on_offer(edge, offer, event.at_s)
            case Leaving():
                self._edges.leaving(edge)
            case Result() | Failure() as answer:
                task = self._handed(local_id(answer.client, answer.request_id))
                if task is not None and task.handed_to == edge.address:
                    out = self._on_answer(event, answer)
            case Chunk() as chunk if edge.offer is not None:  # a download goes on with the new edge
                out = self._distribution.on_message(event, chunk)
        if edge.is_leaving and edge.address == self._up.name:
            self._up.on_leaving()
        return [*out, *self._reconsider(event.at_s)]

    def _on_announced(self, event: Announced) -> list[Instruction]:
        self._edges.announced(event.addresses, event.at_s)
        return []

    def _on_connection(self, event: ConnectionChanged) -> list[Instruction]:
        edge = self._edges.get(event.peer)
        if edge is None:
            return []
        out: list[Instruction] = []
        edge.is_open, edge.num_unanswered = event.change != "closed", 0
        if event.change == "opened":
            out += self._edges.ask(edge, edge.address == self._up.name, event.at_s)
        elif event.change == "closed":
            edge.answers = False
        if edge.address == self._up.name:
            out += super()._on_connection(event)
        return [*out, *self._reconsider(event.at_s)]

    def _upstream_lost(self, at_s: float) -> list[Instruction]:
        """Change the edge first, so that the lost requests can use the new one."""
        edge = self._edges.get(self._up.name)
        if edge is not None and self._up.take_loss():
            self._edges.lost(edge)
        out = self._reconsider(at_s)
        return out if self._up.reachable(at_s) else [*out, *super()._upstream_lost(at_s)]

    def _on_tick(self, at_s: float) -> list[Instruction]:
        """The edges need no Ticks of their own: there is one for each heartbeat, and at least one a second."""
        if at_s < self._edges.next_tick_at_s:
            return super()._on_tick(at_s)
        return [*self._edges.tick([self._up.name, *self._former], at_s), *self._reconsider(at_s), *super()._on_tick(at_s)]

    # ------------------------------------------------------------ changing the edge

    def _reconsider(self, at_s: float) -> list[Instruction]:
        """Change the edge if that is due, and release former edges."""
        chosen = self._edges.choose(self._up.name, self._up.takes_work(at_s), at_s)
        out = self._change(self._edges.get(chosen), at_s) if chosen != self._up.name else []
        for address in list(self._former):
            edge, held = self._edges.get(address), self._held_above(address)
            if held and edge is not None and edge.answers:
                continue
            self._former.remove(address)
            for task in held:
                out += self._lose(task, "the device lost the node above it", at_s)
            if edge is not None and edge.is_open:
                out.append(Send(target="up", peer=address, frames=to_frames(Leaving())))
        return out

    def _change(self, edge: Edge | None, at_s: float) -> list[Instruction]:
        """Send further requests to this edge; None: to no edge."""
        before = self._up.name
        self._up.switch(edge.address if edge is not None else b"", at_s)
        self._former = [address for address in (*self._former, before) if address not in (b"", self._up.name)]
        self._failover.forget()
        self._trends = Trends()
        out = [*self._up.take_notes(), *self._training.on_upstream_lost(at_s)]
        if edge is None or edge.offer is None:
            return out
        self.counters["edge_changes"] += bool(before)
        self._up.resume(edge.offer.load, edge.round_trip_s, at_s)
        note = Note(text="the device uses an edge", details={"name": edge.offer.name, "edge": edge.address.decode()})
        return [*out, note, *self._edges.ask(edge, True, at_s)]

    def status(self, request_id: int, at_s: float) -> StatusReport:
        """The device's status, with its edges."""
        edges = self._edges.views(self._up.name if self._up.takes_work(at_s) else b"")
        return msgspec.structs.replace(super().status(request_id, at_s), edges=edges)
