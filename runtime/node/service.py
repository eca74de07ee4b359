"""The service of an edge: the offers with which it describes itself to devices, and the move of its devices to another edge.

A device sends OfferQuery, and gets an Offer with the edge's models and load. A move copies no models, as all edges of a site have the same:

    1. The operator sends TakeOver to the new edge, and repeats it to see the progress.
    2. The new edge's thread (CopyCache) fetches the old edge's cached answers, one CachePage for each CacheQuery.
    3. A release names the move. The old edge's offers then name the new edge, but the old edge still answers requests.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from drlctl.runtime.inference.cache.pages import write_page
from drlctl.runtime.messages import (
    IDLE_PERIOD_S,
    MAX_NAME_CHARS,
    CachePage,
    CacheQuery,
    DevicesQuery,
    DevicesReport,
    Offer,
    OfferQuery,
    ServiceQuery,
    TakenOver,
    TakeOver,
)
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.events import AnswersCopied, Copied, CopyCache, CopyEnded, Instruction, Note, Send
from drlctl.runtime.protocol.peers.edge_choice import OFFER_LASTS_S
from drlctl.runtime.transport.codecs.payload import pack

MAX_NAMED = 20
"""Largest number of devices that a DevicesReport names."""


class Service:
    """Answers the questions of runtime/messages/edges.py. `trusts`: whether answers may be copied from the edge at an address."""

    def __init__(self, node: NodeMachine, trusts: Callable[[str], bool]) -> None:
        self._node = node
        self._trusts = trusts
        self._devices: dict[bytes, tuple[str, float]] = {}
        """Peer -> name of a device that uses this edge, and until when that holds without another question; the oldest first."""
        self._copy: TakenOver | None = None
        """Progress of the latest TakeOver."""
        self.moved_to = node.releases.present.moved_to
        """The address to which this edge sends its devices, if its service has moved."""

    def follow_release(self, at_s: float) -> list[Instruction]:
        """Begin or end a move of the service, as the release in use says, and tell the devices."""
        target = self._node.releases.present.moved_to
        if target == self.moved_to:
            return []
        self.moved_to = target
        if target:
            note = Note(text="the service has moved", details={"to": target})
        else:
            note = Note(text="the edge takes devices again")
        return [note, *(Send(target="down", peer=device, message=self._make_offer(0, at_s)) for device in self._list_users(at_s))]

    def on_query(self, peer: bytes, query: ServiceQuery, at_s: float) -> list[Instruction]:
        """Answer a device, an operator or another edge."""
        match query:
            case OfferQuery():
                self.release(peer, at_s)
                if query.used_by is not None:
                    self._devices[peer] = query.used_by, at_s + OFFER_LASTS_S + (IDLE_PERIOD_S if query.is_idle else 0.0)
                return [Send(target="down", peer=peer, message=self._make_offer(query.request_id, at_s))]
            case CacheQuery():
                answers = self._node.cache.list_since(query.after, at_s)
                data, last = write_page(answers)
                page = CachePage(request_id=query.request_id, last=last or query.after, has_more=next(answers, None) is not None)
                return [Send(target="down", peer=peer, message=page, payload=pack([data]))]
            case DevicesQuery():
                names = tuple(self._list_users(at_s).values())
                report = DevicesReport(request_id=query.request_id, num_devices=len(names), devices=names[:MAX_NAMED])
                return [Send(target="down", peer=peer, message=report)]
            case TakeOver():
                return self._take_over(peer, query)

    def _list_users(self, at_s: float) -> dict[bytes, str]:
        """Peer -> name of each device that uses this edge."""
        return {device: name for device, (name, until_s) in self._devices.items() if at_s < until_s}

    def release(self, peer: bytes, at_s: float) -> None:
        """Forget a device that no longer uses this edge, and the devices that have fallen silent."""
        self._devices.pop(peer, None)
        while self._devices and at_s >= next(iter(self._devices.values()))[1]:
            del self._devices[next(iter(self._devices))]

    def _make_offer(self, request_id: int, at_s: float) -> Offer:
        name = self._node.identity.name[:MAX_NAME_CHARS] or "edge"
        return Offer(
            request_id=request_id,
            name=name,
            instance=self._node.identity.instance or name,
            models=self._node.models.versions,
            load=self._node.make_pong(0, at_s),
            stopping=self._node.is_stopping,
            moved_to=self.moved_to,
        )

    # ------------------------------------------------------------ taking over

    def _take_over(self, peer: bytes, query: TakeOver) -> list[Instruction]:
        if self._copy is not None and self._copy.request_id == query.request_id:
            return [Send(target="down", peer=peer, message=self._copy)]
        error = ""
        if self._copy is not None and self._copy.phase == "copying":
            error = "it is copying a service already; try again later"
        elif not self._trusts(query.source):
            error = "it does not know the old edge as one of its site; try again later"
        if error:
            return [Send(target="down", peer=peer, message=TakenOver(request_id=query.request_id, phase="failed", error=error))]
        if not self._node.cache.in_use:
            return [Send(target="down", peer=peer, message=TakenOver(request_id=query.request_id, phase="done"))]
        self._copy = TakenOver(request_id=query.request_id, phase="copying", last=query.after)
        note = Note(text="the cache of another edge is copied", details={"from": query.source})
        return [note, CopyCache(source=query.source, after=query.after), Send(target="down", peer=peer, message=self._copy)]

    def on_copied(self, event: Copied) -> list[Instruction]:
        """Store a part of the other edge's cache that has arrived, or note the end of the copy."""
        assert self._copy is not None, "only a TakeOver starts a copy"
        match event:
            case AnswersCopied():
                num_stored = sum(self._node.cache.adopt(answer, event.at_s) for answer in event.answers)
                self._copy = msgspec.structs.replace(self._copy, num_answers=self._copy.num_answers + num_stored, last=event.last)
            case CopyEnded():
                self._copy = msgspec.structs.replace(self._copy, phase="failed" if event.error else "done", error=event.error)
        return []
