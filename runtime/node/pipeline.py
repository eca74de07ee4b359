"""The steps of a task (one request on one node), in the order of the methods below. They are the same on device, edge and cloud.

    accept --> [inspect --> cache] --> queue --> compute --+--> Finished       if the exit is in this node's stages
                                                           +--> node above --> Finished, or Lost
    or, at any time, Failed (deadline, overload, peer_lost, bad_input, internal)

The pipeline answers nobody. It returns effects to its owner, the node's state machine (server.py, device/machine.py).
An effect is an instruction, or Finished, Failed or Lost. A Lost task stays in `tasks` until the owner tries another way or ends it.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from dataclasses import dataclass, field

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.inference.tenancy import Refusal, TenantUsage
from drlctl.runtime.messages import Decision, Failure, Result, Span, Status
from drlctl.runtime.protocol.admission import refuse_if_late
from drlctl.runtime.protocol.events import Computed, Inspected, Received, Run, RunBatch
from drlctl.runtime.protocol.identity import Identity, describe_other_version
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.table import Peer, Peers
from drlctl.runtime.protocol.queue.scheduler import Scheduler
from drlctl.runtime.protocol.reuse.result_cache import RequestCache
from drlctl.runtime.protocol.task import Effect, Failed, Finished, Lost, Task
from drlctl.runtime.transport.codecs import is_for_pictures
from drlctl.runtime.transport.codecs.payload import IDENTITY, Payload
from drlctl.runtime.transport.frames import HEADER_BYTES, count_frame_bytes

TOO_LATE = Refusal(reason="wait", message="the request has waited too long to be answered in time")


@dataclass(slots=True)
class Pipeline:
    """The unfinished tasks of a node, and the parts through which they pass."""

    identity: Identity
    cache: RequestCache
    scheduler: Scheduler
    peers: Peers
    counters: Counter[str]
    tasks: dict[int, Task] = field(default_factory=dict)
    """By local id: peer, the peer's client and request id, combined into one number (runtime/messages/common.py)."""
    _deadlines: list[tuple[float, int]] = field(default_factory=list)
    """A heap of deadlines and local ids. Entries of ended tasks stay in it until they reach the top."""
    usage: TenantUsage = field(init=False)
    """Each tenant's number of requests and bytes of input in `tasks`."""

    def __post_init__(self) -> None:
        self.usage = TenantUsage(self.identity.tenancy, self.identity.max_input_bytes)

    def explain_no_room(self, tenant: str, payload: Payload) -> str | None:
        """The reason for a refusal if the tenant has no memory for another input; else None. A tenant's only input always fits."""
        used = self.usage.get_usage(tenant)
        if not used.num_bytes or used.num_bytes + count_frame_bytes(payload.frames) <= used.max_bytes:
            return None
        self.counters["refused_memory"] += 1
        if len(self.identity.tenancy.tenants) == 1:
            limit = "all that may wait"
        else:
            limit = "the share of their tenant"
        return f"{self.identity.tier}: {used.num_requests} unfinished requests hold {used.num_bytes / 1e6:.3g} MB, which is {limit}"

    def accept(self, task: Task) -> None:
        """Take a task. From now on it ends by its deadline."""
        task.input_bytes = count_frame_bytes(task.payload.frames)
        task.hosted.used_at_s = task.arrived_at_s
        self.hold(task)
        self.counters["requests"] += 1
        heapq.heappush(self._deadlines, (task.expires_at_s, task.request_id))

    def hold(self, task: Task) -> None:
        """Put a task among the unfinished ones. It replaces the other attempt of a hedged request."""
        if task.request_id not in self.tasks:
            self.usage.get_usage(task.tenant).add(task.input_bytes)
        self.tasks[task.request_id] = task

    def _release(self, task: Task) -> None:
        del self.tasks[task.request_id]
        self.usage.get_usage(task.tenant).remove(task.input_bytes)

    def record_inspection(self, event: Inspected) -> Task | None:
        """Store the result of an inspection, such as the fingerprint, in its task, and return the task; None if it has ended."""
        task = self.tasks.get(event.request_id)
        if task is None or task.state != "inspecting" or task.payload is not event.payload:
            self.counters["late_inspections"] += 1
            return None
        if not event.error:
            task.state = "ready"
            task.fingerprint = event.fingerprint
            task.inspect_s = event.finished_at_s - event.started_at_s
            task.inspected_at_s = task.ready_at_s = event.at_s
        return task

    def recall(self, task: Task, decision: Decision, stage: int, at_s: float) -> list[Effect]:
        """Finish the task from the cache; empty if the answer is not there."""
        finished = self.cache.recall(task, decision, stage, self.identity.tier, at_s)
        if finished is None:
            return []
        self.remove(task)
        return [finished]

    # ------------------------------------------------------------ this node's stages

    def run(self, task: Task, decision: Decision, at_s: float) -> list[Effect]:
        """Compute this node's stages, if the decision gives it any. Encode the tensors if needed. Else pass the work up unchanged."""
        task.state = "queued"
        manifest = task.hosted.manifest
        start, stop = manifest.get_stage_range(decision, self.identity.tier)
        if start == stop and is_encoded(task.payload, decision, manifest):
            refusal = self.scheduler.count_passing(task, at_s)
            if refusal is not None:
                return self.refuse(task, refusal)
            return self._pass_up(task, decision, stop, task.payload, at_s)
        refusal = self.scheduler.offer(task, decision, at_s)  # the owner calls `start_next` after each event
        if refusal is None:
            return []
        return self.refuse(task, refusal)

    def start_next(self, at_s: float) -> list[Effect]:
        """Give the idle workers their next jobs, and refuse the tasks that have waited too long."""
        out: list[Effect] = []
        while self.scheduler.may_start:
            job, late = self.scheduler.start_next(self.tasks, at_s)
            if job is not None:
                out.append(job)
                self._mark_started(job, at_s)
            for request_id in late:
                out += self.refuse(self.tasks[request_id], TOO_LATE)
            if job is None:
                break
        return out

    def _mark_started(self, job: Run | RunBatch, at_s: float) -> None:
        rows = job.rows if isinstance(job, RunBatch) else (job,)
        if len(rows) > 1:
            self.counters["batches"] += 1
            self.counters["batched_requests"] += len(rows)
        for row in rows:
            task = self.tasks[row.request_id]
            task.state = "computing"
            task.started_at_s = at_s
            task.worker = row.worker
            task.rows = len(rows)

    def on_computed(self, event: Computed, at_s: float) -> list[Effect]:
        """Handle a worker's result for a task's stages. A late result for an earlier request with the same id is ignored."""
        self.counters["overruns"] += event.overran
        task = self.tasks.get(event.request_id)
        if task is None or task.decision is None or task.state != "computing" or task.worker != event.worker:
            self.counters["late_computations"] += 1
            return []
        if event.error:
            return self.fail(task, "bad_input" if event.bad_input else "internal", event.error)
        task.started_at_s = event.started_at_s
        task.computed_at_s = event.finished_at_s
        task.codec_s = event.codec_s
        task.batch = event.batch
        if event.exit is not None:
            self.remove(task)
            return [Finished(task, event.payload, event.exit)]
        task.unsure = event.unsure if self.identity.tier == "device" else None
        _, stop = task.hosted.manifest.get_stage_range(task.decision, self.identity.tier)
        return self._pass_up(task, task.decision, stop, event.payload, at_s)

    # ------------------------------------------------------------ the stages of other nodes

    def _pass_up(self, task: Task, decision: Decision, stage: int, payload: Payload, at_s: float) -> list[Effect]:
        above = self.peers.find_peer(task)
        if above is None or not above.connection.takes_work:
            return [Lost(task, f"the {self.identity.tier} has no reachable node above it for stage {stage}")]
        version = task.hosted.version
        other = above.connection.find_other_version(task.model, version, with_cloud=task.last_server == "cloud")
        if other is not None:
            self.counters["other_version"] += 1
            return [Lost(task, describe_other_version(f"the {other.tier}", task.model, other.versions[task.model], version))]
        if self.identity.tier == "edge":  # its devices share the wan, so it measures their contention there
            above.connection.count_job(payload, at_s)
        if self.identity.tenancy.admission and (refusal := self._refuse_if_link_late(task, decision, payload, above.connection, at_s)):
            return [self.withhold(task, refusal)]
        return [above.send(task, decision, stage, payload, at_s)]

    def _refuse_if_link_late(self, task: Task, decision: Decision, payload: Payload, up: Connection, at_s: float) -> Refusal | None:
        """Refuse a request that would wait too long for the link to the node above."""
        sending_s = up.estimate_sending_s(count_frame_bytes(payload.frames) + HEADER_BYTES, at_s)
        needed_s = sending_s + self.scheduler.estimate_time_above_s(task.hosted, decision, up)
        return refuse_if_late(up.wait_s(at_s), needed_s, task.expires_at_s - at_s)

    def on_result(self, peer: Peer, result: Result, event: Received) -> list[Effect]:
        """Finish the task for which a peer has sent a result."""
        peer.connection.on_result(result, event.num_bytes, event.at_s)
        task = peer.match_answer(result)
        if task is None:
            self.counters["late_results"] += 1
            return []
        task.reused = result.reused
        task.reused_at = result.reused_at
        task.answered_at_s = event.at_s
        task.returned_bytes = event.num_bytes
        is_direct = self.identity.tier == "device" and peer.connection.leads_to_cloud
        task.upstream_spans = _insert_edge_span(result.spans) if is_direct else result.spans
        self._release(task)
        return [Finished(task, event.payload, result.exit)]

    def on_failure(self, peer: Peer, failure: Failure, at_s: float) -> list[Effect]:
        """Handle a peer's failure. The task is usually Lost, so that the owner may try another way, but fails if its input was bad."""
        task = peer.match_answer(failure)
        if task is None or task.decision is None:
            return []
        is_lost = failure.status == "peer_lost"
        if is_lost or failure.status == "internal":
            peer.breakers.note_failure(task.last_server, at_s, is_lost=is_lost)
        if failure.status != "bad_input" or task.state == "overdue":  # overdue: the device's backup may still answer
            return [Lost(task, failure.message, failure.status)]
        return self.fail(task, failure.status, failure.message)

    # ------------------------------------------------------------ ending without a result

    def expire(self, at_s: float) -> list[Effect]:
        """Fail the tasks whose deadline has passed. Call it before each event, so that an answer after the deadline is always late."""
        out: list[Effect] = []
        while self._deadlines and self._deadlines[0][0] <= at_s:
            task = self.tasks.get(heapq.heappop(self._deadlines)[1])
            if task is not None and task.expires_at_s <= at_s:  # a later request may have the same id
                self.remove(task)
                out.append(Failed(task, "deadline", f"deadline passed {task.describe_place(self.identity.tier)}"))
        return out

    @property
    def next_deadline_s(self) -> float:
        """When `expire` is due."""
        while self._deadlines and self._deadlines[0][1] not in self.tasks:
            heapq.heappop(self._deadlines)
        if self._deadlines:
            return self._deadlines[0][0]
        return math.inf

    def refuse(self, task: Task, why: Refusal) -> list[Effect]:
        """Fail a task that admission control refuses."""
        return self.fail(task, why.status, self.withhold(task, why).message)

    def withhold(self, task: Task, why: Refusal) -> Lost:
        """Do not send a task up, because admission control refuses it. The owner may try another way."""
        self.counters[f"refused_{why.reason}"] += 1
        return Lost(task, f"{self.identity.tier}: {why.message}", why.status)

    def fail(self, task: Task, status: Status, message: str) -> list[Effect]:
        """End a task without a result. But it is Lost, and does not fail, if it can still get an answer.

        That is so if a peer holds the other attempt of a hedged request, or if `task.unsure` has the answer of a cascade's small model.
        """
        is_held = any((held := peer.held.get(task.request_id)) is not None and held is not task for peer in self.peers.active)
        if is_held or task.unsure is not None:
            return [Lost(task, message)]
        self.remove(task)
        return [Failed(task, status, message)]

    def remove(self, task: Task) -> None:
        """Forget a task. Its job stays in the queue until its turn."""
        self._release(task)
        for peer in self.peers.active:
            peer.abandon(task.request_id)


def _insert_edge_span(spans: tuple[Span, ...]) -> tuple[Span, ...]:
    """For a result straight from the cloud: put an edge that takes no time before it. A span has a request's durations on one node."""
    if spans:
        return (Span(dwell_s=spans[0].dwell_s, upstream_s=spans[0].dwell_s), spans[0])
    return ()


def is_encoded(payload: Payload, decision: Decision, manifest: Manifest) -> bool:
    """Whether the payload can be sent as it is. Codecs for tensors do not apply to picture files."""
    if payload.codec == decision.codec:
        return True
    return payload.codec == IDENTITY and manifest.is_file(payload.specs) and not is_for_pictures(decision.codec)
