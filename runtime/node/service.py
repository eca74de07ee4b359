"""The service of an edge, its models and its result cache: offered to devices, and moved to or from another edge.

old edge    CacheQuery --> CachePage        Redirect, or a release with the move --> its offers name the new edge; it still answers requests
new edge    TakeOver --> CopyService --> ModelCopied ... AnswersCopied ... CopyEnded --> [segments in memory] --> done
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from drlctl.runtime.artifacts.segments import Segment, all_segments
from drlctl.runtime.inference.cache.pages import write_page
from drlctl.runtime.messages import (
    IDLE_PERIOD_S,
    MAX_NAME_CHARS,
    CachePage,
    CacheQuery,
    Offer,
    OfferQuery,
    Redirect,
    Redirected,
    ServiceQuery,
    TakenOver,
    TakeOver,
)
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.events import AnswersCopied, Copied, CopyEnded, CopyService, Instruction, ModelCopied, Note, Send
from drlctl.runtime.protocol.peers.edge_choice import OFFER_LASTS_S
from drlctl.runtime.transport.codecs.payload import pack

MAX_NAMED = 20
"""Most devices that Redirected names."""


class Service:
    """Answers the questions of runtime/messages/edges.py. `trusts`: whether models may be copied from the edge at an address."""

    def __init__(self, node: NodeMachine, trusts: Callable[[str], bool]) -> None:
        self._node = node
        self._trusts = trusts
        self._devices: dict[bytes, tuple[str, float]] = {}
        """Peer -> name of a device that uses this edge, and until when that holds without another question; the oldest first."""
        self._copy: TakenOver | None = None
        """How far the latest TakeOver is."""
        self._loads: list[Segment] = []
        self._released_move = node.releases.present.moved_to
        self.moved_to = self._released_move
        """As in Offer."""

    def follow_release(self, at_s: float) -> list[Instruction]:
        """Begin or end the move of the release in use."""
        if (target := self._node.releases.present.moved_to) == self._released_move:
            return []
        self._released_move = target
        return self._move(target, at_s)

    def on_query(self, peer: bytes, query: ServiceQuery, at_s: float) -> list[Instruction]:
        """Answer a device, an operator or another edge."""
        match query:
            case OfferQuery():
                self.release(peer, at_s)
                if query.used_by is not None:
                    self._devices[peer] = query.used_by, at_s + OFFER_LASTS_S + (IDLE_PERIOD_S if query.is_idle else 0.0)
                return [Send(target="down", peer=peer, message=self._offer(query.request_id, at_s))]
            case CacheQuery():
                answers = self._node.cache.since(query.after, at_s)
                data, last = write_page(answers)
                page = CachePage(request_id=query.request_id, last=last or query.after, has_more=next(answers, None) is not None)
                return [Send(target="down", peer=peer, message=page, payload=pack([data]))]
            case Redirect():
                return self._redirect(peer, query, at_s)
            case TakeOver():
                return self._take_over(peer, query)

    def _redirect(self, peer: bytes, query: Redirect, at_s: float) -> list[Instruction]:
        out = self._move(query.target, at_s) if query.target is not None else []
        names = tuple(self._users(at_s).values())
        left = Redirected(request_id=query.request_id, num_devices=len(names), devices=names[:MAX_NAMED])
        return [*out, Send(target="down", peer=peer, message=left)]

    def _move(self, target: str | None, at_s: float) -> list[Instruction]:
        if target == self.moved_to:
            return []
        self.moved_to = target
        note = Note(text="the service has moved", details={"to": target}) if target else Note(text="the edge takes devices again")
        return [note, *(Send(target="down", peer=device, message=self._offer(0, at_s)) for device in self._users(at_s))]

    def _users(self, at_s: float) -> dict[bytes, str]:
        """Peer -> name of each device that uses this edge."""
        return {device: name for device, (name, until_s) in self._devices.items() if at_s < until_s}

    def release(self, peer: bytes, at_s: float) -> None:
        """The device does not use this edge. Silent devices are forgotten too."""
        self._devices.pop(peer, None)
        while self._devices and at_s >= next(iter(self._devices.values()))[1]:
            del self._devices[next(iter(self._devices))]

    def _offer(self, request_id: int, at_s: float) -> Offer:
        name = self._node.identity.name[:MAX_NAME_CHARS] or "edge"
        return Offer(
            request_id=request_id,
            name=name,
            instance=self._node.identity.instance or name,
            models=self._node.models.versions,
            load=self._node.pong(0, at_s),
            stopping=self._node.is_stopping,
            moved_to=self.moved_to,
        )

    # ------------------------------------------------------------ taking over

    def _take_over(self, peer: bytes, query: TakeOver) -> list[Instruction]:
        if self._copy is not None and self._copy.request_id == query.request_id:
            if self._copy.phase == "loading":
                self._copy = self._after_loading(self._copy)
            return [Send(target="down", peer=peer, message=self._copy)]
        error = ""
        if self._copy is not None and self._copy.phase == "copying":
            error = "it is copying a service already; try again later"
        elif not self._trusts(query.source):
            error = "it does not trust the old edge: run `drlctl keys allow NAME KEY --role edge` on its host"
        if error:
            return [Send(target="down", peer=peer, message=TakenOver(request_id=query.request_id, phase="failed", error=error))]
        self._copy = TakenOver(request_id=query.request_id, phase="copying", last=query.after or 0)
        self._loads = []
        job = CopyService(source=query.source, with_models=query.after is None, after=self._copy.last if self._node.cache.in_use else None)
        notes = [Note(text="a service is taken over", details={"from": query.source})] if job.with_models else []
        return [*notes, job, Send(target="down", peer=peer, message=self._copy)]

    def on_copied(self, event: Copied) -> list[Instruction]:
        """A part of the other edge's service has arrived."""
        assert self._copy is not None, "only a TakeOver starts a copy"
        match event:
            case ModelCopied():
                return self._host(event, self._copy)
            case AnswersCopied():
                num_stored = sum(self._node.cache.adopt(answer, event.at_s) for answer in event.answers)
                self._copy = msgspec.structs.replace(self._copy, num_answers=self._copy.num_answers + num_stored, last=event.last)
            case CopyEnded():
                self._copy = msgspec.structs.replace(self._copy, phase="failed" if event.error else "loading", error=event.error)
        return []

    def _host(self, event: ModelCopied, copy: TakenOver) -> list[Instruction]:
        """Serve the model, and load as much as fits beside what is in memory: first the variants that the old edge has loaded."""
        manifest = event.manifest
        loading = self._node.distribution.loading
        hosted = self._node.host(event, event.at_s)
        if manifest.model not in self._node.models.in_use:
            self._node.use([*self._node.models.in_use.values(), hosted])
        out: list[Instruction] = []
        num_unloaded = copy.num_unloaded
        if loading is not None:
            segments = sorted(all_segments(manifest, "edge"), key=lambda segment: "/".join(segment.variant_key) not in event.loaded)
            out, fitting = loading.preload(segments)
            self._loads += fitting
            num_unloaded += len(segments) - len(fitting)
        self._copy = msgspec.structs.replace(copy, fetched_bytes=copy.fetched_bytes + event.fetched_bytes, num_unloaded=num_unloaded)
        return out

    def _after_loading(self, copy: TakenOver) -> TakenOver:
        """An edge that has taken over a service wants devices again, unless its release still says that it has moved."""
        loading = self._node.distribution.loading
        if loading is not None:
            if loading.is_loading(self._loads):
                return copy
            if error := next((loading.errors[segment] for segment in self._loads if segment in loading.errors), ""):
                return msgspec.structs.replace(copy, phase="failed", error=f"cannot load a model: {error}")
        self.moved_to = self._released_move
        return msgspec.structs.replace(copy, phase="done")
