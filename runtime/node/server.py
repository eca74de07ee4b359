"""The state machine of an edge node: offloads work to a neighbouring edge that is expected to finish earlier.

    Work --> [compare with the neighbours: peer_offload.py] --+--> as on every node                    earlier here
                                                              +--> Work there, Result back --> down    earlier there

If a neighbour refuses the work, fails, or becomes unreachable, this node takes the work back and computes it itself. Answers after
that are counted (`late_handovers`) and ignored. Work from a neighbour is not offloaded again, and its answer returns to that neighbour.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec

from drlctl.runtime.artifacts.manifest import StoredFile
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.messages import (
    Ack,
    Decision,
    EpisodeStarted,
    Failure,
    Leaving,
    Pong,
    Result,
    ServiceQuery,
    Span,
    Status,
    StatusReport,
    Work,
    client_of,
    local_id,
    request_id_of,
)
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.clients import Client
from drlctl.runtime.protocol.events import ConnectionChanged, Copied, Instruction, Received, Undelivered
from drlctl.runtime.protocol.identity import HostedModels, Identity
from drlctl.runtime.protocol.loading.model_memory import ModelMemory
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.protocol.peers.handover import HandoverConfig, choose
from drlctl.runtime.protocol.peers.table import Neighbour
from drlctl.runtime.protocol.service import Service
from drlctl.runtime.protocol.task import Handover, Task


class EdgeMachine(NodeMachine):
    """State of an edge node. Without `handover` it offloads nothing, but accepts work from neighbours."""

    def __init__(
        self,
        identity: Identity,
        models: HostedModels,
        upstream: Connection | None,
        downstream: Downstream,
        *,
        cache: CacheConfig | None = None,
        manifests: Mapping[str, StoredFile] | None = None,
        model_memory: ModelMemory | None = None,
        neighbours: Mapping[bytes, Connection] | None = None,
        handover: HandoverConfig | None = None,
        trusts: Callable[[str], bool] = lambda address: False,
    ) -> None:
        """`neighbours`: connections by the names that Sends and events use. `trusts` as in Service."""
        super().__init__(identity, models, upstream, downstream, cache=cache, manifests=manifests, model_memory=model_memory)
        self._neighbours = {name: Neighbour(connection) for name, connection in (neighbours or {}).items()}
        self._handover = handover
        self._service = Service(identity, models, self._cache, self._distribution, self._self_report, trusts)

    # ------------------------------------------------------------ messages

    def _on_message(self, event: Received) -> list[Instruction]:
        if event.source == "neighbour":
            return self._on_neighbour_message(event, self._neighbours[event.peer])
        return super()._on_message(event)

    def _on_neighbour_message(self, event: Received, neighbour: Neighbour) -> list[Instruction]:
        neighbour.connection.heard(event.at_s)
        match event.message:
            case Ack(request_id=request_id, client=client):
                neighbour.on_ack(local_id(client, request_id), event.at_s)
            case Pong():
                neighbour.on_pong(event.message, event.at_s)
            case Result():
                return self._on_neighbour_result(event, event.message)
            case Failure(request_id=request_id, client=client):
                return self._on_neighbour_failure(event.peer, local_id(client, request_id), event.at_s)
            case Leaving():
                neighbour.connection.on_leaving()
            case EpisodeStarted():
                self._episodes.started(event.peer, event.message)
                return self._episodes.answer()
            case _:
                self.counters["unexpected"] += 1
        return []

    def _on_service_query(self, event: Received, query: ServiceQuery) -> list[Instruction]:
        return self._service.on_query(event.peer, query, self._is_stopping, event.at_s)

    def _on_copied(self, event: Copied) -> list[Instruction]:
        return self._service.on_copied(event)

    def _on_left(self, peer: bytes, at_s: float) -> None:
        self._service.release(peer, at_s)
        super()._on_left(peer, at_s)

    # ------------------------------------------------------------ offloading

    def _advance(self, task: Task, decision: Decision, at_s: float) -> list[Instruction]:
        name = self._faster_neighbour(task, decision, at_s)
        return self._hand_over(task, decision, name, at_s) if name is not None else super()._advance(task, decision, at_s)

    def _faster_neighbour(self, task: Task, decision: Decision, at_s: float) -> bytes | None:
        """The neighbour to which this node's stages of the request should be offloaded; None to compute them here."""
        manifest = self.models.of(decision)
        start, stop = manifest.stage_range(decision, self.identity.tier)
        if self._handover is None or start == stop or task.handed_over or at_s >= task.expires_at_s:
            return None
        expected_s, lane = self._scheduler.expected_s(decision), self.identity.tenancy.lane(task.tenant)
        here_s = self._scheduler.expected_wait_s(task.tenant, at_s) + expected_s
        there_s = {
            name: neighbour.finish_s(task.payload, expected_s, lane, at_s)
            for name, neighbour in self._neighbours.items()
            if neighbour.connection.other_version(manifest, with_cloud=stop < manifest.end(decision)) is None
        }
        return choose(here_s, there_s, self._handover.margin_s)

    def _hand_over(self, task: Task, decision: Decision, name: bytes, at_s: float) -> list[Instruction]:
        start, _ = self.models.of(decision).stage_range(decision, self.identity.tier)
        work = Work(
            request_id=request_id_of(task.request_id),
            client=client_of(task.request_id),
            decision=decision,
            stage=start,
            budget_s=self._neighbours[name].connection.budget_s(task.request_id, task.payload, task.expires_at_s, at_s),
            tenant=task.tenant,
            fresh=task.fresh,
            handed_over=True,
            version=self.models.versions[decision.model],
        )
        send, sent_bytes = self._neighbours[name].offload(task.request_id, work, task.payload, self._scheduler.expected_s(decision), at_s)
        task.handover = Handover(neighbour=name, begun_at_s=at_s, sent_bytes=sent_bytes)
        self.counters["handed_over"] += 1
        return [send]

    def _on_neighbour_result(self, event: Received, result: Result) -> list[Instruction]:
        task = self._held_by(event.peer, local_id(result.client, result.request_id))
        if task is None or task.handover is None:
            self.counters["late_handovers"] += 1
            return []
        self._neighbours[event.peer].forget(task.request_id)
        theirs, *above = result.spans or (Span(),)
        task.handover.ended_at_s, task.handover.returned_bytes, task.handover.span = event.at_s, event.num_bytes, theirs
        task.reused, task.reused_at, task.upstream_spans = result.reused, result.reused_at, tuple(above)
        self.counters["handovers_answered"] += 1
        return self._finish(task, event.payload, result.exit, event.at_s)

    # ------------------------------------------------------------ taking back

    def _on_neighbour_failure(self, name: bytes, request_id: int, at_s: float) -> list[Instruction]:
        """Take the work back. The neighbour's reason (a full queue, an id in use) need not apply here."""
        task = self._held_by(name, request_id)
        if task is None:
            self.counters["late_handovers"] += 1
            return []
        return self._take_back(task, at_s)

    def _take_back(self, task: Task, at_s: float) -> list[Instruction]:
        assert task.handover is not None, "the task was offloaded"
        assert task.decision is not None, "work comes with its decision"
        self._neighbours[task.handover.neighbour].forget(task.request_id)
        task.handover.ended_at_s = task.ready_at_s = at_s
        self.counters["taken_back"] += 1
        return super()._advance(task, task.decision, at_s)

    def _neighbour_lost(self, name: bytes, at_s: float) -> list[Instruction]:
        self._neighbours[name].forget_all()
        self._episodes.lost(name)
        held = [task for task in self._tasks.values() if self._held_by(name, task.request_id) is not None]
        return [*self._episodes.answer(), *(instruction for task in held for instruction in self._take_back(task, at_s))]

    def _on_undelivered(self, event: Undelivered) -> list[Instruction]:
        if event.target != "neighbour":
            return super()._on_undelivered(event)
        self.counters["undelivered_neighbour"] += 1
        task = self._tasks.get(event.request_id)
        return self._take_back(task, event.at_s) if task is not None and task.beside else []

    def _held_by(self, name: bytes, request_id: int) -> Task | None:
        """The request, if this neighbour has it."""
        task = self._tasks.get(request_id)
        return task if task is not None and task.beside and task.handover is not None and task.handover.neighbour == name else None

    # ------------------------------------------------------------ extensions of NodeMachine

    def _accept(self, task: Task) -> None:
        self.counters["from_neighbours"] += task.handed_over
        super()._accept(task)

    def _fail(self, task: Task, status: Status, message: str, at_s: float) -> list[Instruction]:
        if task.beside and task.handover is not None:
            self._neighbours[task.handover.neighbour].forget(task.request_id)
        return super()._fail(task, status, message, at_s)

    @property
    def next_tick_at_s(self) -> float:
        """When a Tick is due; also for the pings to neighbours."""
        own_s = super().next_tick_at_s
        return min(own_s, *(neighbour.connection.next_tick_at_s for neighbour in self._neighbours.values())) if self._neighbours else own_s

    def _on_tick(self, at_s: float) -> list[Instruction]:
        out = super()._on_tick(at_s)
        for name, neighbour in self._neighbours.items():
            out.extend(neighbour.connection.tick(at_s))
            if not neighbour.connection.reachable(at_s):
                out.extend(self._neighbour_lost(name, at_s))
            elif not neighbour.connection.takes_work(at_s) and not any(self._held_by(name, request_id) for request_id in self._tasks):
                out.extend(neighbour.connection.release(at_s))
            out.extend(neighbour.connection.take_notes())
        return out

    def _on_connection(self, event: ConnectionChanged) -> list[Instruction]:
        if event.source != "neighbour":
            return super()._on_connection(event)
        connection = self._neighbours[event.peer].connection
        connection.changed(event)
        return [] if connection.reachable(event.at_s) else self._neighbour_lost(event.peer, event.at_s)

    def status(self, request_id: int, at_s: float) -> StatusReport:
        """The node's status, with its neighbours."""
        report, known = super().status(request_id, at_s), self._neighbours.values()
        return msgspec.structs.replace(
            report,
            moved_to=self._service.moved_to,
            emulated=report.emulated or any(neighbour.connection.emulated for neighbour in known),
            neighbours=tuple(telemetry for neighbour in known for telemetry in neighbour.connection.telemetry(at_s)[:1]),
        )

    # ------------------------------------------------------------ episodes

    def _forget(self, client: Client, at_s: float) -> list[Instruction]:
        for neighbour in self._neighbours.values():
            neighbour.forget_all(client.number)
        return super()._forget(client, at_s)

    def _neighbours_in_episode(self, peer: bytes, at_s: float) -> dict[bytes, Connection]:
        """All reachable neighbours, unless the episode comes from a neighbour, which informs the others itself."""
        if self._down.is_beside(peer):
            return {}
        return {name: neighbour.connection for name, neighbour in self._neighbours.items() if neighbour.connection.reachable(at_s)}
