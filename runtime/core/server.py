"""The state machine of an edge or a cloud.

It makes one attempt for each Work, and replies with a Result or a Failure.

A node without a request's version of the model counts as lost for that model's requests
(`peer_lost`). Senders know its version from its telemetry. Work carries the version too, because a
node may have restarted since its last report.
"""

from __future__ import annotations

import itertools
from typing import cast

from drlctl.runtime.artifacts.manifest import Manifest, count_payload_bytes
from drlctl.runtime.core.clients import NUM_NUMBERS
from drlctl.runtime.core.events import (
    Coded,
    Decode,
    Drained,
    Event,
    Inspected,
    Instruction,
    Received,
    Revoked,
    Send,
)
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import Plan, describe_other_version
from drlctl.runtime.core.pipeline import is_encoded
from drlctl.runtime.core.request import LONGEST_S, Attempt, Failed, Request, Response
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import (
    TIERS,
    Cancel,
    Failure,
    Receipt,
    Result,
    Span,
    StatusQuery,
    StatusReport,
    Work,
    make_local_id,
)
from drlctl.runtime.messages.video import Packets
from drlctl.runtime.transport.codecs import is_for_video
from drlctl.runtime.transport.codecs.payload import Payload
from drlctl.runtime.transport.frames import count_frame_bytes

# This value is a judgement, and does not come from a measurement.
MAX_DECODING_BYTES = 256 << 20
"""The most bytes of the packets that wait for a decoder, with the inputs that they will give."""


class ServerRequest(Request, kw_only=True):
    """An unfinished request on a server."""

    work: Work
    plan: Plan
    key_name: str
    """The name of the sender's key. On a cloud, `member` also names the device behind that edge."""


class ServerMachine:
    """An edge or a cloud.

    Its NodeMachine gets the events that are not about accepting and answering requests.
    """

    def __init__(self, node: NodeMachine, *, has_controller: bool = False) -> None:
        self.node = node
        self._has_controller = has_controller
        self._role = node.spec.tier
        """The tier whose stages of a decision it computes."""
        self._requests = cast(dict[int, ServerRequest], node.pipeline.requests)
        self._decoding: dict[int, ServerRequest] = {}
        """By the tickets of their Decode jobs. They may have ended."""
        self._tickets = itertools.count()

    def handle(self, event: Event) -> list[Instruction]:
        """Process one event, and return the instructions that follow from it.

        An error ends only that event.
        """
        node = self.node
        pipeline = node.pipeline
        at_s = event.at_s
        try:
            if at_s >= pipeline.next_timeout_at_s:
                for request, failed in pipeline.take_expired(at_s):
                    self._reply(request, failed, at_s)
            if not isinstance(event, Drained):  # that one only has the waiting jobs start
                self._on_event(event)
            # First, so that receipts show the queue with the next job started.
            if not (isinstance(event, Received) and event.may_wait):
                pipeline.start_next(at_s)
            while pipeline.ended:
                attempt = pipeline.ended.popleft()
                assert attempt.end is not None, "cancelled attempts are not listed"
                self._reply(attempt.request, attempt.end, at_s)
        except Exception as exc:  # noqa: BLE001  # whatever a message causes, the node goes on
            node.on_fault(event, exc)

        out = node.out.copy()
        node.out.clear()
        return out

    def _on_event(self, event: Event) -> None:
        node = self.node
        match event:
            case Received(source="down", message=Work() as work):
                self._on_work(event, work)
            case Received(source="down", message=Cancel() as cancel):
                client = node.clients.find(event.peer, cancel.client)
                local_id = make_local_id(client.number, cancel.request_id)
                if local_id in self._requests:
                    self._cancel(self._requests[local_id], event.at_s)
            case Received(source="down", message=StatusQuery(request_id=request_id)):
                status = self.status(request_id, event.at_s)
                node.out.append(Send(target="down", peer=event.peer, message=status))
            case Revoked(member=key_name):
                revoked = [each for each in self._requests.values() if each.key_name == key_name]
                for each in revoked:
                    self._cancel(each, event.at_s)
            case Coded():
                self._on_decoded(event)
            case Inspected():
                request = node.pipeline.record_inspection(event)
                if request is not None:
                    self._begin(request, event.at_s)
            case _:
                node.handle(event)

    def _cancel(self, request: Request, at_s: float) -> None:
        """End a request without a reply."""
        self.node.counters["cancelled"] += 1
        self.node.pipeline.finish(request, None, at_s)

    @property
    def next_tick_at_s(self) -> float:
        """When a Tick is due."""
        return self.node.next_tick_at_s

    def list_members(self) -> set[str]:
        """The names of the keys with which the unfinished requests were sent."""
        return {each.key_name for each in self._requests.values() if each.key_name}

    def status(self, request_id: int, at_s: float) -> StatusReport:
        """The node's status, as the reply to the status query with this id."""
        return self.node.status(request_id, at_s)

    # ------------------------------------------------------------ accepting

    def _on_work(self, event: Received, work: Work) -> None:
        """Accept a request and begin it, or reply with a Failure."""
        node = self.node
        at_s = event.at_s
        # The sender and this node number their clients differently, so a request has two local ids.
        senders_id = make_local_id(work.client % NUM_NUMBERS, work.request_id)
        node.down.note_arrival(event.peer, senders_id, at_s)
        client = node.clients.note_request(event.peer, work.client, at_s)
        request_id = make_local_id(client.number, work.request_id)
        if request_id in node.pipeline.requests:
            node.counters["duplicates"] += 1
            return

        request = self._build(request_id, event, work)
        if isinstance(request, Failed):
            self._refuse(request_id, event, work, request)
            return

        # Later frames need these packets, whatever becomes of the request.
        has_packets = (
            is_for_video(work.decision.codec) and TIERS[request.plan.top] == node.spec.tier
        )
        no_room = self._decode(request) if has_packets else None
        if no_room is None:
            no_room = self._make_room(request, at_s)
        if no_room is not None:
            self._refuse(request_id, event, work, no_room)
            return

        if not work.is_late:
            self._count_load(request, at_s)
        node.pipeline.register(request)
        if not has_packets:
            self._inspect_or_begin(request, at_s)

    def _inspect_or_begin(self, request: ServerRequest, at_s: float) -> None:
        awaits_inspection = self.node.pipeline.inspect(request)
        if not awaits_inspection:
            self._begin(request, at_s)

    def _decode(self, request: ServerRequest) -> Failed | None:
        """Have a request's packets decoded, or return why not."""
        node = self.node
        if not node.spec.has_video:
            return Failed(
                "overload", f"the {node.spec.tier} has no decoder", video_fault="unusable"
            )

        request.input_bytes += count_payload_bytes(request.payload.specs)
        waiting_bytes = sum([each.input_bytes for each in self._decoding.values()])
        if waiting_bytes + request.input_bytes > MAX_DECODING_BYTES:
            node.counters["refused_memory"] += 1
            return Failed("overload", f"{node.spec.tier}: too many frames wait for a decoder")

        packets = request.payload.headers[0].parameters
        assert isinstance(packets, Packets)
        ticket = next(self._tickets)
        self._decoding[ticket] = request
        job = Decode(
            ticket=ticket,
            request_id=request.request_id,
            chain=f"{request.sender.hex()} {request.member} {request.work.client} {packets.chain}",
            payload=request.payload,
            slowdown=node.spec.slowdown,
            framing=request.hosted.manifest.framing,
        )
        node.out.append(job)
        return None

    def _on_decoded(self, event: Coded) -> None:
        """Go on with a request whose input has been decoded, unless it has ended."""
        request = self._decoding.pop(event.ticket)
        if self._requests.get(request.request_id) is not request:
            return

        if event.fault:
            self.node.counters[f"video_{event.fault}"] += 1
            text = f"the {self.node.spec.tier} cannot decode the frame: {event.error}"
            self._reply(request, Failed("overload", text, video_fault=event.fault), event.at_s)
            return

        request.payload = event.payload
        request.decoding_s = event.at_s - request.arrived_at_s
        self._inspect_or_begin(request, event.at_s)

    def _make_room(self, request: ServerRequest, at_s: float) -> Failed | None:
        """Shed other requests until the input of a new one fits in memory.

        Late requests go first, and then those of the member that holds the most. Returns the new
        request's failure if none has to give way; None once it fits.
        """
        pipeline = self.node.pipeline
        while (reason := pipeline.explain_no_room(request.tenant, request.input_bytes)) is not None:
            self.node.counters["refused_memory"] += 1
            victim = None if request.is_late else pipeline.find_late(request)
            if victim is None:
                victim = pipeline.find_greedy(request)
            if victim is None:
                return Failed("overload", reason)
            self._reply(victim, Failed("overload", reason), at_s)
        return None

    def _count_load(self, request: ServerRequest, at_s: float) -> None:
        """Count what a request adds to the backlog, which the other senders are told."""
        node = self.node
        capacity = node.scheduler.capacities.find(request.hosted)
        reference_s = request.scale * request.plan.reference_s[TIERS.index(node.spec.tier)]
        measured_slowdown = capacity.slowdown.estimate(at_s)
        emulated_slowdown = node.spec.slowdown
        alone_s = measured_slowdown * emulated_slowdown * reference_s
        load_s = alone_s * capacity.contention / (capacity.num_workers * capacity.batch_gain)
        node.down.count_work(request.sender, load_s, node.scheduler.queue.backlog_s(at_s), at_s)

    def _build(self, request_id: int, event: Received, work: Work) -> ServerRequest | Failed:
        """The request that a Work message describes, or the reason why this node cannot run it."""
        node = self.node
        model = work.decision.model
        payload = event.payload
        hosted = node.models.held.get((model, work.version))

        # An unknown model is bad input, unless the node follows a controller, whose next release
        # may bring that model.
        is_plausible_model = self._has_controller or model in node.models.in_use
        if hosted is None and work.version and is_plausible_model:
            node.counters["other_version"] += 1
            own_version = node.models.versions.get(model, "none")
            text = describe_other_version(f"the {node.spec.tier}", model, own_version, work.version)
            return Failed("peer_lost", text)

        try:
            if hosted is None:
                hosted = node.models.find(model)
            plan = hosted.plan(work.decision)
            self._check(hosted.manifest, work, payload)
        except InvalidInput as exc:
            node.counters["bad_input"] += 1
            return Failed("bad_input", str(exc))

        budget_s = work.budget_s if work.due_at_s is None else work.due_at_s - event.at_s
        is_forwarded = node.spec.tier == "cloud" and work.member
        # A cache cannot tell the input from packets that only pass through.
        passes_packets = is_for_video(payload.codec) and TIERS[plan.top] != self._role
        return ServerRequest(
            request_id=request_id,
            hosted=hosted,
            payload=payload,
            stage=work.stage,
            input_bytes=count_frame_bytes(payload.frames),
            is_file=work.stage == 0 and hosted.manifest.is_file(payload.specs),
            scale=hosted.manifest.measure_scale(work.decision.variant, work.stage, payload.specs),
            tenant=work.tenant,
            fresh=work.fresh or passes_packets,
            wants_objects=work.wants_objects,
            wants_map=work.wants_map,
            omitted=work.omitted,
            sender=event.peer,
            key_name=event.member,
            member=f"{event.member}/{work.member}" if is_forwarded else event.member,
            arrived_at_s=event.at_s,
            deadline_s=work.deadline_s,
            due_at_s=event.at_s + min(budget_s, LONGEST_S),
            expires_at_s=event.at_s + min(budget_s + work.grace_s, LONGEST_S),
            is_late=work.is_late,
            keeps_place=work.keeps_place,
            work=work,
            plan=plan,
        )

    def _check(self, manifest: Manifest, work: Work, payload: Payload) -> None:
        """Raise InvalidInput unless the work fits its decision.

        The decision must give this node the work's stage, and the tensors must be those of that
        partition point, in the decision's codec.
        """
        decision = work.decision
        start, _ = manifest.get_stage_range(decision, self._role)
        if work.stage != start or start >= manifest.end(decision):
            raise InvalidInput(
                f"cuts {decision.cuts} do not give the {self._role} work at stage {work.stage}"
            )
        if not is_encoded(payload, decision, manifest):
            raise InvalidInput(
                f"expected tensors in the decision's codec {decision.codec!r}, got"
                f" {payload.codec!r}"
            )
        manifest.check_tensors(decision.variant, start, payload.specs)
        if is_for_video(decision.codec) and not _has_packets(payload, manifest):
            raise InvalidInput(
                f"{decision.codec} needs the packets of an image of the model's size"
            )

    def _begin(self, request: Request, at_s: float) -> None:
        """Start a request's attempt, unless its input is bad or a response can be reused."""
        assert isinstance(request, ServerRequest)
        pipeline = self.node.pipeline
        if request.inspected is not None and request.inspected.error:
            self._reply(request, Failed("bad_input", request.inspected.error), at_s)
            return

        reused = pipeline.recall(request, request.plan.decision, at_s)
        if reused is not None:
            self._reply(request, reused, at_s)
            return

        attempt = Attempt(request, request.plan)
        goes_upstream = TIERS[request.plan.top] != self.node.spec.tier
        if goes_upstream:
            pipeline.estimator.update(attempt, self.node.peers.upstream, at_s)
        pipeline.start(attempt, self.node.peers.upstream, at_s)

    # ------------------------------------------------------------ replying

    def _reply(self, request: Request, end: Response | Failed, at_s: float) -> None:
        """End an accepted request, and send its Result or Failure."""
        assert isinstance(request, ServerRequest)
        node = self.node
        work = request.work
        computed = request.attempts[0] if request.attempts and isinstance(end, Response) else None
        node.pipeline.finish(request, computed, at_s)
        if isinstance(end, Failed):
            if not end.video_fault:  # the device sends such a frame again
                node.counters[f"failed_{end.status}"] += 1
            receipt = self._make_receipt(request.sender, request.member, at_s)
            failure = _make_failure(work, end, receipt)
            node.out.append(node.down.send_control(request.sender, failure, request.request_id))
            return

        node.counters["results"] += 1
        if not request.is_late and at_s <= request.due_at_s:
            node.down.note_timely_response(request.sender, at_s)
        # A reused response has no attempt, so an empty one stands in for it.
        attempt = Attempt(request, request.plan) if computed is None else computed
        result = Result(
            request_id=work.request_id,
            client=work.client,
            attempt=work.attempt,
            exit=end.exit,
            spans=_list_spans(attempt, at_s),
            reused=end.reused,
            reused_at=end.reused_at,
            receipt=self._make_receipt(request.sender, request.member, at_s),
        )
        node.out.append(
            node.down.send_payload(request.sender, request.request_id, result, end.outputs)
        )

    def _make_receipt(self, peer: bytes, member: str, at_s: float) -> Receipt | None:
        return self.node.make_receipt(peer, member, at_s)

    def _refuse(self, request_id: int, event: Received, work: Work, failed: Failed) -> None:
        """Send a Failure for work that was not accepted."""
        node = self.node
        receipt = self._make_receipt(event.peer, event.member, event.at_s)
        failure = _make_failure(work, failed, receipt)
        node.out.append(node.down.send_control(event.peer, failure, request_id))


def _has_packets(payload: Payload, manifest: Manifest) -> bool:
    parameters = [type(header.parameters) for header in payload.headers]
    return parameters == [Packets] and payload.specs == manifest.inputs


def _make_failure(work: Work, failed: Failed, receipt: Receipt | None) -> Failure:
    return Failure(
        request_id=work.request_id,
        client=work.client,
        attempt=work.attempt,
        status=failed.status,
        message=failed.message,
        video_fault=failed.video_fault,
        receipt=receipt,
    )


def _list_spans(attempt: Attempt, at_s: float) -> tuple[Span, ...]:
    """The durations of an attempt on this node if it replies now, then those upstream."""
    own = Span(
        queue_s=max(0.0, attempt.started_at_s - attempt.queued_at_s),
        compute_s=max(0.0, attempt.computed_at_s - attempt.started_at_s - attempt.codec_s),
        codec_s=attempt.codec_s + attempt.request.decoding_s,
        dwell_s=at_s - attempt.request.arrived_at_s,
        upstream_s=attempt.answered_at_s - attempt.sent_at_s,
        sent_bytes=attempt.sent_bytes,
        returned_bytes=attempt.returned_bytes,
        reuse_s=attempt.request.reuse_s,
        batch=attempt.batch,
    )
    return (own, *attempt.upstream_spans)
