"""The unfinished requests of a node, and the steps of their attempts.

They are the same on device, edge and cloud.

    start --> queue --> compute --+--> Response      if the exit is among this node's stages
                                  +--> upstream node --> Response
    or, at any step, Failed

The pipeline replies to nobody. It appends instructions to `out`, and attempts to `ended`, for its
owner (server.py, device/machine.py).
"""

from __future__ import annotations

import heapq
import math
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence

from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.admission import ROUNDING_S, refuse_if_late
from drlctl.runtime.core.compact_inputs import has_compact, sends_class_maps
from drlctl.runtime.core.estimator import Estimator
from drlctl.runtime.core.events import (
    Coded,
    Computed,
    Inspect,
    Inspected,
    Instruction,
    Note,
    Received,
    Send,
)
from drlctl.runtime.core.node_spec import (
    CLOUD,
    DEVICE,
    EDGE,
    HostedModels,
    NodeSpec,
    describe_other_version,
)
from drlctl.runtime.core.peers import link_estimate
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.table import Peer, Peers
from drlctl.runtime.core.plugins import Hooks
from drlctl.runtime.core.queue.scheduler import Scheduler
from drlctl.runtime.core.reports.state_notes import make_fault_note
from drlctl.runtime.core.request import Attempt, Failed, Request, Response
from drlctl.runtime.core.video import sender
from drlctl.runtime.inference.tenancy import Refusal, TenantUsage
from drlctl.runtime.messages import ANSWERED, TIERS, Decision, Failure, Result, Span
from drlctl.runtime.messages.health import MAX_ERROR_CHARS
from drlctl.runtime.messages.video import VideoFault
from drlctl.runtime.transport.codecs import PACKED, is_for_images, is_for_video
from drlctl.runtime.transport.codecs.compact import COMPACT
from drlctl.runtime.transport.codecs.payload import IDENTITY, NO_PAYLOAD, Payload
from drlctl.runtime.transport.codecs.video import CAMERA
from drlctl.runtime.transport.frames import HEADER_BYTES, BytesOf, count_frame_bytes

TOO_LATE = Refusal(
    reason="wait", message="the request was queued for too long to meet its deadline"
)
MAX_RESENT = 2
"""How often a frame is sent again. It may meet a gap, and then be unusable as a key frame too."""


class Pipeline:
    """Carries attempts through the node's queue and to its peers."""

    def __init__(
        self,
        spec: NodeSpec,
        models: HostedModels,
        peers: Peers,
        bytes_of: BytesOf,
        *,
        counters: Counter[str],
        out: list[Instruction],
        scheduler: Scheduler | None = None,
    ) -> None:
        """`scheduler`: that of another pipeline, which then starts and ends the jobs of both."""
        self.scheduler = scheduler or Scheduler(spec, models, out)
        self.estimator = Estimator(spec, self.scheduler, bytes_of)
        self.estimator.sizes.gets_class_maps = lambda: sends_class_maps(peers.up)
        self.hooks = Hooks()
        self.on_send: Callable[[Attempt, Send], None] | None = None
        """Gets each Work that is sent. A device charges its energy and traffic with it."""
        self.may_send: Callable[[Attempt], bool] = lambda _: True
        """Called before each Work is sent. On a device, it checks the owner's current limits."""
        self.requests: dict[int, Request] = {}
        """By local id."""
        self.usage = TenantUsage(spec.tenancy, spec.max_input_bytes)
        self.ended: deque[Attempt] = deque()
        """The attempts that have ended, until the owner takes them."""
        self.next_timeout_at_s = math.inf
        self._timeouts: list[tuple[float, int]] = []
        """A heap of timeouts and local ids.

        Entries of ended requests stay until they reach the top.
        """
        self._video = sender.VideoSender()
        self._spec = spec
        self._tier = TIERS.index(spec.tier)
        self._peers = peers
        self._counters = counters
        self._out = out

    def configure(self, spec: NodeSpec) -> None:
        """Use these settings from now on. The unfinished requests stay."""
        self._spec = spec
        self.scheduler.configure(spec)
        self.estimator.configure(spec)
        self.usage = TenantUsage(spec.tenancy, spec.max_input_bytes)
        for request in self.requests.values():
            self.usage.get_usage(request.tenant).add(request.input_bytes)

    # ------------------------------------------------------------ requests

    def explain_no_room(self, tenant: str, input_bytes: int) -> str | None:
        """The reason for a refusal if the tenant has no memory for another input; else None.

        A tenant's only input always fits.
        """
        used = self.usage.get_usage(tenant)
        if not used.num_bytes or used.num_bytes + input_bytes <= used.max_bytes:
            return None
        if len(self._spec.tenancy.tenants) == 1:
            limit = "all that may wait"
        else:
            limit = "the share of their tenant"

        return (
            f"{self._spec.tier}: {used.num_requests} unfinished requests hold"
            f" {used.num_bytes / 1e6:.3g} MB, which is {limit}"
        )

    def find_late(self, new: Request) -> Request | None:
        """The newest late request that can give a new one its room under the tenant's limits."""
        used = self.usage.get_usage(new.tenant)
        # The only request stays if the new one may become late too. Otherwise none would finish.
        if used.num_requests == 1 and new.due_at_s < new.expires_at_s:
            return None

        for request in reversed(self.requests.values()):
            is_late = request.is_late or request.due_at_s <= new.arrived_at_s
            if is_late and self.usage.get_usage(request.tenant) is used:
                return request
        return None

    def find_greedy(self, new: Request) -> Request | None:
        """The request that should give a new one its room, because its member is greedy.

        That is the newest request of the member that holds the most memory, if it holds more than
        the new one's member would. A late request displaces only other late ones.
        """
        used = self.usage.get_usage(new.tenant)
        rivals = [
            each for each in self.requests.values() if self.usage.get_usage(each.tenant) is used
        ]
        if new.is_late:
            rivals = [each for each in rivals if each.is_late]
        held_bytes = Counter[str]()
        for each in (*rivals, new):
            held_bytes[each.member] += each.input_bytes

        victim = max(reversed(rivals), key=lambda each: held_bytes[each.member], default=new)
        return victim if held_bytes[victim.member] > held_bytes[new.member] else None

    def accept(self, request: Request) -> bool:
        """Take a request, which from now on ends by its timeout.

        Returns whether it must wait for an Inspected event.
        """
        self.register(request)
        return self.inspect(request)

    def register(self, request: Request) -> None:
        """The first half of `accept`, which does not need the request's input."""
        request.hosted.used_at_s = request.arrived_at_s
        self.requests[request.request_id] = request
        self.usage.get_usage(request.tenant).add(request.input_bytes)
        self._counters["requests"] += 1
        self.schedule_timeout(request)

    def inspect(self, request: Request) -> bool:
        """The second half of `accept`, which shows the request to the hooks."""
        inspection = unchanged = Inspect(
            request_id=request.request_id,
            payload=request.payload,
            framing=request.hosted.manifest.framing if request.is_file else None,
            slowdown=self._spec.slowdown,
        )
        for hook in self.hooks.preparing:
            inspection = hook.prepare(request, inspection)

        if inspection is unchanged:
            return False
        self._out.append(inspection)
        return True

    def schedule_timeout(self, request: Request) -> None:
        """Let a request end by its `expires_at_s`, which is new or has become earlier."""
        heapq.heappush(self._timeouts, (request.expires_at_s, request.request_id))
        self.next_timeout_at_s = self._timeouts[0][0]

    def record_inspection(self, event: Inspected) -> Request | None:
        """Store the result of an inspection in its request, and return the request.

        The result is None if it has ended.
        """
        request = self.requests.get(event.request_id)
        if request is None or request.inspected is not None or request.payload is not event.payload:
            self._counters["late_inspections"] += 1
            return None
        request.inspected = event
        request.reuse_s = event.at_s - request.arrived_at_s - request.decoding_s
        return request

    def recall(self, request: Request, decision: Decision | None, at_s: float) -> Response | None:
        """Ask the hooks, such as the cache, for a response that makes computing unnecessary."""
        for hook in self.hooks.answering:
            if (response := hook.answer(request, decision, at_s)) is not None:
                return response
        return None

    def take_expired(self, at_s: float) -> Iterator[tuple[Request, Failed]]:
        """The requests that have timed out.

        The owner ends them before each event, so that no response comes after a timeout.
        """
        while self._timeouts and self._timeouts[0][0] <= at_s:
            _, request_id = heapq.heappop(self._timeouts)
            request = self.requests.get(request_id)
            # A later request may have the same id.
            if request is not None and request.expires_at_s <= at_s:
                text = f"timed out while {self._describe_place(request)}"
                yield request, Failed("deadline", text)
        self.next_timeout_at_s = self._timeouts[0][0] if self._timeouts else math.inf

    def _describe_place(self, request: Request) -> str:
        for attempt in request.attempts:
            if attempt.state == "upstream":
                return f"waiting for the {TIERS[attempt.plan.top]}"
            if attempt.state in ("computing", "encoding"):
                return f"running on the {self._spec.tier}"
        return f"queued on the {self._spec.tier}"

    def finish(self, request: Request, computed: Attempt | None, at_s: float) -> None:
        """Forget a request, and cancel its unfinished attempts on every node.

        The hooks are told which attempt has `computed` its response, if any has.
        """
        del self.requests[request.request_id]
        self.usage.get_usage(request.tenant).remove(request.input_bytes)
        while self._timeouts and self._timeouts[0][1] not in self.requests:
            heapq.heappop(self._timeouts)

        self.next_timeout_at_s = self._timeouts[0][0] if self._timeouts else math.inf
        for attempt in request.attempts:
            if attempt.state != "ended":
                self.cancel(attempt, at_s)

        request.video = None  # an audit repeats it later, outside of its stream
        for hook in self.hooks.ending:
            try:
                hook.on_end(request, computed, at_s)
            except Exception as exc:  # noqa: BLE001  # the request still gets its reply
                self.note_fault(hook, exc)

        # A request and its attempts refer to each other, so only the garbage collector frees them.
        request.payload = NO_PAYLOAD

    def note_fault(self, cause: object, exc: Exception) -> None:
        """Count and log a programming error."""
        self._counters["faults"] += 1
        self._out.append(make_fault_note(cause, exc))

    # ------------------------------------------------------------ this node's stages

    def start(self, attempt: Attempt, peer: Peer | None, at_s: float) -> None:
        """Queue an attempt for this node's workers, or else pass it straight on to `peer`.

        It needs a worker if it has stages on this node, or if its input must be encoded.
        """
        request = attempt.request
        request.attempts.append(attempt)
        attempt.queued_at_s = at_s
        if peer is not None and attempt.plan.top > self._tier:
            peer.attempts[request.request_id] = attempt  # it takes its credit now
            if self._tier == DEVICE and _is_unreadable(attempt, peer.connection):
                attempt.plan = request.hosted.plan(replace(attempt.plan.decision, codec=IDENTITY))
                self.estimator.update(attempt, peer, at_s)

        is_video = self._tier == DEVICE and is_for_video(attempt.plan.decision.codec)
        if not is_video and needs_worker(attempt, self._tier):
            refusal = self.scheduler.offer(attempt, at_s)  # `start_next` follows each event
        else:
            refusal = self.scheduler.count_passing(request, at_s)
            if refusal is None and is_video:
                self._send_video(attempt, peer, at_s)
            elif refusal is None:
                self._send(attempt, peer, request.payload, at_s)

        if refusal is not None:
            self.refuse(attempt, refusal, at_s)

    def start_next(self, at_s: float) -> None:
        """Give idle workers their next jobs, and refuse the attempts that have waited too long."""
        for attempt in self.scheduler.start_next(self._counters, at_s):
            self.refuse(attempt, TOO_LATE, at_s)

    def on_computed(self, rows: Sequence[Computed], at_s: float) -> None:
        """Handle the end of a worker's job."""
        attempts = self.scheduler.finish(rows, at_s)
        for row in rows:
            self._counters["overruns"] += 1 if row.overran else 0
            attempt = attempts.get(row.request_id)
            if attempt is None:
                self._counters["late_computations"] += 1
                continue

            attempt.started_at_s = min(
                row.started_at_s + attempt.inner_wait_s, row.finished_at_s - row.codec_s
            )
            attempt.computed_at_s = row.finished_at_s
            attempt.codec_s = row.codec_s
            attempt.batch = row.batch

            if row.error:
                self.end(attempt, Failed(row.status, row.error), at_s)
            elif row.exit is not None:
                self.end(attempt, Response(row.payload, row.exit), at_s)
            else:
                if row.payload.codec == COMPACT and attempt.plan.decision.cuts[self._tier] == 0:
                    self.estimator.sizes.compact.record(attempt.request, row.payload, at_s)
                self._release(attempt)  # its route may have another server by now
                self._send(attempt, self._peers.find(attempt.route), row.payload, at_s)

    # ------------------------------------------------------------ upstream

    def _send(self, attempt: Attempt, peer: Peer | None, payload: Payload, at_s: float) -> None:
        """Send the rest of an attempt upstream, or end it if it cannot go or would be too late."""
        num_bytes = count_frame_bytes(payload.frames) + HEADER_BYTES
        round_trip_s = self._clear_for_sending(attempt, peer, num_bytes, at_s)
        if peer is not None and round_trip_s is not None:
            self._transmit(attempt, peer, payload, round_trip_s, at_s)

    def _clear_for_sending(
        self, attempt: Attempt, peer: Peer | None, num_bytes: int, at_s: float
    ) -> float | None:
        """The least round trip of an attempt's Work. If it must not go, end it and return None."""
        if peer is None or not peer.connection.takes_work:
            text = f"the {self._spec.tier} reaches no upstream node"
            self.end(attempt, Failed("peer_lost", text), at_s)
            return None

        up = peer.connection
        obstacle = self._find_obstacle(attempt, up)
        if obstacle is not None:
            self.end(attempt, obstacle, at_s)
            return None

        if self._tier == EDGE:  # its devices share the wan, so it measures their contention there
            up.count_job(num_bytes, at_s)

        request = attempt.request
        left_s = request.due_at_s - at_s
        round_trip_s = link_estimate.estimate_until_ack_s(
            up.estimate, up.list_transfers(), num_bytes, at_s
        )
        is_too_late = round_trip_s + attempt.estimate.upstream_s > left_s + ROUNDING_S
        if is_too_late and self._spec.tenancy.admission:
            refusal = refuse_if_late(0.0, attempt.estimate.remainder_s, left_s)
            self.refuse(attempt, TOO_LATE if refusal is None else refusal, at_s)
            return None
        return round_trip_s

    def _transmit(
        self, attempt: Attempt, peer: Peer, payload: Payload, round_trip_s: float, at_s: float
    ) -> None:
        stage = attempt.plan.decision.cuts[self._tier]
        send = peer.send(attempt, stage, payload, round_trip_s, at_s)
        self._out.append(send)
        if self._tier != DEVICE:  # a server makes no further attempt
            attempt.request.payload = NO_PAYLOAD
        if self.on_send is not None:
            self.on_send(attempt, send)

    def _send_video(self, attempt: Attempt, peer: Peer | None, at_s: float) -> None:
        """Send a frame as packets, or as its plain input if the codec cannot take it there.

        Only an attempt that may go continues its chain.
        """
        request = attempt.request
        decision = attempt.plan.decision
        found = None
        if peer is not None:
            found = sender.forecast(request, decision.codec, peer, attempt.plan.top, at_s)
        if peer is None or found is None:
            attempt.plan = request.hosted.plan(replace(decision, codec=IDENTITY))
            attempt.video = None
            self._send(attempt, peer, request.payload, at_s)
            return

        round_trip_s = self._clear_for_sending(attempt, peer, round(found.next_bytes), at_s)
        if round_trip_s is None:
            return
        if decision.codec == CAMERA:
            self._transmit(attempt, peer, self._video.pack(attempt, peer, at_s), round_trip_s, at_s)
        else:
            attempt.state = "encoding"
            self._out.append(self._video.encode(attempt, peer, self._spec.slowdown, at_s))

    def on_encoded(self, event: Coded) -> None:
        """Send a frame's packet. One that is not sent after all ends its chain."""
        attempt = self._video.take_encoded(event)
        at_s = event.at_s
        peer = self._peers.find(attempt.route)
        if event.fault:
            self._note_video_fault(attempt, event.fault, event.error, at_s)
        if attempt.state == "encoding" and event.fault:
            self._send_video_again(attempt, peer, event.error, at_s)
            return

        if attempt.state == "encoding":
            attempt.started_at_s = event.started_at_s
            attempt.computed_at_s = event.finished_at_s
            attempt.codec_s = event.finished_at_s - event.started_at_s
            self._release(attempt)  # its route may have another server by now
            self._send(attempt, peer, event.payload, at_s)
        if attempt.state != "upstream":
            sender.note_fault(attempt, "gap", at_s)

    def _note_video_fault(
        self, attempt: Attempt, fault: VideoFault, reason: str, at_s: float
    ) -> None:
        self._counters[f"video_{fault}"] += 1
        if sender.note_fault(attempt, fault, at_s):
            details = {"codec": attempt.plan.decision.codec, "reason": reason[:MAX_ERROR_CHARS]}
            text = "a video codec keeps failing, so a stream takes more bytes"
            self._out.append(Note(text=text, details=details, level="warning"))

    def _send_video_again(
        self, attempt: Attempt, peer: Peer | None, reason: str, at_s: float
    ) -> None:
        """Repeat an attempt whose chain has ended, with a key frame or as its plain input."""
        if attempt.num_resent == MAX_RESENT:
            self.end(attempt, Failed("overload", reason), at_s)
            return

        attempt.num_resent += 1
        attempt.state = "new"
        attempt.answered_at_s = 0.0
        attempt.acknowledged_at_s = math.inf
        self._release(attempt)
        self.estimator.update(attempt, peer, at_s)
        if peer is not None:
            peer.attempts[attempt.request.request_id] = attempt
        self._send_video(attempt, peer, at_s)

    def _find_obstacle(self, attempt: Attempt, up: Connection) -> Failed | None:
        """Why an attempt may not go to a server that takes work; None if it may."""
        if not self.may_send(attempt):
            return Failed("overload", "the owner's limits were tightened while the request waited")
        if _is_unreadable(attempt, up):
            top = TIERS[attempt.plan.top]
            return Failed("peer_lost", f"the {top} runs a drlctl without the codec {COMPACT}")

        model = attempt.request.hosted.manifest.model
        version = attempt.request.hosted.version
        other = up.find_other_version(model, version, with_cloud=attempt.plan.top == CLOUD)
        if other is None:
            return None

        self._counters["other_version"] += 1
        text = describe_other_version(f"the {other.tier}", model, other.versions[model], version)
        return Failed("peer_lost", text)

    def on_reply(self, peer: Peer, reply: Result | Failure, event: Received) -> None:
        """End the attempt to which a peer has replied."""
        if event.payload.codec != IDENTITY:  # only worker processes run decoders
            reply = Failure(
                request_id=reply.request_id,
                client=reply.client,
                attempt=reply.attempt,
                status="internal",
                message="the outputs are encoded",
            )

        attempt = peer.match_reply(reply, event.num_bytes, event.at_s)
        if attempt is None:
            self._counters["late_results"] += 1 if isinstance(reply, Result) else 0
        elif isinstance(reply, Failure):
            self._on_failure(attempt, peer, reply, event.at_s)
        else:
            self._on_result(attempt, peer, reply, event)

    def _on_failure(self, attempt: Attempt, peer: Peer, failure: Failure, at_s: float) -> None:
        """End a failed attempt, and tell the circuit breaker if its server is to blame."""
        if failure.video_fault and attempt.video is not None:
            self._note_video_fault(attempt, failure.video_fault, failure.message, at_s)
            self._send_video_again(attempt, peer, failure.message, at_s)
            return

        is_lost = failure.status == "peer_lost"
        is_server_error = failure.status == "internal" and not attempt.request.has_failed_on_device
        if is_lost or is_server_error:
            peer.breakers.note_failure(TIERS[attempt.plan.top], at_s, is_lost=is_lost)

        # A Failure has no outputs, so it cannot have the status of a response.
        status = "internal" if failure.status in ANSWERED else failure.status
        self.end(attempt, Failed(status, failure.message, video_fault=failure.video_fault), at_s)

    def _on_result(self, attempt: Attempt, peer: Peer, result: Result, event: Received) -> None:
        """End an attempt with its response, and learn the sizes of its messages."""
        request = attempt.request
        sizes = self.estimator.sizes
        attempt.returned_bytes = event.num_bytes
        attempt.upstream_spans = result.spans
        sizes.record_response(request, event.num_bytes)

        if self._tier == DEVICE and result.spans:
            decision = attempt.plan.decision
            server_span = result.spans[0]
            if attempt.video is not None:
                sender.note_response(attempt, event.at_s)
            elif decision.codec != IDENTITY:
                sizes.record(request, decision, attempt.sent_bytes, server_span.sent_bytes)
            if peer.connection.leads_to_cloud:
                # The spans begin with the edge's, so an edge that takes no time stands in.
                edge_span = Span(dwell_s=server_span.dwell_s, upstream_s=server_span.dwell_s)
                attempt.upstream_spans = (edge_span, server_span)

        response = Response(event.payload, result.exit, result.reused, result.reused_at)
        self.end(attempt, response, event.at_s)

    # ------------------------------------------------------------ the end of an attempt

    def refuse(self, attempt: Attempt, why: Refusal, at_s: float) -> None:
        """End an attempt that admission control refuses."""
        if not attempt.request.is_lent:
            self._counters[f"refused_{why.reason}"] += 1
        if why.reason == "wait" and not attempt.request.is_late:
            self.scheduler.capacities.count_shed(at_s)
        self.end(attempt, Failed(why.status, f"{self._spec.tier}: {why.message}"), at_s)

    def end(self, attempt: Attempt, end: Response | Failed, at_s: float) -> None:
        """End an attempt, and tell the owner."""
        self.cancel(attempt, at_s)
        attempt.end = end
        self.ended.append(attempt)

    def cancel(self, attempt: Attempt, at_s: float) -> None:
        """Stop whatever this node and those upstream still do for an attempt."""
        if attempt.state in ("queued", "computing"):
            self.scheduler.cancel(attempt, at_s)
        if not attempt.answered_at_s:  # a reply would have returned its credit
            peer = self._release(attempt)
            if peer is not None and attempt.state == "upstream":
                self._out.append(peer.abandon(attempt, at_s))
        attempt.state = "ended"
        attempt.ended_at_s = at_s

    def _release(self, attempt: Attempt) -> Peer | None:
        """Return an attempt's credit to the peer that it is bound to, and return that peer."""
        for peer in self._peers.active:
            if peer.attempts.get(attempt.request.request_id) is attempt:
                del peer.attempts[attempt.request.request_id]
                return peer
        return None


def _is_unreadable(attempt: Attempt, up: Connection) -> bool:
    """Whether an attempt has the codec `compact`, and a server on its way lacks that."""
    return attempt.plan.decision.codec == COMPACT and not has_compact(up, attempt.plan.top)


def needs_worker(attempt: Attempt, tier: int) -> bool:
    """Whether a tier computes stages of an attempt, or has to encode its input."""
    if attempt.plan.has_stages[tier]:
        return True
    request = attempt.request
    if attempt.plan.decision.codec == CAMERA:
        return False
    return not is_encoded(request.payload, attempt.plan.decision, request.hosted.manifest)


def is_encoded(payload: Payload, decision: Decision, manifest: Manifest) -> bool:
    """Whether the payload can be sent as it is. Codecs for tensors do not apply to image files."""
    if payload.codec == decision.codec or (payload.codec, decision.codec) == (PACKED, IDENTITY):
        return True
    return (
        payload.codec == IDENTITY
        and manifest.is_file(payload.specs)
        and not (is_for_images(decision.codec) or decision.codec == COMPACT)
    )
