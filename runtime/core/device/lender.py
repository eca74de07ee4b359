"""The lender of a device, which computes the requests of neighbours on its spare capacity.

To a neighbour it is an edge without a cloud: it answers pings, and Work with a Result or a Failure.
The jobs go into the device's one queue, as late work, so no estimate of the device counts them.

1. Own requests come first. As soon as the device has a job of its own, all lent work is given back
   with a Failure, so that its senders can still do something else. Only audits may have to wait.
2. The device refuses work that its next own request would probably interrupt, work that cannot be
   on time, and all work while one of its budgets is scarce.
3. Lent work is never passed on. It has a pipeline of its own, without peers and without hooks, so
   it enters neither the device's SLO nor its cache. Its energy and traffic count in the budgets.
4. Neighbours that want to borrow hear of each change of the backlog at once.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from msgspec import UNSET
from msgspec.structs import replace

from drlctl.runtime import messages
from drlctl.runtime.core import accounts
from drlctl.runtime.core.admission import refuse_if_late
from drlctl.runtime.core.device.borrowing import WANTED_PERIOD_S
from drlctl.runtime.core.device.ledger import Ledger
from drlctl.runtime.core.device.outcomes import Outcomes
from drlctl.runtime.core.events import Instruction, Received
from drlctl.runtime.core.latency import SAFETY_SHARE
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import CLOUD, Plan
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.core.peers.table import Peers
from drlctl.runtime.core.request import Attempt, Failed, Request, Response
from drlctl.runtime.core.server import ServerMachine, ServerRequest
from drlctl.runtime.messages import Receipt, Work
from drlctl.runtime.transport.codecs import is_for_video

# The tuning constants are judgements, and do not come from measurements.
ACTIVE_S = 2.0
"""For this long after a job of its own, the device expects its next request to need a worker too.

A device that has offloaded everything for longer lends, however many requests it gets.
"""
OVERDUE_GAPS = 1.25
"""A stream has ended if no request has come for this many of its last gaps.

The quarter allows for the jitter of a camera. Any more would waste the start of each pause.
"""
SCARCE_DEBT = 0.25
"""With more debt in its energy or traffic account, 0..1, a device keeps the rest for itself."""
CLOSED_S = 60.0
"""The backlog that a device reports while it lends nothing. No SLO outlasts it."""
EAGER_S = 1.5 * WANTED_PERIOD_S
"""A neighbour that has pinged within this time hears of each change, because it may borrow."""
NEWS_SHARE, NEWS_S = 0.25, 0.01
"""A change of the backlog is announced if it exceeds this share of a job, plus this time.

Less is the spread of a job's duration, and costs a request little.
"""
UNASKED = -(1 << 50)
"""The sequence number of a Pong that answers no ping. It is that of no probe or request either."""

NEEDED_HERE = Failed("overload", "the neighbour needs its workers for its own requests")
CLOSED = Failed("overload", "the neighbour is stopping, sick, or short of energy or traffic")
NOT_PREEMPTIBLE = Failed("overload", "the neighbour's accelerator cannot interrupt so long a job")
NO_DECODER = Failed("overload", "a neighbour has no decoder for video", video_fault="unusable")


class Lender(ServerMachine):
    """Accepts and answers the work of a device's neighbours.

    The device passes it their messages and the lent attempts that have ended, and calls `review`
    before it starts jobs.
    """

    def __init__(self, device: NodeMachine, ledger: Ledger, outcomes: Outcomes) -> None:
        down = Downstream(device.down.bytes_of)
        node = NodeMachine(device.spec, device.models, Peers(), down, scheduler=device.scheduler)
        node.clients = device.clients  # so that local ids are unique in the shared queue
        super().__init__(node, has_controller=True)
        self._role = "edge"
        self._device = device
        self._ledger = ledger
        self._outcomes = outcomes
        self._arrived_at_s = 0.0
        self._gap_s = math.inf
        """The time between the device's last two requests."""
        self._worked_at_s = -math.inf
        """When the device last had a job of its own."""
        self._job_s = 0.0
        """The expected time of the last job that a neighbour has asked for."""
        self._pinged_at_s = -math.inf
        self._announced_at_s = -math.inf
        """When it will be free, as its neighbours were last told; inf while it lends nothing."""
        self._reopens_at_s = math.inf

    def take_instructions(self) -> list[Instruction]:
        """Its messages since the last call."""
        out = self.node.out.copy()
        self.node.out.clear()
        return out

    # ------------------------------------------------------------ events

    def on_message(self, event: Received) -> None:
        """Handle a message from a neighbour."""
        if isinstance(event.message, messages.Ping):
            self._pinged_at_s = event.at_s
            self.node.down.register(event.peer, event.at_s)
            self._send_pong(event.peer, event.message.sequence, event.at_s)
        else:
            self._on_event(event)

    def on_ended(self, attempt: Attempt, at_s: float) -> None:
        """Reply for a lent attempt that the device's pipeline has ended."""
        assert attempt.end is not None, "cancelled attempts are not listed"
        if self._requests.get(attempt.request.request_id) is attempt.request:
            self._reply(attempt.request, attempt.end, at_s)

    def note_own_request(self, gap_s: float, at_s: float) -> None:
        """Record the arrival of one of the device's requests, `gap_s` after the one before."""
        self._arrived_at_s = at_s
        self._gap_s = gap_s

    def review(self, at_s: float) -> None:
        """Give back the work that is in the device's way or has timed out, and announce changes."""
        has_own_job = self._has_own_job()
        if has_own_job:
            self._worked_at_s = at_s

        if self._requests:
            for request, failed in self.node.pipeline.take_expired(at_s):
                self._reply(request, failed, at_s)
            for request in list(self._requests.values()) if has_own_job else ():
                self._reply(request, NEEDED_HERE, at_s)
        self._announce(at_s)

    @property
    def next_tick_at_s(self) -> float:
        """When `review` is due without another event."""
        return min(self.node.pipeline.next_timeout_at_s, self._reopens_at_s)

    def keep_only(self, names: Collection[str], at_s: float) -> None:
        """Drop the work of the devices that are no longer neighbours."""
        for request in list(self._requests.values()):
            if not names or (request.key_name and request.key_name not in names):
                self._cancel(request, at_s)
        if not names:  # the device no longer calls `review`, which would end this timer
            self._reopens_at_s = math.inf

    # ------------------------------------------------------------ accepting

    def _build(self, request_id: int, event: Received, work: Work) -> ServerRequest | Failed:
        """The request of a Work message, as late work that ends at its sender's deadline."""
        # A neighbour does not keep a new episode from resetting the device.
        self.node.clients.find(event.peer, work.client).asked_at_s = -math.inf
        if is_for_video(work.decision.codec):
            return NO_DECODER
        request = super()._build(request_id, event, work)
        if isinstance(request, Failed):
            return request
        if request.plan.top == CLOUD:
            return Failed("bad_input", "a neighbour passes nothing on; give it all further stages")

        request.plan = _move_to_device(request)
        request.is_lent = request.is_late = True
        request.expires_at_s = request.due_at_s
        return self._find_refusal(request, event.at_s) or request

    def _find_refusal(self, request: ServerRequest, at_s: float) -> Failed | None:
        """Why the device does not compute this request; None if it does."""
        if self._is_closed():
            return CLOSED

        scheduler = self._device.scheduler
        job_s = self._job_s = scheduler.estimate_s(request, request.plan, at_s)
        slo_s = self._device.limits.deadline_s or request.deadline_s
        if not scheduler.capacities.find(request.hosted).is_cpu and job_s > SAFETY_SHARE * slo_s:
            return NOT_PREEMPTIBLE
        if self._is_needed(at_s):
            return NEEDED_HERE

        refusal = refuse_if_late(self._estimate_lent_s(at_s), job_s, request.due_at_s - at_s)
        return None if refusal is None else Failed("overload", f"neighbour: {refusal.message}")

    def _count_load(self, request: ServerRequest, at_s: float) -> None:
        """Count nothing: a device refuses what it cannot do, so no queue of others builds up."""

    def _begin(self, request: Request, at_s: float) -> None:
        assert isinstance(request, ServerRequest)
        attempt = Attempt(request, request.plan, queued_at_s=at_s)
        request.attempts.append(attempt)
        self._device.scheduler.queue_lent(attempt, at_s)

    # ------------------------------------------------------------ spare capacity

    def _is_open(self, at_s: float) -> bool:
        return not (self._is_needed(at_s) or self._is_closed())

    def _is_closed(self) -> bool:
        balance = self._ledger.balance
        debt = max(accounts.measure_debt(balance.energy), accounts.measure_debt(balance.traffic))
        is_used_up = accounts.is_used_up(balance.energy) or accounts.is_used_up(balance.traffic)
        return self._device.is_stopping or self._device.is_sick or is_used_up or debt > SCARCE_DEBT

    def _has_own_job(self) -> bool:
        return not all(each.request.yields_to_lent for each in self._device.scheduler.list_own())

    def _is_needed(self, at_s: float) -> bool:
        """Whether the device has a job of its own, or expects one before a lent job would end."""
        if self._has_own_job():
            return True
        if at_s >= self._find_stream_end_s():
            return False
        return self._arrived_at_s + self._gap_s < at_s + self._estimate_lent_s(at_s) + self._job_s

    def _find_stream_end_s(self) -> float:
        """When the device stops expecting another job of its own."""
        overdue_at_s = self._arrived_at_s + OVERDUE_GAPS * self._gap_s
        return min(self._worked_at_s + ACTIVE_S, overdue_at_s)

    def _estimate_lent_s(self, at_s: float) -> float:
        """The wait of a further job behind the work that is lent already."""
        scheduler = self._device.scheduler
        if len(self._requests) < scheduler.pool.num_workers:
            return 0.0

        rest_s = 0.0
        for request in self._requests.values():
            started_at_s = request.attempts[0].started_at_s or at_s
            ends_at_s = started_at_s + scheduler.estimate_s(request, request.plan, at_s)
            rest_s += max(0.0, ends_at_s - at_s)
        return rest_s / scheduler.pool.num_workers

    # ------------------------------------------------------------ replying

    def _announce(self, at_s: float) -> None:
        """Tell the neighbours that want to borrow if their last report no longer holds.

        A burst has a request every few heartbeats, so without this most would go to a device that
        another has just taken.
        """
        self._reopens_at_s = math.inf
        if at_s > self._pinged_at_s + EAGER_S:
            return

        is_open = self._is_open(at_s)
        stream_ends_at_s = self._find_stream_end_s()
        if not is_open and at_s < stream_ends_at_s:
            self._reopens_at_s = stream_ends_at_s
        free_at_s = at_s + self._estimate_lent_s(at_s) if is_open else math.inf
        announced_at_s = max(at_s, self._announced_at_s)
        if not math.isclose(free_at_s, announced_at_s, abs_tol=NEWS_SHARE * self._job_s + NEWS_S):
            self._announced_at_s = free_at_s
            for peer in self.node.down.list_heard(at_s - EAGER_S):
                self._send_pong(peer, UNASKED, at_s)

    def _send_pong(self, peer: bytes, sequence: int, at_s: float) -> None:
        """Report the device to a registered neighbour, as an edge that has nothing upstream."""
        receipt = self._make_receipt(peer, "", at_s)
        assert receipt is not None, "the neighbour is registered"
        as_edge = replace(
            self._device.make_own_telemetry(at_s),
            tier="edge",
            backlog_s=receipt.backlog_s,
            tenants=(),
            has_video=UNSET,  # it keeps no decoders for the streams of others
            capacities=receipt.capacities,
        )
        pong = messages.Pong(sequence=sequence, nodes=(as_edge,), receipt=receipt)
        self.node.out.append(self.node.down.send_control(peer, pong))

    def _make_receipt(self, peer: bytes, member: str, at_s: float) -> Receipt | None:
        """The receipt with the backlog that lent work would meet."""
        receipt = super()._make_receipt(peer, member, at_s)
        if receipt is None:
            return None

        backlog_s = self._estimate_lent_s(at_s) if self._is_open(at_s) else CLOSED_S
        # The pressure of the device's own requests is no reason for others to degrade.
        capacities = {key: replace(each, pressure=0.0) for key, each in receipt.capacities.items()}
        return replace(receipt, backlog_s=backlog_s, capacities=capacities)

    def _reply(self, request: Request, end: Response | Failed, at_s: float) -> None:
        super()._reply(request, end, at_s)
        self._device.counters["lent" if isinstance(end, Response) else "lent_returned"] += 1
        self._outcomes.charge_lent(request, end, at_s)

    def _cancel(self, request: Request, at_s: float) -> None:
        super()._cancel(request, at_s)
        self._outcomes.charge_lent(request, None, at_s)


def _move_to_device(request: ServerRequest) -> Plan:
    """The plan with which the device computes the stages that a decision gives to the edge."""
    hosted = request.hosted
    _, end = request.plan.decision.cuts
    local = hosted.plan(replace(request.plan.decision, cuts=(end, end)))
    return replace(local, reference_s=(hosted.estimate_rest_on_device_s(request.plan), 0.0, 0.0))
