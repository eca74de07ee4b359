"""The state machine of a device node: receives requests from clients, gets them decided, and answers every request.

    Submit --+-- with the client's decision --------------------+
             +-- Observation --> controller --Decided---------->+--> as on every node --> Outcome
             +-- no answer in time, or Refused --> fallback

If a tier above is lost, the fallback decides its requests again (runtime/protocol/peers/breaker.py), but not those that clients decided.

With a filter, a cache or a difficulty predictor, the input is inspected first. If the frame filter skips a frame, the device answers
at once. It looks in the result cache after the decision, because the decision is part of the key.

The device enforces the deadline: clients get an answer by then, whatever the nodes above do. When a client starts an episode, its
unfinished requests fail at once (`peer_lost`), and the nodes above drop them without an answer.

Each client's episode names a controller, or the client itself. Clients without an episode use the device's own.
Their ended requests are reported to it, and to the fallback (runtime/protocol/reports/feedback.py).
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Callable, Mapping
from types import MappingProxyType

import msgspec
import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest, StoredFile
from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.energy.radio import Radio, Transmission
from drlctl.runtime.errors import InvalidDecision, InvalidInput, MalformedMessage
from drlctl.runtime.inference.answers import best_class, is_answer
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.difficulty import DifficultyPredictor
from drlctl.runtime.inference.tenancy import Refusal
from drlctl.runtime.messages import (
    TIERS,
    Breakdown,
    Decided,
    DecidedBy,
    Decision,
    DeviceReport,
    Failure,
    JobView,
    LinkView,
    Message,
    NodeTelemetry,
    NodeView,
    Observation,
    Outcome,
    Pong,
    Refused,
    Result,
    StartEpisode,
    Status,
    StatusReport,
    Submit,
    Tier,
    Trends,
    Work,
    client_of,
    local_id,
    request_id_of,
)
from drlctl.runtime.node.device.totals import EndedRequests
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.protocol.admission import refusal_if_late
from drlctl.runtime.protocol.clients import Client
from drlctl.runtime.protocol.events import Inspected, Instruction, Received, Send, Undelivered, UseControllers
from drlctl.runtime.protocol.identity import HostedModels, Identity
from drlctl.runtime.protocol.loading.model_memory import ModelMemory
from drlctl.runtime.protocol.peers.breaker import Failover
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.protocol.queue.estimates import PayloadSizes
from drlctl.runtime.protocol.reports.feedback import Feedback, ReportReader
from drlctl.runtime.protocol.reports.trends import next_trends
from drlctl.runtime.protocol.reuse.streams import StreamAnswer, StreamName, Streams
from drlctl.runtime.protocol.task import NOTHING, DeviceTask, Task, breakdown_of
from drlctl.runtime.transport.codecs.payload import IDENTITY, Payload, unpack
from drlctl.runtime.transport.frames import to_frames

ARRIVAL_SMOOTHING_S = 1.0
"""Time constant of the arrival rate estimate: rate <- rate * exp(-gap / T) + 1 / T at each arrival."""
CONTROLLER_STRIKES = 3
"""Missed answers in a row after which the device stops waiting for the controller. It still sends observations."""
UNKNOWN_LINK = LinkView(rate_bytes_per_s=1e6, delay_s=0.0, outstanding_bytes=0.0, age_s=1e3)
UNKNOWN_NODE = NodeView(backlog_s=0.0, num_waiting=0, num_own=0, age_s=1e3, reachable=False)

Fallback = Callable[[Observation], Decision]


def device_only(manifest: Manifest) -> Decision:
    """The decision for the full model of the first variant on the device."""
    variant = "fp32" if "fp32" in manifest.variants else min(manifest.variants)
    cuts = (manifest.num_stages, manifest.num_stages)
    return Decision(model=manifest.model, variant=variant, cuts=cuts, exit=len(manifest.exit_ends) - 1)


class DeviceMachine(NodeMachine):
    """State of a device node: a NodeMachine with clients below it and a controller."""

    def __init__(
        self,
        identity: Identity,
        models: HostedModels,
        upstream: Connection | None,
        *,
        max_in_flight: int,
        decision_budget_s: float,
        compute_power: ComputePower,
        radio_power: RadioPower,
        fallback: Fallback | None = None,
        controller: str = "",
        cache: CacheConfig | None = None,
        streams: Streams | None = None,
        difficulty: Mapping[str, DifficultyPredictor] = MappingProxyType({}),
        manifests: Mapping[str, StoredFile] | None = None,
        model_memory: ModelMemory | None = None,
    ) -> None:
        """`difficulty`: model -> its difficulty predictor, for models that have one.

        `controller`: address of the controller for clients without an episode; empty for none.
        """
        super().__init__(
            identity,
            models,
            upstream,
            Downstream(None),
            cache=cache,
            power=(compute_power, radio_power),
            manifests=manifests,
            model_memory=model_memory,
        )
        self._streams, self._difficulty = streams, difficulty
        self._max_in_flight, self._decision_budget_s = max_in_flight, decision_budget_s
        self._compute_power, self._radio = compute_power, Radio(radio_power)
        self._device_only = {manifest.model: device_only(manifest) for manifest in models}
        self._fallbacks = {models.names[0]: fallback} if fallback is not None else {}
        """By model. The other models run on the device."""
        self._controller = controller.encode()
        self._shares = identity.tenancy.bounds(max_in_flight)
        self._failover = Failover(max_in_flight)
        self._payloads = PayloadSizes(models)
        self._strikes = Counter[bytes]()
        """Answers in a row that each controller has missed."""
        self._asked: list[tuple[float, int]] = []
        self._arrivals_per_s, self._last_arrival_s = 0.0, -math.inf
        self._trends, self._trends_at_s = Trends(), 0.0
        self._ended = EndedRequests()
        self._reader: ReportReader | None = fallback if isinstance(fallback, ReportReader) else None
        self._feedback = Feedback() if controller or self._reader is not None else None

    # ------------------------------------------------------------ messages

    def _on_message(self, event: Received) -> list[Instruction]:
        match event.source, event.message:
            case "down", Submit() as submit:
                return self._on_submit(event, submit)
            case "down", Work(request_id=request_id, client=client):
                self.counters["bad_input"] += 1
                refusal = Failure(
                    request_id=request_id, client=client, status="bad_input", message="a device node expects Submit, got Work"
                )
                return [self._down.control(event.peer, refusal, event.at_s)]
            case "down", Decided() as decided if event.peer == self._deciding_client(decided.request_id):
                return self._on_decided(decided.request_id, decided.decision, decided.decided_by, event.at_s)
            case "controller", Decided() | Refused() as answer if event.peer == self._controller_of(answer.request_id):
                self._strikes[event.peer] = 0
                if isinstance(answer, Decided):
                    return self._on_decided(answer.request_id, answer.decision, answer.decided_by, event.at_s)
                self.counters["refused_decisions"] += 1
                return self._fall_back(answer.request_id, event.at_s)
            case _:
                return super()._on_message(event)

    def _on_submit(self, event: Received, submit: Submit) -> list[Instruction]:
        client = self._client(event).number
        request_id = local_id(client, submit.request_id)
        if request_id in self._tasks:
            self.counters["duplicates"] += 1
            return []  # a repeated request
        try:
            self._check_submit(submit, event.payload)
        except InvalidInput as exc:
            return [self._refuse(event, submit, "bad_input", str(exc))]
        if self._is_stopping:
            return [self._refuse(event, submit, "peer_lost", "the device is stopping")]
        if len(self._tasks) >= self._max_in_flight:
            self._count_arrival(event.at_s)
            return [self._refuse(event, submit, "overload", f"{self._max_in_flight} requests are in flight")]
        if not self._has_room(submit.tenant):
            self._count_arrival(event.at_s)
            self.counters["refused_tenant_full"] += 1
            return [self._refuse(event, submit, "overload", f"tenant {submit.tenant!r} has its share of requests in flight already")]
        task = DeviceTask(
            request_id=request_id,
            model=submit.model,
            peer=event.peer,
            arrived_at_s=event.at_s,
            ready_at_s=event.at_s,
            expires_at_s=event.at_s + max(0.0, submit.deadline_s - submit.waited_s),
            payload=event.payload,
            waited_s=submit.waited_s,
            deadline_s=submit.deadline_s,
            file_bytes=len(event.payload.frames[0]) if self.models.find(submit.model).is_file(event.payload.specs) else 0,
            max_similarity=self._max_similarity(submit),
            client_decision=submit.decision,
            with_output=submit.with_output,
            input=event.payload if submit.decision is None else NOTHING,
            tenant=submit.tenant,
            stream=StreamName(client, submit.tenant, submit.model, submit.stream) if submit.stream else None,
            fresh=submit.fresh,
        )
        self._count_arrival(event.at_s)
        self._failover.accepted()
        self._accept(task)
        return self._inspect(task) or self._decide(task, event.at_s)

    def _check_submit(self, submit: Submit, payload: Payload) -> None:
        manifest = self.models.find(submit.model)
        if submit.version and submit.version != manifest.version:
            raise InvalidInput(
                f"the device has version {manifest.version} of {submit.model}, but the client expects {submit.version};"
                " connect again to use the device's version"
            )
        manifest.check_tensors(next(iter(manifest.variants)), 0, payload.specs)
        if self.identity.tenancy.lane(submit.tenant) not in self._shares:
            raise InvalidInput(f"tenant {submit.tenant!r} does not exist; this node has {sorted(self._shares)}")
        if payload.codec != IDENTITY:
            raise InvalidInput(f"a device node expects raw inputs (codec {IDENTITY}), got codec {payload.codec}")
        if submit.decision is not None:
            self._check_decision(submit.decision, submit.model, self._max_similarity(submit))

    def _max_similarity(self, submit: Submit) -> float:
        """The strictest of the limits of the device, the tenant and the request."""
        tenancy = self.identity.tenancy
        lane = tenancy.lane(submit.tenant)
        of_tenant = (tenant.max_similarity for tenant in tenancy.tenants if tenant.name == lane)
        return min(self.identity.max_similarity, submit.max_similarity, *of_tenant)

    def _check_decision(self, decision: Decision, model: str, max_similarity: float) -> None:
        """Raise InvalidInput if the request's model cannot carry out the decision, or if it sends more than the request allows."""
        manifest = self.models.find(model)
        manifest.check(decision)
        similarity = manifest.similarity(decision) if max_similarity < 1 else 0.0
        if similarity > max_similarity:
            self.counters["over_max_similarity"] += 1
            raise InvalidDecision(
                f"decision {decision.label()} sends data from which the picture can be rebuilt with an SSIM of {similarity:.2f};"
                f" this request allows at most {max_similarity:.2f} (max_similarity): compute more stages on the device"
            )

    def _fault_answer(self, message: Message) -> Message | None:
        if not isinstance(message, Submit):
            return super()._fault_answer(message)
        text = "the request caused an error in the device"
        return Outcome(request_id=message.request_id, status="internal", message=text, deadline_s=message.deadline_s, tenant=message.tenant)

    # ------------------------------------------------------------ inspecting inputs

    def _inspect(self, task: DeviceTask) -> list[Instruction]:
        """The instruction to inspect the input for the filter, the cache and the difficulty predictor; empty if none needs it."""
        side = self._streams.config.side if self._streams is not None and task.stream is not None and not task.fresh else 0
        difficulty = self._difficulty.get(task.model) if task.client_decision is None else None
        if not side and difficulty is None and (task.fresh or not self._cache.in_use):
            return []
        return [self._cache.inspect(task, 0, self.identity.slowdown, thumbnail_side=side, difficulty=difficulty)]

    def _after_inspection(self, task: Task, event: Inspected) -> list[Instruction]:
        assert isinstance(task, DeviceTask)
        task.difficulty = event.difficulty
        if self._streams is not None and task.stream is not None and event.thumbnail is not None:
            task.filter_result = self._streams.check(task.stream, event.thumbnail, task.arrived_at_s)
            if task.filter_result.skip:
                return self._skip(task, self._streams.answer(task.stream), event.at_s)
        return self._decide(task, event.at_s)

    def _skip(self, task: DeviceTask, last: StreamAnswer | None, at_s: float) -> list[Instruction]:
        """Answer an unchanged frame like the `last` processed one."""
        assert last is not None, "a frame is unchanged only after one with an answer"
        task.reused = "filter-unchanged"
        task.reused_at = self.identity.tier
        del self._tasks[task.request_id]
        self.counters["results"] += 1
        task.exit = last.exit
        return [self._outcome(task, "ok", "", at_s, prediction=last.prediction, confidence=last.confidence)]

    def _reuse_counters(self) -> dict[str, int]:
        return {**super()._reuse_counters(), **(self._streams.counters() if self._streams is not None else {})}

    def _has_room(self, tenant: str) -> bool:
        """Whether the tenant may have one more request in flight. Each has a share, as in the queue."""
        if len(self._shares) == 1:
            return True
        lane = self.identity.tenancy.lane(tenant)
        return sum(self.identity.tenancy.lane(task.tenant) == lane for task in self._tasks.values()) < self._shares[lane]

    def status(self, request_id: int, at_s: float) -> StatusReport:
        """The node's status, with the ended requests."""
        report = super().status(request_id, at_s)
        drift = self._reader.drift if self._reader is not None else ()
        return msgspec.structs.replace(report, decisions=self._ended.decisions(), latencies=self._ended.latencies(), drift=drift)

    # ------------------------------------------------------------ deciding

    def _decide(self, task: DeviceTask, at_s: float) -> list[Instruction]:
        """Apply the client's own decision, or ask the controller."""
        if task.client_decision is None:
            return self._ask(task, self.observe(task, at_s), at_s)
        task.asked_at_s = at_s
        return self._begin(task, task.client_decision, "client", at_s)

    def _ask(self, task: DeviceTask, observation: Observation, at_s: float) -> list[Instruction]:
        task.observation, task.asked_at_s = observation, at_s
        self._trends, self._trends_at_s = observation.trends, at_s
        controller = self._controller_of(task.request_id)
        if not controller:
            if self._deciding_client(task.request_id) is None:
                return self._fall_back(task.request_id, at_s)
            heapq.heappush(self._asked, (at_s + self._decision_budget_s, task.request_id))
            return [Send(target="down", peer=task.peer, frames=to_frames(observation))]
        ask = self._to_controller(observation, controller)
        if self._strikes[controller] >= CONTROLLER_STRIKES:
            self.counters["controller_down"] += 1
            return [ask, *self._fall_back(task.request_id, at_s)]
        heapq.heappush(self._asked, (at_s + self._decision_budget_s, task.request_id))
        return [ask]

    def _controller_of(self, request_id: int) -> bytes:
        """Address of the controller for this request; empty for none."""
        client = self._clients.get(client_of(request_id))
        return self._controller if client is None or client.controller is None else client.controller

    def _deciding_client(self, request_id: int) -> bytes | None:
        """The peer whose request this is, if it is its own controller."""
        client = self._clients.get(client_of(request_id))
        return client.peer if client is not None and client.decides else None

    def _on_decided(self, request_id: int, decision: Decision, decided_by: DecidedBy, at_s: float) -> list[Instruction]:
        task = self._awaiting(request_id)
        if task is None:
            self.counters["late_decisions"] += 1
            return []
        try:
            self._check_decision(decision, task.model, task.max_similarity)
        except InvalidInput:
            self.counters["bad_decisions"] += 1
            return self._fall_back(request_id, at_s)
        return self._begin(task, decision, decided_by, at_s)

    def _fall_back(self, request_id: int, at_s: float) -> list[Instruction]:
        task = self._awaiting(request_id)
        if task is None or task.observation is None:
            return []
        self.counters["fallbacks"] += 1
        return self._decide_alone(task, task.observation, at_s)

    def _decide_alone(self, task: DeviceTask, observation: Observation, at_s: float) -> list[Instruction]:
        """Apply the fallback's decision. After two losses the device computes everything."""
        alone, decide = self._device_only[task.model], self._fallbacks.get(task.model)
        decision = decide(observation) if decide is not None and task.num_losses < 2 else alone
        try:
            self._check_decision(decision, task.model, task.max_similarity)
        except InvalidInput:
            self.counters["bad_decisions"] += 1
            decision = alone
        return self._begin(task, decision, "fallback", at_s)

    def _lose(self, task: Task, message: str, at_s: float) -> list[Instruction]:
        """Decide a request again that was lost with a tier. Trying it again counts for the budget only if it was sent before."""
        assert isinstance(task, DeviceTask)
        if task.client_decision is not None or at_s >= task.expires_at_s or (task.handed_at_s and not self._failover.take_retry()):
            return super()._lose(task, message, at_s)
        self.counters["decided_again"] += 1
        task.num_losses += 1
        task.radio_joules = self._energy_joules(task, at_s) - self._compute_power.above_idle_joules(task.inspect_s)
        task.begin_again()
        return self._decide_alone(task, self.observe(task, at_s), at_s)

    def _on_failure(self, failure: Failure, at_s: float) -> list[Instruction]:
        task = self._handed(local_id(failure.client, failure.request_id))
        if task is not None and task.decision is not None and failure.status in ("peer_lost", "internal"):
            uses_cloud = task.decision.cuts[1] < self.models.of(task.decision).end(task.decision)
            self._failover.failed("cloud" if uses_cloud else "edge", at_s, is_lost=failure.status == "peer_lost")
        return super()._on_failure(failure, at_s)

    def _on_pong(self, pong: Pong, at_s: float) -> list[Instruction]:
        self._failover.reported(pong.nodes, at_s)
        return super()._on_pong(pong, at_s)

    def _on_undelivered(self, event: Undelivered) -> list[Instruction]:
        if event.target != "controller":
            return super()._on_undelivered(event)
        if event.request_id < 0:
            return []  # a report
        self._strikes[self._controller_of(event.request_id)] += 1
        self.counters["undelivered_controller"] += 1
        return self._fall_back(event.request_id, event.at_s)

    def _awaiting(self, request_id: int) -> DeviceTask | None:
        """The request, if it waits for a decision."""
        task = self._tasks.get(request_id)
        return task if isinstance(task, DeviceTask) and task.decision is None and task.observation is not None else None

    def _begin(self, task: DeviceTask, decision: Decision, decided_by: DecidedBy, at_s: float) -> list[Instruction]:
        task.decision, task.decided_by = decision, decided_by
        task.decided_at_s = task.ready_at_s = at_s
        p, q = decision.cuts
        end = self.models.of(decision).end(decision)
        task.computes_on = (p > 0, q > p, end > q)
        task.uplink_bytes = self._payloads.expected_bytes(decision, p, task.file_bytes) if p < end else 0
        task.wan_bytes = self._payloads.expected_bytes(decision, q, task.file_bytes) if q < end else 0
        tau = self._training.set_tau(decision.tau, at_s) if decision.tau is not None else []
        return [*tau, *self._recall_or_advance(task, decision, 0, at_s)]

    def _advance(self, task: Task, decision: Decision, at_s: float) -> list[Instruction]:
        assert isinstance(task, DeviceTask)
        if task.uplink_bytes and self._up is not None and self.identity.tenancy.admission:
            refusal = self._late_above(task, decision, self._up, at_s)
            if refusal is not None:
                return self._refused(task, refusal, at_s)
        return super()._advance(task, decision, at_s)

    def _late_above(self, task: DeviceTask, decision: Decision, up: Connection, at_s: float) -> Refusal | None:
        """Refuse a request that would wait too long on edge or cloud, behind this device's own requests.

        The tiers refuse requests too, and know their whole queues. But each request that they refuse costs messages.
        """
        computing_s = self._scheduler.computing_above_s(decision)
        needed_s = self._scheduler.pace.least(at_s) * self._scheduler.expected_s(decision)
        needed_s += up.sending_s(task.request_id, task.uplink_bytes, at_s) + self._scheduler.time_above_s(decision)
        left_s = task.expires_at_s - at_s
        lag_s = up.lag_s(max(0.0, left_s - needed_s), at_s)
        wait_s = 0.0
        for index, own_s in enumerate(computing_s):
            if own_s:
                earlier_s = sum(other.above_s[index] for other in self._tasks.values() if isinstance(other, DeviceTask) and other.above_s)
                before_s = needed_s - sum(computing_s[index:])  # until it is there, and for the last answer to come back
                wait_s = max(wait_s, earlier_s - before_s - lag_s)
        task.above_s = tuple(computing_s)
        return refusal_if_late(wait_s, needed_s, left_s - lag_s)

    # ------------------------------------------------------------ observing

    def observe(self, task: DeviceTask, at_s: float) -> Observation:
        """The observation on which a policy decides this request."""
        uplink_bytes, wan_bytes = self._committed_bytes()
        links: tuple[LinkView, ...] = self._up.link_views(at_s, uplink_bytes) if self._up is not None else ()
        uplink, wan = (*links, UNKNOWN_LINK, UNKNOWN_LINK)[:2]
        job = self._job_view(at_s)
        if job is not None and job.outstanding_bytes:  # the bytes of a large update count in full until it is acknowledged
            uplink = msgspec.structs.replace(uplink, overdue_s=0.0)
        nodes, neighbours_load = self._node_views(task, at_s), self._up.others_load if self._up is not None else 0.0
        gap_s = max(0.0, at_s - self._trends_at_s) if self._trends.num_requests else task.deadline_s
        client = self._clients.get(client_of(task.request_id))
        return Observation(
            request_id=task.request_id,
            model=task.model,
            at_s=max(0.0, at_s - client.epoch_s) if client is not None else at_s,
            deadline_s=max(0.0, task.expires_at_s - at_s),
            num_in_flight=len(self._tasks) - (task.request_id in self._tasks),
            arrival_rate_per_s=self._arrivals_per_s,
            nodes=nodes,
            links=(
                uplink,
                LinkView(rate_bytes_per_s=wan.rate_bytes_per_s, delay_s=wan.delay_s, outstanding_bytes=wan_bytes, age_s=wan.age_s),
            ),
            neighbours_load=neighbours_load,
            radio_idle_s=self._radio.idle_s(at_s),
            trends=next_trends(self._trends, gap_s, uplink.rate_bytes_per_s, nodes[1].backlog_s, neighbours_load),
            file_bytes=task.file_bytes,
            max_similarity=task.max_similarity,
            difficulty=task.difficulty,
            job=job,
            version=self.models.versions[task.model],
        )

    def _job_view(self, at_s: float) -> JobView | None:
        return self._training.view(at_s)

    def _committed_bytes(self) -> tuple[float, float]:
        """Bytes that unfinished requests will send over the uplink, and over the wan."""
        uplink = wan = 0
        for task in self._tasks.values():
            if isinstance(task, DeviceTask):
                uplink += task.uplink_bytes if not task.handed_at_s else 0
                wan += task.wan_bytes
        return uplink + (self._up.outstanding_bytes if self._up is not None else 0), wan

    def _avoided(self, task: DeviceTask, at_s: float) -> list[Tier]:
        """Tiers above that have failed lately; none if the device itself could not answer in time."""
        avoided = self._failover.avoided(at_s)
        if not avoided:
            return []
        alone_s = self._scheduler.expected_s(self._device_only[task.model]) + self._scheduler.expected_wait_s(task.tenant, at_s)
        return avoided if at_s + alone_s <= task.expires_at_s else []

    def _node_views(self, task: DeviceTask, at_s: float) -> tuple[NodeView, NodeView, NodeView]:
        computing = [task.computes_on for task in self._tasks.values() if isinstance(task, DeviceTask)]
        own = [sum(tiers) for tiers in zip(*computing, strict=True)] or [0, 0, 0]
        known: dict[str, NodeTelemetry] = {node.tier: node for node in self.telemetry(at_s)}
        for tier in self._avoided(task, at_s):
            known.pop(tier, None)
        other = self._up.other_version(self.models.find(task.model), with_cloud=True) if self._up is not None else None
        if other is not None:
            known.pop(other.tier, None)
            known.pop("cloud", None)  # the way to the cloud leads through the edge
        device, edge, cloud = (_node_view(known[tier], own[index]) if tier in known else UNKNOWN_NODE for index, tier in enumerate(TIERS))
        return device, edge, cloud

    def _count_arrival(self, at_s: float) -> None:
        gap_s = at_s - self._last_arrival_s
        self._arrivals_per_s = self._arrivals_per_s * math.exp(-gap_s / ARRIVAL_SMOOTHING_S) + 1 / ARRIVAL_SMOOTHING_S
        self._last_arrival_s = at_s

    # ------------------------------------------------------------ the radio

    def _pass_up(self, task: Task, decision: Decision, stage: int, payload: Payload, at_s: float) -> list[Instruction]:
        out = super()._pass_up(task, decision, stage, payload, at_s)
        if isinstance(task, DeviceTask) and task.handed_at_s:
            sent = Transmission(at_s=task.handed_at_s, num_bytes=task.sent_bytes, duration_s=task.sending_s)
            task.radio_joules += self._radio.transmit(sent)
        return out

    def _on_result(self, event: Received, result: Result) -> list[Instruction]:
        task = self._tasks.get(local_id(result.client, result.request_id))
        if isinstance(task, DeviceTask):
            received = Transmission(at_s=event.at_s, num_bytes=event.num_bytes, direction="down")
            task.radio_joules += self._radio.transmit(received)
            for tier, _ in zip(TIERS[1:], result.spans, strict=False):
                self._failover.answered(tier)
        return super()._on_result(event, result)

    # ------------------------------------------------------------ ending

    def _finish(self, task: Task, logits: Payload, exit: int, at_s: float) -> list[Instruction]:
        assert isinstance(task, DeviceTask)
        answer = self._answer(task, logits, exit)
        if answer is None:
            return self._fail(task, "internal", "the exit's answer has the wrong size or is not finite", at_s)
        task.exit = exit
        del self._tasks[task.request_id]
        self.counters["results"] += 1
        self._cache.keep(task, logits, exit, at_s)
        wanted = answer if task.with_output else ()
        found = self._meaning(task.model, answer)
        if found is None:
            return [self._outcome(task, "ok", "", at_s, output=wanted)]
        best, confidence = found
        given = StreamAnswer(prediction=best, confidence=confidence, exit=exit)
        if self._streams is not None and task.stream is not None and task.filter_result is not None and task.reused != "cache-similar":
            self._streams.processed(task.stream, task.filter_result, given)  # answers of similar inputs would spread their errors
        return [self._outcome(task, "ok", "", at_s, prediction=best, confidence=confidence, output=wanted)]

    def _answer(self, task: DeviceTask, logits: Payload, exit: int) -> tuple[np.ndarray, ...] | None:
        """The tensors of the exit's answer, such as logits; None unless the model can have computed them."""
        manifest = self.models.find(task.model)
        if task.decision is None or not 0 <= exit < len(manifest.exit_ends):
            return None
        try:
            tensors = tuple(unpack(logits).tensors)
        except MalformedMessage:
            return None
        return tensors if is_answer(manifest, task.decision.variant, exit, tensors) else None

    def _meaning(self, model: str, answer: tuple[np.ndarray, ...]) -> tuple[int, float] | None:
        return best_class(self.models.find(model), answer)

    def _fail(self, task: Task, status: Status, message: str, at_s: float) -> list[Instruction]:
        assert isinstance(task, DeviceTask)
        del self._tasks[task.request_id]
        self.counters[f"failed_{status}"] += 1
        return [self._outcome(task, status, message, at_s)]

    def _outcome(
        self,
        task: DeviceTask,
        status: Status,
        message: str,
        at_s: float,
        prediction: int | None = None,
        confidence: float | None = None,
        output: tuple[np.ndarray, ...] = (),
    ) -> Send:
        spans = task.upstream_spans
        if task.decision is not None:
            self._payloads.record(task.decision, task.sent_bytes, spans[0].sent_bytes if spans else 0)
        memory = self._up.memory_bytes() if self._up is not None else {}
        latency_s = task.waited_s + at_s - task.arrived_at_s
        self._ended.add(task, status, latency_s)
        outcome = Outcome(
            request_id=request_id_of(task.request_id),
            status=status,
            message=message,
            decision=task.decision,
            decided_by=task.decided_by,
            latency_s=latency_s,
            deadline_s=task.deadline_s,
            breakdown=breakdown_of(task, at_s),
            exit=task.exit,
            prediction=prediction,
            confidence=confidence,
            energy_joules=self._energy_joules(task, at_s),
            link_bytes=(task.sent_bytes, spans[0].sent_bytes if spans else 0),
            down_bytes=(task.returned_bytes, spans[0].returned_bytes if spans else 0),
            leakage=1.0 if task.sent_bytes else 0.0,  # envs/live/system.py replaces it by the profile's measurement
            memory_bytes=(self._self_report.memory_bytes, memory.get("edge", 0), memory.get("cloud", 0)),
            reused=task.reused,
            reused_at=task.reused_at,
            tenant=task.tenant,
            batch=(task.batch, spans[0].batch if spans else 0, spans[1].batch if len(spans) > 1 else 0),
            handed_over=bool(spans) and spans[0].handed_over,
            handover_bytes=spans[0].handover_bytes if spans else (0, 0),
        )
        self._keep_for_report(task.request_id, outcome, None if task.num_losses else task.observation)
        return self._to_client(task.peer, outcome, output)

    def _energy_joules(self, task: DeviceTask, at_s: float) -> float:
        """Energy for the request until `at_s`. A computation that continues after the deadline counts until the deadline."""
        until_s = task.computed_at_s or min(at_s, task.expires_at_s)
        busy_s = (until_s - task.started_at_s) / task.rows if task.started_at_s else 0.0  # the rows of a batch share its duration
        return self._compute_power.above_idle_joules(busy_s + task.inspect_s) + task.radio_joules

    def _refuse(self, event: Received, submit: Submit, status: Status, message: str) -> Send:
        """Answer a request that was not accepted."""
        self.counters[f"failed_{status}"] += 1
        outcome = Outcome(
            request_id=submit.request_id,
            status=status,
            message=message,
            latency_s=submit.waited_s,
            deadline_s=submit.deadline_s,
            breakdown=Breakdown(client_s=submit.waited_s),
            tenant=submit.tenant,
        )
        self._keep_for_report(local_id(self._client(event).number, submit.request_id), outcome, None)
        return self._to_client(event.peer, outcome)

    def _keep_for_report(self, request_id: int, outcome: Outcome, observation: Observation | None) -> None:
        if self._feedback is not None and outcome.status != "bad_input" and self._controller_of(request_id) == self._controller:
            self._feedback.add(request_id, outcome, observation)

    def _report(self, feedback: Feedback, at_s: float) -> list[Instruction]:
        ended, observations = feedback.take(at_s)
        now = self._self_report.status(0, at_s, {}, self._is_stopping)
        report = DeviceReport(name=now.name, emulated=now.emulated, nodes=now.telemetry[:3], links=now.links[:2], ended=ended)
        if self._reader is not None:
            self._reader.read(report, observations, at_s)
        return [Send(target="controller", peer=self._controller, frames=to_frames(report))] if self._controller else []

    # ------------------------------------------------------------ sending

    def _to_client(self, peer: bytes, outcome: Outcome, output: tuple[np.ndarray, ...] = ()) -> Send:
        return Send(target="down", peer=peer, frames=to_frames(outcome, output), outcome=outcome)

    def _to_controller(self, observation: Observation, controller: bytes) -> Send:
        return Send(target="controller", peer=controller, frames=to_frames(observation), request_id=observation.request_id)

    # ------------------------------------------------------------ time and episodes

    @property
    def next_tick_at_s(self) -> float:
        """When a Tick is due; also if a controller's answer is overdue, and for a report."""
        due = self._asked[0][0] if self._asked else math.inf
        return min(due, self._feedback.due_at_s if self._feedback is not None else math.inf, super().next_tick_at_s)

    def _on_tick(self, at_s: float) -> list[Instruction]:
        out: list[Instruction] = []
        while self._asked and self._asked[0][0] <= at_s:
            _, request_id = heapq.heappop(self._asked)
            task = self._awaiting(request_id)
            if task is not None and task.asked_at_s + self._decision_budget_s <= at_s:  # else a later request has the same id
                self._strikes[self._controller_of(request_id)] += 1
                self.counters["decision_timeouts"] += 1
                out.extend(self._fall_back(request_id, at_s))
        while self._feedback is not None and self._feedback.is_due(at_s):
            out += self._report(self._feedback, at_s)
        return [*out, *super()._on_tick(at_s)]

    def _on_start_episode(self, peer: bytes, start: StartEpisode, at_s: float) -> list[Instruction]:
        client = self._clients.find(peer, start.client)
        client.controller, client.decides = start.controller.encode(), start.decides
        addresses = frozenset(address for address in (self._controller, *self._clients.controllers) if address)
        self._strikes = Counter({address: self._strikes[address] for address in addresses if address != client.controller})
        return [UseControllers(addresses=addresses), *super()._on_start_episode(peer, start, at_s)]

    def _forget(self, client: Client, at_s: float) -> list[Instruction]:
        """Fail the client's unfinished requests, each with an Outcome."""
        out: list[Instruction] = []
        for task in [task for task in self._tasks.values() if client_of(task.request_id) == client.number]:
            out += self._fail(task, "peer_lost", "dropped: a new episode begins", at_s)
        if self._streams is not None:
            self._streams.forget(client.number)
        return [*out, *super()._forget(client, at_s)]

    def _reset_shared_state(self) -> list[Instruction]:
        self._payloads = PayloadSizes(self.models)
        self._radio.restart()
        self._trends = Trends()
        self._arrivals_per_s, self._last_arrival_s = 0.0, -math.inf
        return super()._reset_shared_state()


def _node_view(node: NodeTelemetry, num_own: int) -> NodeView:
    return NodeView(backlog_s=node.backlog_s, num_waiting=node.num_waiting, num_own=num_own, age_s=node.age_s, loaded=node.loaded)
