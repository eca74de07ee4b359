"""The state machine that all nodes share: computes the node's stages of a request, passes the rest up and the answer down.

A cloud node is exactly this. An edge adds its neighbours (edge_machine.py), a device its clients and controllers (device_machine.py).
A request on a node:

    Work --Ack--> [queue] --Run--> Computed --+--> Result down           if the request's exit is in this node's stages
                                              +--> Work up, Result from above --> Result down
    or, at any time, Failure down (deadline, overload, peer_lost, bad_input, internal)

With a cache: Work --Ack--> Inspect --Inspected--> [cached] --> Result down, else [queue] as above.
If segments are not in memory: ... --Load--> Loaded --> [queue] as above (loading.py).

Requests are identified by peer, the peer's client and request id, combined into one number, the local id (runtime/messages/common.py).
A node with another version of the model counts as lost for that model's requests (`peer_lost`). Senders know its version from its
telemetry. Work carries the version too, because a node may have restarted since its last report.
Before each event, requests whose deadline has passed fail, so that an answer after the deadline is always late.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Mapping
from typing import assert_never

from drlctl.runtime.artifacts.manifest import Manifest, StoredFile
from drlctl.runtime.artifacts.segments import Segment
from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.tenancy import Refusal
from drlctl.runtime.messages import (
    NOBODY,
    Ack,
    Decision,
    DistributionMessage,
    EpisodeStarted,
    Failure,
    Leaving,
    Measure,
    Message,
    NodeTelemetry,
    Ping,
    Pong,
    Refused,
    Result,
    ServiceQuery,
    StartEpisode,
    Status,
    StatusQuery,
    StatusReport,
    TrainingMessage,
    Work,
    client_of,
    local_id,
    request_id_of,
)
from drlctl.runtime.protocol.admission import refusal_if_late
from drlctl.runtime.protocol.clients import Client, Clients
from drlctl.runtime.protocol.episode_start import ABOVE, EpisodeStarts
from drlctl.runtime.protocol.events import (
    Announced,
    AnswersCopied,
    Computed,
    ComputedBatch,
    ConnectionChanged,
    Copied,
    CopyEnded,
    CutOff,
    Event,
    FileKept,
    Inspected,
    Instruction,
    Loaded,
    MeasuredRun,
    ModelCopied,
    PartRead,
    Received,
    Rejected,
    Run,
    RunBatch,
    RunMeasure,
    Send,
    Stop,
    Tick,
    TrainerDone,
    Undelivered,
)
from drlctl.runtime.protocol.identity import HostedModels, Identity, other_version_text
from drlctl.runtime.protocol.loading.distribution import Distribution
from drlctl.runtime.protocol.loading.downloads import Trouble
from drlctl.runtime.protocol.loading.model_memory import ModelMemory
from drlctl.runtime.protocol.loading.segments import Waiting
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.protocol.queue.load_queue import LoadQueue
from drlctl.runtime.protocol.queue.measurements import Measurements
from drlctl.runtime.protocol.queue.scheduler import Scheduler
from drlctl.runtime.protocol.reports.state_notes import StateNotes, fault_note
from drlctl.runtime.protocol.reports.status import StatusReporter
from drlctl.runtime.protocol.reuse.result_cache import RequestCache
from drlctl.runtime.protocol.task import NOTHING, Task
from drlctl.runtime.training.common.ports import Ports
from drlctl.runtime.training.participant import Participant
from drlctl.runtime.transport.codecs import is_for_pictures
from drlctl.runtime.transport.codecs.payload import IDENTITY, Payload
from drlctl.runtime.transport.frames import HEADER_BYTES, num_bytes, to_frames

TOO_LATE = Refusal(reason="wait", message="the request has waited too long to be answered in time")


class NodeMachine:
    """State of a node. `handle` is its entry point."""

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
        power: tuple[ComputePower, RadioPower] | None = None,
    ) -> None:
        """`manifests`: model -> its manifest file, for nodes below. `model_memory`: None if all models are loaded at the start."""
        self.identity, self.models = identity, models
        self._cache = RequestCache(cache, models)
        self._up, self._down = upstream, downstream
        self._distribution = Distribution(models, manifests or {}, model_memory, upstream, downstream)
        self._scheduler = Scheduler(identity, models, upstream)
        self._measurements = Measurements(models, self._scheduler, downstream, identity, self._distribution.loading)
        self._load_queue = LoadQueue(self._distribution.loading, identity, models, self._scheduler, self._measurements)
        self._training = Participant(Ports(identity, upstream, downstream, power), identity.slowdown)
        self._tasks: dict[int, Task] = {}
        self._timers: list[tuple[float, int]] = []
        self._clients = Clients()
        self._episodes = EpisodeStarts(upstream, downstream)
        self.counters: Counter[str] = Counter()
        self._notes = StateNotes()
        self._is_stopping = False
        self._self_report = StatusReporter(identity, models, self._scheduler, self._distribution, upstream, self.counters)

    # ------------------------------------------------------------ events

    def handle(self, event: Event) -> list[Instruction]:
        """Process one event, and return the instructions that follow from it. An error ends only that event (`_on_fault`)."""
        out: list[Instruction] = []
        try:
            self._process(event, out)
        except Exception as exc:  # noqa: BLE001  # whatever a message causes, the node goes on
            out += self._on_fault(event, exc)
        return out

    def _process(self, event: Event, out: list[Instruction]) -> None:
        out += self._expire(event.at_s)
        match event:
            case Received():
                out += self._on_message(event)
            case Computed():
                self._scheduler.finished(event.at_s)
                out += self._on_computed(event, event.at_s)
            case ComputedBatch():
                self._scheduler.finished(event.at_s)
                self.counters["overruns"] += event.overran
                out += [instruction for row in event.rows for instruction in self._on_computed(row, event.at_s)]
            case MeasuredRun():
                self._scheduler.finished(event.at_s)
                out += self._measurements.done(event)
            case Inspected():
                out += self._on_inspected(event)
            case Loaded() | FileKept() | PartRead():
                out += self._distribution.on_event(event)
            case TrainerDone():
                out += self._training.on_done(event.result, event.at_s)
            case Tick():
                self._self_report.on_tick(event)
                out += self._on_tick(event.at_s)
                if event.memory_bytes:  # once a second
                    out += self._notes.check(self.counters, self._distribution.loaded, event.at_s)
            case ConnectionChanged():
                out += self._on_connection(event)
            case Stop():
                self._is_stopping = True
                out += self._down.leave(event.at_s)
            case Undelivered():
                out += self._on_undelivered(event)
            case Rejected():
                self.counters["malformed"] += 1
            case Announced():
                out += self._on_announced(event)
            case ModelCopied() | AnswersCopied() | CopyEnded():
                out += self._on_copied(event)
            case _:
                assert_never(event)
        if self._load_queue.num_waiting:
            out += self._continue_loading(event.at_s)
        if self._scheduler.may_start:
            out[:0] = self._start_next(event.at_s)  # start the worker before messages are sent

    def _on_fault(self, event: Event, exc: Exception) -> list[Instruction]:
        """Report a programming error that an event revealed. Its sender gets a failure, or is cut off if no answer is possible."""
        self.counters["faults"] += 1
        out: list[Instruction] = [fault_note(event, exc)]
        if isinstance(event, Tick | TrainerDone):
            return [*out, *self._training.abandon()]
        if not isinstance(event, Received) or event.source != "down":
            return out
        answer = self._fault_answer(event.message)
        return [*out, CutOff(peer=event.peer) if answer is None else self._down.control(event.peer, answer, event.at_s)]

    def _fault_answer(self, message: Message) -> Message | None:
        """The answer to a message that caused an error; None if its sender expects none."""
        request_id = getattr(message, "request_id", None)
        if not isinstance(request_id, int):
            return None
        client = message.client if isinstance(message, Work) else 0
        return Failure(request_id=request_id, status="internal", message="the message caused an error in this node", client=client)

    def may_stop(self, at_s: float) -> bool:
        """Whether, after a Stop, all accepted requests have ended, and no node below may still send one."""
        return not self._tasks and not self._down.is_needed(at_s)

    @property
    def next_tick_at_s(self) -> float:
        """When a Tick is due: for a deadline, a ping, or a batch that waits for more jobs."""
        while self._timers and self._timers[0][1] not in self._tasks:
            heapq.heappop(self._timers)  # these requests have ended
        return min(
            self._timers[0][0] if self._timers else math.inf,
            self._scheduler.next_start_at_s,
            self._distribution.next_tick_at_s,
            self._training.next_tick_at_s,
            self._up.next_tick_at_s if self._up is not None else math.inf,
        )

    # ------------------------------------------------------------ messages

    def _on_message(self, event: Received) -> list[Instruction]:
        if event.source == "up" and self._up is not None:
            self._up.heard(event.at_s)
        match event.source, event.message:
            case _, message if isinstance(message, DistributionMessage):
                return self._distribution.on_message(event, message)
            case _, message if isinstance(message, TrainingMessage):
                return self._training.on_message(event)
            case "up", message:
                return self._on_answer(event, message)
            case "down", Work() as work:
                return self._on_work(event, work)
            case "down", Ping(sequence=sequence, beside=beside):
                self._down.is_node(event.peer, event.at_s, beside)
                load = self._down.others_load(event.peer, event.at_s, is_probe=bool(event.payload.frames))
                return [self._down.control(event.peer, self._self_report.pong(sequence, event.at_s, load), event.at_s)]
            case "down", Leaving():
                self._on_left(event.peer, event.at_s)
                return []
            case "down", StartEpisode() as start:
                return self._on_start_episode(event.peer, start, event.at_s)
            case "down", Measure() as measure:
                return self._measurements.ask(self._client(event), measure, event.at_s)
            case "down", StatusQuery(request_id=request_id):
                return [Send(target="down", peer=event.peer, frames=to_frames(self.status(request_id, event.at_s)))]
            case "down", query if isinstance(query, ServiceQuery):
                return self._on_service_query(event, query)
        return self._unexpected()

    def _on_left(self, peer: bytes, at_s: float) -> None:
        """The peer has no work here, and sends no more."""
        (self._down.release if self._is_stopping else self._down.forget)(peer)

    def _on_service_query(self, event: Received, query: ServiceQuery) -> list[Instruction]:
        refusal = Refused(request_id=query.request_id, message=f"expected an edge, but this node is a {self.identity.tier}")
        return [Send(target="down", peer=event.peer, frames=to_frames(refusal))]

    def _on_announced(self, event: Announced) -> list[Instruction]:
        return self._unexpected()

    def _on_copied(self, event: Copied) -> list[Instruction]:
        return self._unexpected()

    def _on_answer(self, event: Received, message: Message) -> list[Instruction]:
        """Handle an answer from the node above."""
        match message:
            case Ack(request_id=request_id, client=client):
                return self._on_ack(local_id(client, request_id), message.queue, event.at_s)
            case Result():
                return self._on_result(event, message)
            case Failure():
                return self._on_failure(message, event.at_s)
            case Pong():
                return self._on_pong(message, event.at_s)
            case Leaving() if self._up is not None:
                self._up.on_leaving()
                return []
            case EpisodeStarted():
                self._episodes.started(ABOVE, message)
                return self._episodes.answer()
        return self._unexpected()

    def _unexpected(self) -> list[Instruction]:
        """Count a message that this node does not expect from that sender."""
        self.counters["unexpected"] += 1
        return []

    def _client(self, event: Received, peer_number: int = 0) -> Client:
        """The client that sent a request. `peer_number`: its number on the peer."""
        client = self._clients.find(event.peer, peer_number)
        client.asked_at_s = event.at_s
        return client

    def _on_work(self, event: Received, work: Work) -> list[Instruction]:
        request_id = local_id(self._client(event, work.client).number, work.request_id)
        out = self._take_work(event, work, request_id)
        ack = Ack(request_id=work.request_id, client=work.client, queue=self._scheduler.queue(event.at_s))
        return [self._down.control(event.peer, ack, event.at_s, request_id), *out]

    def _take_work(self, event: Received, work: Work, request_id: int) -> list[Instruction]:
        if request_id in self._tasks:
            self.counters["duplicates"] += 1
            return []  # a repeated request
        task = Task(
            request_id=request_id,
            client=work.client,
            peer=event.peer,
            arrived_at_s=event.at_s,
            ready_at_s=event.at_s,
            expires_at_s=event.at_s + work.budget_s,
            payload=event.payload,
            decision=work.decision,
            tenant=work.tenant,
            fresh=work.fresh,
            handed_over=work.handed_over,
        )
        own = self.models.versions.get(work.decision.model)
        if work.version and own and work.version != own:
            self.counters["other_version"] += 1
            text = other_version_text(f"the {self.identity.tier}", work.decision.model, own, work.version)
            return [self._failure_down(task, "peer_lost", text, event.at_s)]
        try:
            self._check_work(work.decision, work.stage, event.payload)
        except InvalidInput as exc:
            self.counters["bad_input"] += 1
            return [self._failure_down(task, "bad_input", str(exc), event.at_s)]
        self._down.count_work(event.peer, self._scheduler.paced_s(work.decision, event.at_s))
        self._accept(task)
        if self._cache.in_use and not task.fresh:
            return [self._cache.inspect(task, work.stage, self.identity.slowdown)]
        return self._advance(task, work.decision, event.at_s)

    def _check_work(self, decision: Decision, stage: int, payload: Payload) -> None:
        """Raise InvalidInput unless the decision gives this node the stage, and the tensors are those of its cut."""
        manifest = self.models.check(decision)
        start, _ = manifest.stage_range(decision, self.identity.tier)
        if stage != start or stage >= manifest.end(decision):
            raise InvalidInput(f"cuts {decision.cuts} do not give the {self.identity.tier} work at stage {stage}")
        if not _is_encoded(payload, decision, manifest):
            raise InvalidInput(f"expected tensors in the decision's codec {decision.codec!r}, got {payload.codec!r}")
        manifest.check_tensors(decision.variant, stage, payload.specs)

    def _on_ack(self, request_id: int, queue: tuple[float, int] | None, at_s: float) -> list[Instruction]:
        if self._up is not None:
            self._up.on_ack(request_id, at_s, queue)
        return []

    def _on_result(self, event: Received, result: Result) -> list[Instruction]:
        task = self._handed(local_id(result.client, result.request_id))
        if task is None:
            self.counters["late_results"] += 1
            return []
        task.reused, task.reused_at = result.reused, result.reused_at
        task.answered_at_s = event.at_s
        task.returned_bytes = event.num_bytes
        task.upstream_spans = result.spans
        return self._finish(task, event.payload, result.exit, event.at_s)

    def _on_failure(self, failure: Failure, at_s: float) -> list[Instruction]:
        task = self._handed(local_id(failure.client, failure.request_id))
        if task is None:
            return []
        if failure.status == "peer_lost":
            return self._lose(task, failure.message, at_s)
        return self._fail(task, failure.status, failure.message, at_s)

    def _handed(self, request_id: int) -> Task | None:
        """The request, if the node above has it. Else a message about it belongs to an earlier request with the same id."""
        task = self._tasks.get(request_id)
        return task if task is not None and task.handed_at_s else None

    def _held_above(self, name: bytes) -> list[Task]:
        """The requests that the node above with this name has."""
        return [task for task in self._tasks.values() if task.handed_at_s and task.handed_to == name]

    # ------------------------------------------------------------ reusing answers

    def _on_inspected(self, event: Inspected) -> list[Instruction]:
        task = self._tasks.get(event.request_id)
        if task is None or task.payload is not event.payload or task.inspected_at_s:
            self.counters["late_inspections"] += 1
            return []
        if event.error:
            return self._fail(task, "bad_input", event.error, event.at_s)
        task.fingerprint, task.inspect_s = event.fingerprint, event.finished_at_s - event.started_at_s
        task.inspected_at_s = task.ready_at_s = event.at_s
        return self._after_inspection(task, event)

    def _after_inspection(self, task: Task, event: Inspected) -> list[Instruction]:
        """Continue a request after the inspection of its input."""
        assert task.decision is not None, "work comes with its decision"
        start, _ = self.models.of(task.decision).stage_range(task.decision, self.identity.tier)
        return self._recall_or_advance(task, task.decision, start, event.at_s)

    def _recall_or_advance(self, task: Task, decision: Decision, stage: int, at_s: float) -> list[Instruction]:
        """Answer from the cache if possible, else continue."""
        known = self._cache.recall(task, decision, stage, self.identity.tier, at_s)
        return self._finish(task, known.logits, known.exit, at_s) if known is not None else self._advance(task, decision, at_s)

    # ------------------------------------------------------------ a request's stages

    def _accept(self, task: Task) -> None:
        self._tasks[task.request_id] = task
        self.counters["requests"] += 1
        heapq.heappush(self._timers, (task.expires_at_s, task.request_id))

    def _advance(self, task: Task, decision: Decision, at_s: float) -> list[Instruction]:
        """Compute this node's stages, if the decision gives it any. Encode the tensors if needed. Else pass the work up unchanged."""
        start, stop = self.models.of(decision).stage_range(decision, self.identity.tier)
        if start == stop and _is_encoded(task.payload, decision, self.models.of(decision)):
            if (refusal := self._scheduler.count_passing(task, at_s)) is not None:
                return self._refused(task, refusal, at_s)
            return self._pass_up(task, decision, stop, task.payload, at_s)
        entry = self._load_queue.enter(task, decision, at_s)
        if isinstance(entry, Trouble):
            return self._fail(task, entry.status, f"{self.identity.tier}: {entry.message}", at_s)
        return self._offer(task, decision, at_s) if entry == "ready" else []

    def _offer(self, task: Task, decision: Decision, at_s: float) -> list[Instruction]:
        refusal = self._scheduler.offer(task, decision, at_s)
        return self._refused(task, refusal, at_s) if refusal is not None else []

    def _refused(self, task: Task, refusal: Refusal, at_s: float) -> list[Instruction]:
        self.counters[f"refused_{refusal.reason}"] += 1
        return self._fail(task, refusal.status, f"{self.identity.tier}: {refusal.message}", at_s)

    def _start_next(self, at_s: float) -> list[Instruction]:
        job, late = self._scheduler.start_next(self._tasks, at_s)
        out: list[Instruction] = [job] if job is not None else []
        if job is not None and not isinstance(job, RunMeasure):
            self._started(job.rows if isinstance(job, RunBatch) else (job,), at_s)
        for request_id in late:
            out += self._refused(self._tasks[request_id], TOO_LATE, at_s)
        return out

    def _started(self, rows: tuple[Run, ...], at_s: float) -> None:
        if len(rows) > 1:
            self.counters["batches"] += 1
            self.counters["batched_requests"] += len(rows)
        for row in rows:
            task = self._tasks[row.request_id]
            task.started_at_s, task.rows = at_s, len(rows)

    def _on_computed(self, event: Computed, at_s: float) -> list[Instruction]:
        self.counters["overruns"] += event.overran
        task = self._tasks.get(event.request_id)
        if task is None or task.decision is None or not task.started_at_s:
            self.counters["late_computations"] += 1
            return []
        if event.error:
            return self._fail(task, "bad_input" if event.bad_input else "internal", event.error, at_s)
        task.started_at_s, task.computed_at_s, task.codec_s = event.started_at_s, event.finished_at_s, event.codec_s
        task.batch, task.segments = event.batch, ()
        if event.exit is not None:
            return self._finish(task, event.payload, event.exit, at_s)
        _, stop = self.models.of(task.decision).stage_range(task.decision, self.identity.tier)
        return self._pass_up(task, task.decision, stop, event.payload, at_s)

    def _pass_up(self, task: Task, decision: Decision, stage: int, payload: Payload, at_s: float) -> list[Instruction]:
        if self._up is None or not self._up.takes_work(at_s):
            return self._lose(task, f"the {self.identity.tier} has no reachable node above it for stage {stage}", at_s)
        manifest = self.models.of(decision)
        other = self._up.other_version(manifest, with_cloud=decision.cuts[1] < manifest.end(decision))
        if other is not None:
            self.counters["other_version"] += 1
            text = other_version_text(f"the {other.tier}", manifest.model, other.versions[manifest.model], manifest.version)
            return self._lose(task, text, at_s)
        if self.identity.tenancy.admission:
            refusal = self._late_on_link(task, decision, payload, self._up, at_s)
            if refusal is not None:
                return self._refused(task, refusal, at_s)
        work = Work(
            request_id=request_id_of(task.request_id),
            client=client_of(task.request_id),
            decision=decision,
            stage=stage,
            budget_s=self._up.budget_s(task.request_id, payload, task.expires_at_s, at_s),
            tenant=task.tenant,
            fresh=task.fresh,
            handed_over=task.handed_over,
            version=manifest.version,
        )
        send, task.sent_bytes, sending_s = self._up.payload(task.request_id, work, payload, at_s)
        task.sending_s = sending_s if sending_s is not None else task.sent_bytes / self._up.estimator.rate_bytes_per_s
        task.handed_at_s, task.handed_to = at_s, self._up.name
        task.payload = NOTHING
        return [send]

    def _late_on_link(self, task: Task, decision: Decision, payload: Payload, up: Connection, at_s: float) -> Refusal | None:
        """Refuse a request that would wait too long for the link to the node above."""
        above_s = self._scheduler.time_above_s(decision)
        size = num_bytes(payload.frames) + HEADER_BYTES
        sending_s = up.sending_until_s(task.request_id, size, at_s, task.expires_at_s - above_s)
        return refusal_if_late(up.wait_s(at_s), sending_s + above_s, task.expires_at_s - at_s)

    def _finish(self, task: Task, logits: Payload, exit: int, at_s: float) -> list[Instruction]:
        """Send the result down."""
        del self._tasks[task.request_id]
        self.counters["results"] += 1
        self._cache.keep(task, logits, exit, at_s)
        result = Result(
            request_id=request_id_of(task.request_id),
            client=task.client,
            exit=exit,
            spans=(task.span(at_s), *task.upstream_spans),
            reused=task.reused,
            reused_at=task.reused_at,
        )
        return [self._down.payload(task.peer, task.request_id, result, logits, at_s)[0]]

    def _fail(self, task: Task, status: Status, message: str, at_s: float) -> list[Instruction]:
        """End the request without a result, and send the failure down."""
        del self._tasks[task.request_id]
        self.counters[f"failed_{status}"] += 1
        return [self._failure_down(task, status, message, at_s)]

    def _lose(self, task: Task, message: str, at_s: float) -> list[Instruction]:
        """End a request that was lost with a node above."""
        return self._fail(task, "peer_lost", message, at_s)

    def _on_undelivered(self, event: Undelivered) -> list[Instruction]:
        self.counters[f"undelivered_{event.target}"] += 1
        if event.target != "up":
            return []  # the client has disconnected
        if self._up is not None:
            self._up.forget(event.request_id)
        if event.request_id >= 0 and client_of(event.request_id) == NOBODY:
            return self._training.on_undelivered(event.request_id, event.at_s)
        task = self._handed(event.request_id)
        reason = f"the node above the {self.identity.tier} did not accept the work"
        return self._lose(task, reason, event.at_s) if task is not None else []

    # ------------------------------------------------------------ loading models

    def _continue_loading(self, at_s: float) -> list[Instruction]:
        """Load segments for waiting requests, and continue those whose segments are in memory."""
        out: list[Instruction] = []
        while self._load_queue.num_waiting:
            instructions, ended = self._load_queue.step(self._tasks)
            out += instructions
            if not ended:
                break
            for token, segments, trouble in ended:
                out += self._loaded(token, segments, trouble, at_s)
        return out

    def _loaded(self, token: Waiting, segments: tuple[Segment, ...], trouble: Trouble | None, at_s: float) -> list[Instruction]:
        if isinstance(token, RunMeasure):
            return self._measurements.go_on(token, trouble, at_s)
        if trouble is not None:
            return self._fail(token, trouble.status, f"{self.identity.tier}: {trouble.message}", at_s)
        assert token.decision is not None, "segments are loaded after the decision"
        token.segments, token.loaded_at_s, token.ready_at_s = segments, at_s, at_s
        return self._offer(token, token.decision, at_s)

    # ------------------------------------------------------------ time

    def _expire(self, at_s: float) -> list[Instruction]:
        """Fail requests whose deadline has passed."""
        out: list[Instruction] = []
        while self._timers and self._timers[0][0] <= at_s:
            _, request_id = heapq.heappop(self._timers)
            task = self._tasks.get(request_id)
            if task is not None and task.expires_at_s <= at_s:
                out.extend(self._fail(task, "deadline", f"deadline passed {task.whereabouts(self.identity.tier)}", at_s))
        return out

    def _on_tick(self, at_s: float) -> list[Instruction]:
        out = self._distribution.tick(at_s)
        out.extend(self._training.tick(at_s))
        if self._up is not None:
            out.extend(self._up.tick(at_s))
            if not self._up.reachable(at_s):
                out.extend(self._upstream_lost(at_s))
            elif not self._up.takes_work(at_s) and not self._held_above(self._up.name):
                out.extend(self._up.release(at_s))
            out.extend(self._up.take_notes())
        return out

    def _on_connection(self, event: ConnectionChanged) -> list[Instruction]:
        """Use what the socket knows about a connection, before a heartbeat is missed."""
        if self._up is None or event.source != "up":
            return []
        self._up.changed(event)
        return [] if self._up.reachable(event.at_s) else self._upstream_lost(event.at_s)

    def _upstream_lost(self, at_s: float) -> list[Instruction]:
        assert self._up is not None
        self._up.forget_transfers()
        out: list[Instruction] = self._training.on_upstream_lost(at_s)
        for task in self._held_above(self._up.name):
            out.extend(self._lose(task, f"the {self.identity.tier} lost the node above it", at_s))
        return out

    # ------------------------------------------------------------ telemetry and measuring

    def telemetry(self, at_s: float) -> tuple[NodeTelemetry, ...]:
        """This node's telemetry, then that of the reachable nodes above."""
        return self._self_report.telemetry(at_s)

    def _on_pong(self, pong: Pong, at_s: float) -> list[Instruction]:
        if self._up is not None and self._up.on_pong(pong, at_s):
            return self._episodes.answer()
        return []

    def status(self, request_id: int, at_s: float) -> StatusReport:
        """The node's status. `request_id`: that of the question."""
        counters = {**self.counters, **self._reuse_counters(), **self._distribution.counters()}
        return self._self_report.status(request_id, at_s, counters, self._is_stopping)

    def _reuse_counters(self) -> dict[str, int]:
        return self._cache.counters()

    # ------------------------------------------------------------ episodes

    def _on_start_episode(self, peer: bytes, start: StartEpisode, at_s: float) -> list[Instruction]:
        """Drop the client's earlier requests and answers, and start its episode here and on the other nodes."""
        client = self._clients.find(peer, start.client)
        client.asked_at_s = -math.inf
        out = self._forget(client, at_s)
        if not start.is_guest and self._clients.is_alone(client, at_s) and not self._tasks and not self._measurements.waiting:
            out += self._reset_shared_state()
        return [*out, *self._episodes.begin(client, start, self._neighbours_in_episode(peer, at_s), at_s), *self._episodes.answer()]

    def _forget(self, client: Client, at_s: float) -> list[Instruction]:
        """Drop the client's requests, measurements and cached answers."""
        for request_id in [request_id for request_id in self._tasks if client_of(request_id) == client.number]:
            del self._tasks[request_id]
        self._scheduler.drop_client(client.number)
        self._cache.forget(client.number)
        return self._measurements.refuse_waiting(client.number, "a new episode begins", at_s)

    def _reset_shared_state(self) -> list[Instruction]:
        """Reset the state that clients share, because no other client is present."""
        self._scheduler.reset()
        self._cache.forget()
        return self._load_queue.reset()

    def _neighbours_in_episode(self, peer: bytes, at_s: float) -> dict[bytes, Connection]:
        """The neighbours that must also start an episode that comes from this peer."""
        return {}

    # ------------------------------------------------------------ sending down

    def _failure_down(self, task: Task, status: Status, message: str, at_s: float) -> Send:
        failure = Failure(request_id=request_id_of(task.request_id), client=task.client, status=status, message=message)
        return self._down.control(task.peer, failure, at_s, task.request_id)


def _is_encoded(payload: Payload, decision: Decision, manifest: Manifest) -> bool:
    """Whether the payload can be sent as it is. Codecs for tensors do not apply to picture files."""
    if payload.codec == decision.codec:
        return True
    return payload.codec == IDENTITY and manifest.is_file(payload.specs) and not is_for_pictures(decision.codec)
