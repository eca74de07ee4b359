"""The dispatcher of a device.

It decides when a request is decided and when an attempt starts, but never where the first attempt
runs.

1. Late binding. Requests wait here, earliest deadline first within a tenant. The policy is asked
   when a machine has a credit. It may still choose a machine without one, and the attempt then
   waits for that machine.
2. Credits. A server gets only enough attempts to stay busy, and each reply returns a credit. The
   device has one for each idle worker. An attempt that the device's own queue can finish on time
   needs none, because that queue forms the batches and serves tenants fairly. The uplink and the
   downlink have credits too. Queues of other senders reduce them (peers/congestion.py).
3. Deadlines. A credit goes to the oldest attempt that is safe, or else to the newest that might be
   on time. The others are shed. So are new requests while the device's event loop cannot keep up
   (lag_guard.py).
4. Late work comes last, and does not count against the credits of other work. It uses only an idle
   link (late_gate.py).

Sources: Ousterhout et al., Sparrow, SOSP 2013 (1); Cho et al., Breakwater, OSDI 2020 (2); Gujarati
et al., Clockwork, OSDI 2020 (3).
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Sequence
from operator import attrgetter

from drlctl.runtime.core.accounts import is_used_up
from drlctl.runtime.core.admission import ROUNDING_S, fits_queue, refuse_if_late
from drlctl.runtime.core.device.failover import Failover
from drlctl.runtime.core.device.lag_guard import LagGuard, is_long_lag
from drlctl.runtime.core.device.late_gate import LateGate
from drlctl.runtime.core.device.ledger import Ledger
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.estimator import WorkAhead
from drlctl.runtime.core.latency import STALL_S, choose_hedge_at_s, is_device_fast_enough, is_safe
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import DEVICE
from drlctl.runtime.core.peers import heartbeat
from drlctl.runtime.core.peers.congestion import (
    add_verdict,
    estimate_reserve_s,
    fits_window,
    is_needless_risk,
    is_stale,
)
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.link_estimate import compute_lead_s, doubt_downlink
from drlctl.runtime.core.peers.table import Peer
from drlctl.runtime.core.pipeline import TOO_LATE
from drlctl.runtime.core.request import Attempt, Failed, Request, Response
from drlctl.runtime.messages import TIERS
from drlctl.runtime.messages.common import LossLevel

LAST_SHARE = 0.1
"""With this share of its deadline left, a request is decided even without a credit."""
LONG_OUTAGE_S = 30.0
"""No request waits for a server that has been silent for longer."""
NUM_SCANNED = 16
"""The number of requests at each end of a long queue that compete for a credit (`_select_scanned`).
"""
NUM_LATE_SCANNED = 4
"""The same for the oldest late requests. In overload, most of the queue is late."""

UNREACHABLE = Failed("peer_lost", "the device reaches no upstream node")
_PRIORITY = attrgetter("is_late", "due_at_s", "request_id")


class Dispatcher:
    """Holds a device's waiting requests, and their timers."""

    def __init__(self, node: NodeMachine, failover: Failover, ledger: Ledger) -> None:
        self.queues: dict[str, list[DeviceRequest]] = {}
        """Tenant -> its requests that wait for a credit, in the order of their priority.

        No queue is empty.
        """
        self.timers: dict[DeviceRequest, float] = {}
        """When the flow of each request gets the signal `timer`."""
        self.retry_at_s = math.inf
        """When a link or the event loop will have room for a waiting request."""
        self.link_full_at_s = -math.inf
        """When a link last had no room for an attempt."""
        self._lag_guard = LagGuard()
        self._late_gate = LateGate()
        self._node = node
        self._pipeline = node.pipeline
        self._failover = failover
        self._ledger = ledger
        node.pipeline.may_send = self._is_within_limits

    # ------------------------------------------------------------ one request

    def admit(self, request: DeviceRequest, at_s: float) -> bool:
        """Whether the device's event loop has time for a new request."""
        if request.lag_s is None:
            return True
        if is_long_lag(request.lag_s, request.deadline_s):
            self._node.counters["waited_for_cpu"] += 1
        return self._lag_guard.admit(request.lag_s, request.deadline_s, at_s)

    def hold_undecided(self, request: DeviceRequest, at_s: float) -> bool:
        """Let a request wait for its decision, unless it can be decided now.

        Returns whether it waits.
        """
        is_next = not (request.tenant in self.queues or request.caller.questions)
        if (
            is_next
            and not self._awaits_spare_cpu(request, at_s)
            and self._may_decide(request, {}, at_s)
        ):
            return False
        self._enqueue(request, request.due_at_s - LAST_SHARE * request.deadline_s)
        return True

    def submit(self, request: DeviceRequest, attempt: Attempt, at_s: float) -> None:
        """Start the attempt that follows a request's decision, or let it wait for a credit, or
        refuse it.
        """
        peer = self._node.peers.find(attempt.route)
        estimate = self._pipeline.estimator.update(attempt, peer, at_s)
        left_s = request.due_at_s - at_s
        should_yield = _is_stale(attempt, peer, at_s) or _is_needless_risk(attempt, peer, at_s)
        is_next = request.tenant not in self.queues and not should_yield
        if self._needs_no_credit(attempt, at_s):
            self._start(request, attempt, peer, at_s)
        elif _is_unreachable(attempt, peer):
            self._pipeline.end(attempt, UNREACHABLE, at_s)
        elif estimate.least_s > left_s and self._node.spec.tenancy.admission:
            self._pipeline.refuse(
                attempt, refuse_if_late(0.0, estimate.least_s, left_s) or TOO_LATE, at_s
            )
        elif request.keeps_place or (is_next and self._may_start(request, attempt, peer, {}, at_s)):
            self._start(request, attempt, peer, at_s)
        else:
            self._pipeline.estimator.update(attempt, peer, at_s, self.sum_waiting(request, peer))
            request.hedge_at_s = self._choose_hedge_at_s(request, attempt, peer, at_s)
            self._await_credit(request, [attempt], at_s)

    def _needs_no_credit(self, attempt: Attempt, at_s: float) -> bool:
        if attempt.plan.top > DEVICE:
            return False
        return (
            fits_queue(attempt.estimate, attempt.request.due_at_s, at_s)
            or not self._node.spec.tenancy.admission
        )

    def offer(self, request: DeviceRequest, options: Sequence[Attempt], at_s: float) -> None:
        """Start the fastest of a request's further options that is on time and has a credit, or
        else let those for servers wait.
        """
        self.forget(request)
        for option in options:
            self._pipeline.estimator.update(option, self._node.peers.find(option.route), at_s)

        for option in sorted(options, key=lambda each: each.estimate.expected_at_s):
            peer = self._node.peers.find(option.route)
            is_on_time = option.estimate.expected_at_s <= request.due_at_s
            if is_on_time and (
                option.plan.top == DEVICE or self._may_start(request, option, peer, {}, at_s)
            ):
                self._start(request, option, peer, at_s)
                return

        waiting = [
            each
            for each in options
            if each.plan.top > DEVICE and may_return(self._node.peers.find(each.route), at_s)
        ]
        self._await_credit(request, [*request.options, *waiting], at_s)

    def forget(self, request: DeviceRequest) -> None:
        """Take a request out of its queue, and stop its timer."""
        self.timers.pop(request, None)
        queue = self.queues.get(request.tenant)
        if queue is not None and request in queue:
            queue.remove(request)
            if not queue:
                del self.queues[request.tenant]

    def note_end(self, request: DeviceRequest, end: Response | Failed, at_s: float) -> None:
        """Learn from a request that has ended. Late work has been counted as a miss before."""
        if request.is_late or (isinstance(end, Failed) and end.status == "bad_input"):
            return
        if isinstance(end, Failed) or at_s > request.due_at_s:
            self.note_miss(at_s)
            return

        for peer in self._node.peers.routes:
            add_verdict(peer.connection.estimate.congestion, is_miss=False)
        if request.computed is not None and request.computed.answered_at_s:
            self._late_gate.note_timely_response(at_s)

    def note_miss(self, at_s: float) -> None:
        """A request has missed its deadline.

        Hold late work back, and test the unused links again.
        """
        self._late_gate.note_miss(at_s)
        for peer in self._node.peers.routes:
            up = peer.connection
            add_verdict(up.estimate.congestion, is_miss=True)
            if not peer.attempts and not up.list_transfers():
                backlog_s = next((server.backlog_s for server in up.servers.values()), 0.0)
                # With the next Tick.
                heartbeat.retest(up.heartbeat, up.estimate, backlog_s, at_s + ROUNDING_S)
            elif _awaits_only_small_responses(peer):
                doubt_downlink(up.estimate, at_s)

    def _await_credit(self, request: DeviceRequest, options: list[Attempt], at_s: float) -> None:
        """Queue a request until the first of its options passes its last moment."""
        request.options = [each for each in options if at_s < self._find_latest_s(each)]
        if request.options:
            self._enqueue(
                request, min(request.hedge_at_s, *map(self._find_latest_s, request.options))
            )
        else:
            self.timers[request] = request.hedge_at_s

    def _find_latest_s(self, attempt: Attempt) -> float:
        return (
            attempt.request.due_at_s - attempt.estimate.least_s * self._node.spec.tenancy.admission
        )

    def _enqueue(self, request: DeviceRequest, until_s: float) -> None:
        insort(self.queues.setdefault(request.tenant, []), request, key=_PRIORITY)
        self.timers[request] = until_s

    def _start(
        self, request: DeviceRequest, attempt: Attempt, peer: Peer | None, at_s: float
    ) -> None:
        request.options = []
        request.hedge_at_s = math.inf
        if attempt.plan.top > DEVICE and peer is not None:
            if (obstacle := self._find_obstacle(attempt, peer)) is not None:
                request.attempts.append(attempt)
                self._pipeline.end(attempt, obstacle, at_s)
                return
            self.timers[request] = request.hedge_at_s = self._choose_hedge_at_s(
                request, attempt, peer, at_s
            )
            self._late_gate.note_offload(attempt, peer.connection.num_others, at_s)
        self._pipeline.start(attempt, peer, at_s)

    def _find_obstacle(self, attempt: Attempt, peer: Peer) -> Failed | None:
        """Why an attempt cannot go to its server."""
        if self._ledger.has_prices and is_used_up(self._ledger.balance.traffic):
            return Failed("overload", "the device has used up goals.traffic_bytes for now")
        if not peer.connection.takes_work:
            return UNREACHABLE
        return None

    def _is_within_limits(self, attempt: Attempt) -> bool:
        """The owner's limits may have changed since the decision.

        A client's own decision may be lossy.
        """
        request = attempt.request
        assert isinstance(request, DeviceRequest)
        limit = self._node.limits.find_max_similarity(request.tenant)
        if limit < 1 and request.hosted.manifest.get_similarity(attempt.plan.decision) > limit:
            return False
        return (
            request.submit.decision is not None
            or request.hosted.classify(attempt.plan.decision) < LossLevel.FORBIDDEN
        )

    def _choose_hedge_at_s(
        self, request: DeviceRequest, attempt: Attempt, peer: Peer | None, at_s: float
    ) -> float:
        if peer is None or attempt.plan.top == DEVICE:
            return math.inf
        backup_s = self._failover.estimate_backup_s(request, at_s)
        up = peer.connection
        is_doubtful = up.heartbeat.is_unconfirmed or (up.is_congested and up.num_others > 0)
        return choose_hedge_at_s(
            attempt.estimate.expected_at_s, backup_s, request.due_at_s, is_doubtful, at_s
        )

    # ------------------------------------------------------------ all waiting requests

    def advance(self, at_s: float) -> DeviceRequest | None:
        """Start the attempts that have credits, until a request should be decided.

        Returns that request; call again after that.
        """
        self.retry_at_s = math.inf
        # Tenants share the credits for late work.
        for queue in sorted(self.queues.values(), key=lambda each: _PRIORITY(each[0])):
            while queue and (picked := self._pick(queue, at_s)) is not None:
                request, option = picked
                self.forget(request)
                if option is None:
                    return request
                self._start(request, option, self._node.peers.find(option.route), at_s)
        return None

    def _pick(
        self, queue: list[DeviceRequest], at_s: float
    ) -> tuple[DeviceRequest, Attempt | None] | None:
        """The request that gets the next credit, with the option that starts; with None if it is
        undecided.
        """
        known: dict[object, bool] = {}
        risky = None
        for request in _select_scanned(queue):
            if risky is not None and (request.is_late or _should_go_first(risky[1], request)):
                break
            if self._awaits_spare_cpu(request, at_s):
                break
            if request.caller.questions:  # the client's decision may take the credit
                continue
            if request.first is None and self._may_decide(request, known, at_s):
                return request, None

            for option in request.options:
                peer = self._node.peers.find(option.route)
                if option is request.first and _is_unreachable(option, peer):
                    return request, option  # it fails at once, so that the request can go elsewhere
                if self._may_start(request, option, peer, known, at_s) and not _is_stale(
                    option, peer, at_s
                ):
                    estimate = self._pipeline.estimator.update(option, peer, at_s)
                    has_reserve = (
                        estimate.expected_at_s + _estimate_reserve_s(option, peer)
                        <= request.due_at_s
                    )
                    if has_reserve and is_safe(
                        estimate.expected_at_s - at_s, request.due_at_s - at_s, request.deadline_s
                    ):
                        return request, option
                    may_be_on_time = estimate.expected_at_s <= request.due_at_s or _may_try_anyway(
                        option, peer, at_s
                    )
                    if may_be_on_time and not _is_needless_risk(option, peer, at_s):
                        risky = request, option
        return risky

    def sum_waiting(self, request: DeviceRequest, peer: Peer | None) -> WorkAhead:
        """Sum the device time and route load of the offloads queued ahead of a request, except
        those expected to miss their deadlines.
        """
        ahead = WorkAhead()
        queue = self.queues.get(request.tenant, [])
        for other in queue[: bisect_right(queue, _PRIORITY(request), key=_PRIORITY)]:
            if (
                not other.options
                or (estimate := other.options[0].estimate).expected_at_s > other.due_at_s
            ):
                continue
            if other.options[0].plan.top == DEVICE or (
                request.deadline_s < other.deadline_s and request.overtakes(other)
            ):
                continue

            ahead.device_s += estimate.local_s
            if peer is not None and other.options[0].route in (None, peer.connection.name):
                ahead.uplink_bytes += estimate.uplink_bytes
                ahead.edge_s += estimate.edge_load_s
                ahead.cloud_s += estimate.cloud_load_s

        ahead.device_s /= self._node.scheduler.pool.num_workers
        return ahead

    def estimate_device_wait_s(self, request: DeviceRequest, at_s: float) -> float:
        """The device's backlog before a request, including its own stages of the attempts that wait
        for a credit.
        """
        waiting_s = self.sum_waiting(request, None).device_s if self.queues else 0.0
        return self._node.scheduler.estimate_wait_s(request, at_s) + waiting_s

    def count_waiting(self, peer: Peer) -> int:
        """The number of requests that wait for a route."""
        options = [
            each.options[0] for queue in self.queues.values() for each in queue if each.options
        ]
        return [option.route for option in options if option.plan.top > DEVICE].count(peer.name)

    # ------------------------------------------------------------ credits

    def _awaits_spare_cpu(self, request: DeviceRequest, at_s: float) -> bool:
        """Whether a request is late work on a saturated event loop.

        If so, a timer is set for it.
        """
        until_s = self._lag_guard.saturated_until_s
        if not request.is_late or at_s >= until_s:
            return False
        self.retry_at_s = min(self.retry_at_s, until_s)
        return True

    def _may_decide(self, request: DeviceRequest, known: dict[object, bool], at_s: float) -> bool:
        """Whether a machine has a credit for a request.

        The device's counts only if it is fast enough, or if no server may return.

        `known` keeps the responses for further requests of the tenant, while no attempt starts.
        """
        routes = self._node.peers.routes
        for peer in routes:
            for tier in peer.connection.servers:
                if self._has_credit(request, peer, TIERS.index(tier), known, at_s):
                    return True

        if not self._has_credit(request, None, DEVICE, known, at_s):
            return False
        if not any(may_return(peer, at_s) for peer in routes):
            return True

        backup_s = self._failover.estimate_backup_s(request, at_s)
        has_server = any(peer.connection.takes_work for peer in routes)
        if not (has_server or self._failover.has_backup(request)):
            return True  # it fails at once, so that its client can do something else

        return is_device_fast_enough(
            backup_s, request.due_at_s - at_s, request.deadline_s, has_server
        )

    def _may_start(
        self,
        request: DeviceRequest,
        attempt: Attempt,
        peer: Peer | None,
        known: dict[object, bool],
        at_s: float,
    ) -> bool:
        if attempt.plan.top == DEVICE:
            return self._has_credit(request, None, DEVICE, known, at_s)
        if peer is None:
            return False
        if request.is_late and not self._may_send_late(attempt, peer, at_s):
            return False
        return self._has_credit(request, peer, attempt.plan.top, known, at_s)

    def _may_send_late(self, attempt: Attempt, peer: Peer, at_s: float) -> bool:
        open_at_s = self._late_gate.find_open_at_s(attempt.estimate.link_s)
        if at_s < open_at_s:
            self.retry_at_s = min(self.retry_at_s, open_at_s)
            return False
        if not self._late_gate.is_protecting(at_s):
            return True
        if peer.connection.is_congested or peer.connection.view_link(at_s).outstanding_bytes:
            return False
        return not any(each.request.is_late for each in peer.attempts.values())

    def _has_credit(
        self,
        request: DeviceRequest,
        peer: Peer | None,
        tier: int,
        known: dict[object, bool],
        at_s: float,
    ) -> bool:
        if peer is not None and (
            self._awaits_downlink(peer, at_s) or _is_link_stuck(peer.connection, request, at_s)
        ):
            return False
        if peer is not None and not peer.attempts and not peer.connection.is_congested:
            return peer.connection.takes_work

        key = peer, tier, request.is_late, request.deadline_s
        if key not in known:
            known[key] = (
                self._has_idle_worker(request, at_s)
                if peer is None
                else self._has_open_window(request, peer, tier, at_s)
            )
        return known[key]

    def _awaits_downlink(self, peer: Peer, at_s: float) -> bool:
        """Whether the responses of abandoned attempts may still fill the downlink.

        If so, a timer is set.
        """
        until_s = peer.connection.estimate.abandoned_until_s
        if at_s >= until_s:
            return False
        self.retry_at_s = min(self.retry_at_s, until_s)
        return True

    def _has_idle_worker(self, request: DeviceRequest, at_s: float) -> bool:
        scheduler = self._pipeline.scheduler
        attempts = [
            *scheduler.queued.values(),
            *(each for job in scheduler.running.values() for each in job.attempts.values()),
        ]
        capacity = scheduler.capacities.find(request.hosted)
        return (
            len(_select_ahead(attempts, request, at_s)) < capacity.num_workers * capacity.max_batch
        )

    def _has_open_window(self, request: DeviceRequest, peer: Peer, tier: int, at_s: float) -> bool:
        if not peer.connection.takes_work:
            return False
        ahead = _select_ahead(peer.attempts.values(), request, at_s)
        if peer.connection.is_congested and not self._fits_congested_link(
            peer.connection, len(ahead), at_s
        ):
            self.link_full_at_s = at_s
            return False
        if not ahead:
            return True
        if sum([each.estimate.window_share for each in ahead if each.plan.top == tier]) >= 1:
            return False
        if sum([each.estimate.link_share for each in ahead]) >= 1:
            return False

        link = peer.connection.view_link(at_s)
        # With a partitioned model, the device computes its part of the next attempt while the link
        # is still busy.
        local_s = max([each.estimate.local_s for each in ahead])
        wait_s = link.outstanding_bytes / link.rate_bytes_per_s - local_s
        lead_s = compute_lead_s(peer.connection.estimate)
        if wait_s > lead_s:
            self.link_full_at_s = at_s
            self.retry_at_s = min(self.retry_at_s, at_s + wait_s - lead_s / 2)
        return wait_s <= lead_s and link.overdue_s < STALL_S

    def _fits_congested_link(self, up: Connection, num_ahead: int, at_s: float) -> bool:
        congestion = up.estimate.congestion
        if up.num_others and at_s < congestion.paused_until_s:
            self.retry_at_s = min(self.retry_at_s, congestion.paused_until_s)
            return False
        # A cancelled upload still takes room.
        num_in_flight = max(num_ahead, len(up.list_transfers()))
        return fits_window(congestion, num_in_flight, up.num_others)


def may_return(peer: Peer | None, at_s: float) -> bool:
    """Whether a server takes work, or was heard so recently that it is worth waiting for."""
    if peer is None or not peer.connection.servers:
        return False
    return peer.connection.takes_work or at_s - peer.connection.heartbeat.heard_at_s < LONG_OUTAGE_S


def _is_link_stuck(up: Connection, request: Request, at_s: float) -> bool:
    """Whether an earlier upload is long overdue on a link that other devices may share.

    It may have been cancelled, but it still has to cross the link. If every device added more,
    the queue would outlast the dip that has caused it.
    """
    if not (up.num_others and up.list_transfers()):
        return False
    return up.view_link(at_s).overdue_s >= min(STALL_S, request.deadline_s)


def _awaits_only_small_responses(peer: Peer) -> bool:
    """Whether a route is busy with attempts that will not measure its downlink, such as another
    model's.
    """
    least_bytes = peer.connection.estimate.response_bytes / 2
    return bool(peer.attempts) and all(
        each.estimate.response_bytes < least_bytes for each in peer.attempts.values()
    )


def _is_unreachable(attempt: Attempt, peer: Peer | None) -> bool:
    return attempt.plan.top > DEVICE and (peer is None or not peer.connection.takes_work)


def _estimate_reserve_s(attempt: Attempt, peer: Peer | None) -> float:
    if peer is None or attempt.plan.top == DEVICE:
        return 0.0
    return estimate_reserve_s(peer.connection.estimate.congestion)


def _is_stale(attempt: Attempt, peer: Peer | None, at_s: float) -> bool:
    if peer is None or attempt.plan.top == DEVICE or not peer.connection.num_others:
        return False
    request = attempt.request
    return is_stale(
        peer.connection.estimate.congestion, request.due_at_s - at_s, request.deadline_s
    )


def _is_needless_risk(attempt: Attempt, peer: Peer | None, at_s: float) -> bool:
    if peer is None or not is_needless_risk(
        peer.connection.estimate.congestion, attempt.estimate, attempt.request.due_at_s
    ):
        return False
    return not _may_try_anyway(attempt, peer, at_s)


def _should_go_first(risky: Attempt, later: DeviceRequest) -> bool:
    """Whether an attempt that is barely on time gets the credit, although a later request might be
    safe.
    """
    return risky.request.overtakes(later) and risky.estimate.expected_at_s <= risky.request.due_at_s


def _may_try_anyway(attempt: Attempt, peer: Peer | None, at_s: float) -> bool:
    """Whether a machine with a credit gets an attempt that seems too late, because the estimate may
    be wrong.

    A server does if it has nothing else of the tenant, or if its backlog includes other tenants,
    for which the attempt need not wait.
    """
    if (
        peer is None
        or attempt.plan.top == DEVICE
        or any(node.tenants for node in peer.connection.last_telemetry)
    ):
        return True
    return not _select_ahead(peer.attempts.values(), attempt.request, at_s)


def _select_scanned(queue: list[DeviceRequest]) -> list[DeviceRequest]:
    """The oldest and the newest requests that can be on time, the oldest late ones, and the first
    that waits for each machine.
    """
    if len(queue) <= NUM_LATE_SCANNED:
        return queue
    end = bisect_left(queue, (True, -math.inf, 0), key=_PRIORITY)  # the late requests begin here
    if end <= 2 * NUM_SCANNED:
        return queue[: end + NUM_LATE_SCANNED]

    machines = [
        (each.options[0].route, each.options[0].plan.top) if each.options else None
        for each in queue[:end]
    ]
    around_end = range(end - NUM_SCANNED, min(len(queue), end + NUM_LATE_SCANNED))
    return [
        queue[index]
        for index in sorted({*range(NUM_SCANNED), *around_end, *map(machines.index, set(machines))})
    ]


def _select_ahead(attempts: Iterable[Attempt], request: Request, at_s: float) -> list[Attempt]:
    """The attempts behind which a request would queue on their machine."""
    ahead = []
    for attempt in attempts:
        other = attempt.request
        is_as_urgent = at_s < other.due_at_s and not request.overtakes(other)
        if request.is_late or (
            other.tenant == request.tenant and is_as_urgent and not other.is_late
        ):
            ahead.append(attempt)
    return ahead
