"""The dispatcher of a device, which schedules its requests.

It chooses when a request gets its decision and when an attempt starts. Where the first attempt
runs is up to the policy.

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
   link (late_throttle.py).
5. No attempt takes the time that the device keeps for backups (safety_net.py).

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
from drlctl.runtime.core.device import late_throttle
from drlctl.runtime.core.device.backups import Backups
from drlctl.runtime.core.device.borrowing import Borrowing
from drlctl.runtime.core.device.lag_guard import LagGuard, is_long_lag
from drlctl.runtime.core.device.ledger import Ledger
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.device.safety_net import SafetyNet
from drlctl.runtime.core.estimator import WorkAhead
from drlctl.runtime.core.latency import STALL_S, is_device_fast_enough, is_safe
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

# The tuning constants are judgements, and do not come from measurements.
LAST_SHARE = 0.1
"""With this share of its deadline left, a request is decided even without a credit.

Until then it keeps the choice of the machine that becomes free first. The last tenth leaves a fast
machine time for one try.
"""
LONG_OUTAGE_S = 30.0
"""No request waits for a server that has been silent for longer than this.

A restart or a handover is over sooner, so requests can wait it out. After that the server is
probably gone, and the device should try them itself.
"""
NUM_SCANNED = 16
"""The number of requests at each end of a long queue that compete for a credit.

It bounds the work for each event, because each of them may need a new estimate. The ends matter
most: they have the oldest request that is safe, and the newest.
"""
NUM_LATE_SCANNED = 4
"""The number of late requests, oldest first, that compete for a credit.

It is small because in overload most of the queue is late, and each event would scan all of it.
"""

UNREACHABLE = Failed("peer_lost", "the device reaches no upstream node")
_PRIORITY = attrgetter("is_late", "due_at_s", "request_id")

_KnownCredits = dict[tuple[Peer | None, int, bool, float, float], bool]
"""Remembers which machines have a credit, during one scan of a tenant's queue.

The key is the peer, the tier, whether the request is late, its deadline, and its time to
encode. The entries hold only until an attempt starts.
"""


class Dispatcher:
    """Holds a device's waiting requests, and their timers."""

    def __init__(
        self,
        node: NodeMachine,
        backups: Backups,
        net: SafetyNet,
        ledger: Ledger,
        borrowing: Borrowing,
    ) -> None:
        self._borrowing = borrowing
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
        self.lag_guard = LagGuard()
        self._throttle = late_throttle.LateThrottle()
        self._node = node
        self._pipeline = node.pipeline
        self._backups = backups
        self._net = net
        self._ledger = ledger
        node.pipeline.may_send = self._is_within_limits

    # ------------------------------------------------------------ one request

    def admit(self, request: DeviceRequest, at_s: float) -> bool:
        """Whether the device's event loop has time for a new request."""
        if request.lag_s is None:
            return True
        if is_long_lag(request.lag_s, request.deadline_s):
            self._node.counters["waited_for_cpu"] += 1
        return self.lag_guard.admit(request.lag_s, request.deadline_s, at_s)

    def hold_undecided(self, request: DeviceRequest, at_s: float) -> bool:
        """Queue a request unless it can be decided now, and return whether it has to wait."""
        is_next = request.tenant not in self.queues and not request.caller.questions
        has_turn = is_next and not self._awaits_spare_cpu(request, at_s)
        if has_turn and self._may_decide(request, {}, at_s):
            return False

        self._enqueue(request, until_s=request.due_at_s - LAST_SHARE * request.deadline_s)
        return True

    def submit(self, request: DeviceRequest, attempt: Attempt, at_s: float) -> None:
        """Start the attempt that follows a request's decision, queue it, or refuse it."""
        peer = self._node.peers.find(attempt.route)
        estimate = attempt.estimate
        if not estimate.expected_at_s:  # the follower of a precedent has just been estimated
            self._pipeline.estimator.update(attempt, peer, at_s)
        left_s = request.due_at_s - at_s

        if self._needs_no_credit(attempt, at_s):
            self._start(request, attempt, peer, at_s)
        elif _is_unreachable(attempt, peer):
            self._pipeline.end(attempt, UNREACHABLE, at_s)
        elif estimate.least_s > left_s and self._node.spec.tenancy.admission:
            refusal = refuse_if_late(0.0, estimate.least_s, left_s)
            self._pipeline.refuse(attempt, TOO_LATE if refusal is None else refusal, at_s)
        elif request.keeps_place or self._may_skip_queue(request, attempt, peer, at_s):
            self._start(request, attempt, peer, at_s)
        else:
            ahead = self.sum_waiting(request, peer)
            self._pipeline.estimator.update(attempt, peer, at_s, ahead)
            request.risk_at_s = self._net.choose_risk_at_s(request, attempt, peer, at_s)
            self._await_credit(request, [attempt], at_s)

    def _needs_no_credit(self, attempt: Attempt, at_s: float) -> bool:
        """Whether an attempt stays on the device, and the device's own queue will admit it."""
        if attempt.plan.top > DEVICE:
            return False
        if not self._node.spec.tenancy.admission:
            return True
        fits = fits_queue(attempt.estimate, attempt.request.due_at_s, at_s)
        return fits and self._net.admits(attempt, at_s)

    def _may_skip_queue(
        self, request: DeviceRequest, attempt: Attempt, peer: Peer | None, at_s: float
    ) -> bool:
        """Whether a new attempt has a credit that no waiting or newer request should get."""
        if request.tenant in self.queues:
            return False
        if _is_stale(attempt, peer, at_s) or _is_needless_risk(attempt, peer, at_s):
            return False
        return self._may_start(request, attempt, peer, {}, at_s)

    def offer(self, request: DeviceRequest, options: Sequence[Attempt], at_s: float) -> None:
        """Start the fastest of a request's further attempts that is on time and has a credit.

        If there is none, the attempts for servers wait for a credit.
        """
        peers = self._node.peers
        self.forget(request)
        for option in options:
            self._pipeline.estimator.update(option, peers.find(option.route), at_s)

        for option in sorted(options, key=lambda each: each.estimate.expected_at_s):
            is_on_time = option.estimate.expected_at_s <= request.due_at_s
            if not is_on_time:
                continue
            peer = peers.find(option.route)
            is_backup = option.plan.top == DEVICE and self._net.admits(option, at_s)
            if is_backup or self._may_start(request, option, peer, {}, at_s):
                self._start(request, option, peer, at_s)
                return

        waiting = [
            option
            for option in options
            if option.plan.top > DEVICE and may_return(peers.find(option.route), at_s)
        ]
        self._await_credit(request, [*request.options, *waiting], at_s)

    def start_backup(self, request: DeviceRequest, at_s: float) -> None:
        """Start the backup of an insured request, unless it would be late. Offloads go on."""
        backup = self._net.make_backup(request, at_s)
        self._net.note_start(request, backup, at_s)
        if self._pipeline.estimator.update(backup, None, at_s).expected_at_s <= request.due_at_s:
            request.options = [each for each in request.options if each.plan.top > DEVICE]
            self._pipeline.start(backup, None, at_s)

    def forget(self, request: DeviceRequest) -> None:
        """Take a request out of its queue, and stop its timer."""
        self.timers.pop(request, None)
        queue = self.queues.get(request.tenant)
        if queue is not None and request in queue:
            queue.remove(request)
            if not queue:
                del self.queues[request.tenant]

    def note_end(self, request: DeviceRequest, end: Response | Failed, at_s: float) -> None:
        """Tell congestion control and the late throttle whether a request has met its deadline."""
        if request.is_late:
            return  # its miss was noted when it became late work
        if isinstance(end, Failed) and end.status == "bad_input":
            return
        if isinstance(end, Failed) or at_s > request.due_at_s:
            self.note_miss(at_s)
            return

        for peer in self._node.peers.routes:
            add_verdict(peer.connection.estimate.congestion, is_miss=False)
        if request.computed is not None and request.computed.answered_at_s:
            late_throttle.note_timely_response(self._throttle, at_s)

    def note_miss(self, at_s: float) -> None:
        """After a missed deadline, hold late work back and test the unused links again."""
        late_throttle.note_miss(self._throttle, at_s)
        for peer in self._node.peers.routes:
            up = peer.connection
            add_verdict(up.estimate.congestion, is_miss=True)
            if not peer.attempts and not up.list_transfers():
                backlog_s = next((server.backlog_s for server in up.servers.values()), 0.0)
                # The ping is due just after now, so it goes out with the next Tick.
                heartbeat.retest(up.heartbeat, up.estimate, backlog_s, at_s + ROUNDING_S)
            elif _awaits_only_small_responses(peer):
                doubt_downlink(up.estimate, at_s)

    def _await_credit(self, request: DeviceRequest, options: list[Attempt], at_s: float) -> None:
        """Queue a request until it is at risk, or until it is too late for one of its options."""
        request.options = [option for option in options if at_s < self._find_last_start_s(option)]
        if request.options:
            last_starts_s = map(self._find_last_start_s, request.options)
            self._enqueue(request, until_s=min(request.risk_at_s, *last_starts_s))
        else:
            self.timers[request] = request.risk_at_s

    def _find_last_start_s(self, attempt: Attempt) -> float:
        """The last moment at which an attempt may start."""
        if self._node.spec.tenancy.admission:
            return attempt.request.due_at_s - attempt.estimate.least_s
        return attempt.request.due_at_s

    def _enqueue(self, request: DeviceRequest, until_s: float) -> None:
        insort(self.queues.setdefault(request.tenant, []), request, key=_PRIORITY)
        self.timers[request] = until_s

    def _start(
        self, request: DeviceRequest, attempt: Attempt, peer: Peer | None, at_s: float
    ) -> None:
        """Start an attempt, and drop the other options. An offload gets a timer for its risk."""
        request.options = []
        request.risk_at_s = math.inf
        server = peer if attempt.plan.top > DEVICE else None
        if server is not None and (obstacle := self._find_obstacle(server)) is not None:
            request.attempts.append(attempt)
            self._pipeline.end(attempt, obstacle, at_s)
            return

        self._net.note_start(request, attempt, at_s)
        if server is not None:
            request.risk_at_s = self._net.choose_risk_at_s(request, attempt, peer, at_s)
            self.timers[request] = request.risk_at_s
            num_others = server.connection.num_others
            late_throttle.note_offload(
                self._throttle,
                attempt.estimate,
                request.deadline_s,
                request.is_late,
                num_others,
                at_s,
            )

        self._pipeline.start(attempt, peer, at_s)

    def _find_obstacle(self, peer: Peer) -> Failed | None:
        """Why nothing can be sent to this server now; None if it can."""
        if self._ledger.has_prices and is_used_up(self._ledger.balance.traffic):
            return Failed("overload", "the device has used up goals.traffic_bytes for now")
        if not peer.connection.takes_work:
            return UNREACHABLE
        return None

    def _is_within_limits(self, attempt: Attempt) -> bool:
        """Whether the owner's limits, which may have changed since the decision, allow sending."""
        request = attempt.request
        assert isinstance(request, DeviceRequest)
        decision = attempt.plan.decision
        limit = self._node.limits.find_max_similarity(request.tenant)
        if limit < 1 and request.hosted.manifest.get_similarity(decision) > limit:
            return False
        if request.submit.decision is not None:
            return True  # a client's own decision may be lossy
        return request.hosted.classify(decision) < LossLevel.FORBIDDEN

    # ------------------------------------------------------------ all waiting requests

    def advance(self, at_s: float) -> DeviceRequest | None:
        """Start the waiting attempts that have credits, until an undecided request gets one.

        Returns:
            That request, or None if no credit is left to give. Call again once it is decided.
        """
        self.retry_at_s = math.inf
        # The queues go in the order of priority, because tenants share the credits for late work.
        for queue in sorted(self.queues.values(), key=lambda each: _PRIORITY(each[0])):
            while queue:
                picked = self._pick(queue, at_s)
                if picked is None:
                    break

                request, option = picked
                self.forget(request)
                if option is None:
                    return request
                self._start(request, option, self._node.peers.find(option.route), at_s)
        return None

    def _pick(
        self, queue: list[DeviceRequest], at_s: float
    ) -> tuple[DeviceRequest, Attempt | None] | None:
        """Pick the oldest request that is safe, or else the newest that might be on time.

        Returns:
            The request and the option to start, which is None if the request is undecided.
            None if no request can use a credit.
        """
        known: _KnownCredits = {}
        risky: tuple[DeviceRequest, Attempt] | None = None
        for request in _select_scanned(queue):
            if risky is not None and _should_go_first(risky[1], request):
                break
            if self._awaits_spare_cpu(request, at_s):
                break
            if request.caller.questions:  # the client's pending decision may take the credit
                continue
            if request.first is None and self._may_decide(request, known, at_s):
                return request, None

            option, starts_now = self._choose_option(request, known, at_s)
            if starts_now:
                return request, option
            if option is not None:
                risky = request, option
        return risky

    def _choose_option(
        self, request: DeviceRequest, known: _KnownCredits, at_s: float
    ) -> tuple[Attempt | None, bool]:
        """Choose which of a request's waiting attempts could take a credit.

        Returns:
            The attempt, if there is one, and whether it should start now. If not, it is risky, and
            should start only if no better request is waiting.
        """
        risky = None
        for option in request.options:
            peer = self._node.peers.find(option.route)
            if option is request.first and _is_unreachable(option, peer):
                return option, True  # it fails at once, so that the request can go elsewhere

            may_start = self._may_start(request, option, peer, known, at_s)
            if not may_start or _is_stale(option, peer, at_s):
                continue

            self._pipeline.estimator.update(option, peer, at_s)
            if _is_safe_to_start(option, peer, at_s):
                return option, True
            if _is_worth_the_risk(option, peer, at_s):
                risky = option
        return risky, False

    def sum_waiting(self, request: DeviceRequest, peer: Peer | None) -> WorkAhead:
        """Sum the work of the offloads that wait ahead of a request, for the device and a route.

        Offloads that are expected to miss their deadlines do not count.
        """
        ahead = WorkAhead()
        queue = self.queues.get(request.tenant, [])
        position = bisect_right(queue, _PRIORITY(request), key=_PRIORITY)
        for other in queue[:position]:
            if not other.options:
                continue
            option = other.options[0]
            estimate = option.estimate
            if option.plan.top == DEVICE or estimate.expected_at_s > other.due_at_s:
                continue
            if request.deadline_s < other.deadline_s and request.overtakes(other):
                continue

            ahead.device_s += estimate.local_s
            if peer is not None and option.route in (None, peer.connection.name):
                ahead.uplink_bytes += estimate.uplink_bytes
                ahead.edge_s += estimate.edge_load_s
                ahead.cloud_s += estimate.cloud_load_s

        ahead.device_s /= self._node.scheduler.pool.num_workers
        return ahead

    def estimate_device_wait_s(self, request: DeviceRequest, at_s: float) -> float:
        """The device's backlog before a request, with its stages of the offloads that wait."""
        waiting_s = self.sum_waiting(request, None).device_s if self.queues else 0.0
        return self._node.scheduler.estimate_wait_s(request, at_s) + waiting_s

    def find_neighbour(
        self, request: DeviceRequest, server: Peer | None, at_s: float
    ) -> Peer | None:
        """The neighbour that a request should take in place of this server; None for none."""
        if not self._node.peers.neighbours:
            return None
        return self._borrowing.choose(request, server, at_s, self.sum_waiting(request, server))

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
        until_s = self.lag_guard.saturated_until_s
        if not request.is_late or at_s >= until_s:
            return False
        self._retry_by(until_s)
        return True

    def _may_decide(self, request: DeviceRequest, known: _KnownCredits, at_s: float) -> bool:
        """Whether any machine has a credit for a request.

        The device's credit counts only if the device is fast enough, or if no server may return.
        """
        routes = self._node.peers.routes
        for peer in routes:
            for tier in peer.connection.servers:
                if self._has_credit(request, peer, TIERS.index(tier), known, at_s):
                    return True

        if self.find_neighbour(request, self._node.peers.upstream, at_s) is not None:
            return True
        if not self._has_credit(request, None, DEVICE, known, at_s):
            return False
        if not any(may_return(peer, at_s) for peer in routes):
            return True

        backup_s = self._backups.estimate_fastest_s(request, at_s)
        has_server = any(peer.connection.takes_work for peer in routes)
        if not has_server and not self._backups.has_any(request):
            return True  # it fails at once, so that its client can do something else

        left_s = request.due_at_s - at_s
        return is_device_fast_enough(backup_s, left_s, request.deadline_s, has_server=has_server)

    def _may_start(
        self,
        request: DeviceRequest,
        attempt: Attempt,
        peer: Peer | None,
        known: _KnownCredits,
        at_s: float,
    ) -> bool:
        """Whether an attempt's last machine has a credit, and the net and the throttle agree."""
        if not self._net.admits(attempt, at_s):
            return False
        if attempt.plan.top == DEVICE:
            return self._has_credit(request, None, DEVICE, known, at_s)
        if peer is None:
            return False
        if request.is_late and not self._may_send_late(attempt, peer, at_s):
            return False
        return self._has_credit(request, peer, attempt.plan.top, known, at_s)

    def _may_send_late(self, attempt: Attempt, peer: Peer, at_s: float) -> bool:
        """Whether late work may use the link now. If it is throttled, a timer is set."""
        late_throttle.note_contention(self._throttle, peer.connection.contended_at_s)
        open_at_s = late_throttle.find_open_at_s(self._throttle, attempt.estimate.link_s)
        if at_s < open_at_s:
            self._retry_by(open_at_s)
            return False
        if not late_throttle.is_protecting(self._throttle, at_s):
            return True

        # Beside requests that can be on time, only one late attempt goes, and only on an idle link.
        if peer.connection.is_congested or peer.connection.view_link(at_s).outstanding_bytes:
            return False
        return not any(other.request.is_late for other in peer.attempts.values())

    def _has_credit(
        self,
        request: DeviceRequest,
        peer: Peer | None,
        tier: int,
        known: _KnownCredits,
        at_s: float,
    ) -> bool:
        """Whether a tier of a route has a credit for a request. No peer stands for the device."""
        if peer is not None:
            up = peer.connection
            if self._awaits_downlink(peer, at_s) or _is_link_stuck(up, request, at_s):
                return False
            if not peer.attempts and not up.is_congested:
                return up.takes_work

        key = peer, tier, request.is_late, request.deadline_s, self._net.estimate_lead_s(request)
        if key not in known:
            if peer is None:
                known[key] = self._has_idle_worker(request, at_s)
            else:
                known[key] = self._has_open_window(request, peer, tier, at_s)
        return known[key]

    def _awaits_downlink(self, peer: Peer, at_s: float) -> bool:
        """Whether the responses of abandoned attempts may still fill the downlink.

        If so, a timer is set.
        """
        until_s = peer.connection.estimate.abandoned_until_s
        if at_s >= until_s:
            return False
        self._retry_by(until_s)
        return True

    def _has_idle_worker(self, request: DeviceRequest, at_s: float) -> bool:
        """Whether the device's workers and batches have a free place for a request."""
        scheduler = self._pipeline.scheduler
        capacity = scheduler.capacities.find(request.hosted)
        num_ahead = len(_select_ahead(scheduler.list_own(), request, at_s))
        return num_ahead < capacity.num_workers * capacity.max_batch

    def _has_open_window(self, request: DeviceRequest, peer: Peer, tier: int, at_s: float) -> bool:
        """Whether a server, the downlink and the uplink all have room for one more attempt."""
        up = peer.connection
        if not up.takes_work:
            return False

        ahead = _select_ahead(peer.attempts.values(), request, at_s)
        if up.is_congested and not self._fits_congested_link(up, len(ahead), at_s):
            self.link_full_at_s = at_s
            return False
        if not ahead:
            return True

        server_share = sum([each.estimate.window_share for each in ahead if each.plan.top == tier])
        if server_share >= 1:
            return False
        downlink_share = sum([each.estimate.link_share for each in ahead])
        if downlink_share >= 1:
            return False
        return self._has_uplink_room(request, up, ahead, at_s)

    def _has_uplink_room(
        self, request: DeviceRequest, up: Connection, ahead: list[Attempt], at_s: float
    ) -> bool:
        """Whether the uplink is about to run out of data, and no acknowledgement is overdue.

        If it still has too much to send, a timer is set.
        """
        link = up.view_link(at_s)
        # With a partitioned model, the device computes its part of the next attempt while the link
        # is still busy. An insured request may also have to encode its input.
        local_s = max([each.estimate.local_s for each in ahead])
        local_s = max(local_s, self._net.estimate_lead_s(request))
        wait_s = link.outstanding_bytes / link.rate_bytes_per_s - local_s
        lead_s = compute_lead_s(up.estimate)
        if wait_s > lead_s:
            self.link_full_at_s = at_s
            self._retry_by(at_s + wait_s - lead_s / 2)
        return wait_s <= lead_s and link.overdue_s < STALL_S

    def _fits_congested_link(self, up: Connection, num_ahead: int, at_s: float) -> bool:
        """Whether congestion control allows one more attempt. During a pause, a timer is set."""
        congestion = up.estimate.congestion
        if up.num_others and at_s < congestion.paused_until_s:
            self._retry_by(congestion.paused_until_s)
            return False

        # A cancelled upload still takes room.
        num_in_flight = max(num_ahead, len(up.list_transfers()))
        return fits_window(congestion, num_in_flight, up.num_others)

    def _retry_by(self, at_s: float) -> None:
        """Make sure that the waiting requests are scanned again by this time."""
        self.retry_at_s = min(self.retry_at_s, at_s)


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
    """Whether a route is busy only with attempts whose responses will not measure its downlink.

    They may be those of another model, for example.
    """
    least_bytes = peer.connection.estimate.response_bytes / 2
    return bool(peer.attempts) and all(
        each.estimate.response_bytes < least_bytes for each in peer.attempts.values()
    )


def _is_unreachable(attempt: Attempt, peer: Peer | None) -> bool:
    return attempt.plan.top > DEVICE and (peer is None or not peer.connection.takes_work)


def _is_safe_to_start(attempt: Attempt, peer: Peer | None, at_s: float) -> bool:
    """Whether an attempt is on time even with the usual error of its route's estimates."""
    request = attempt.request
    expected_at_s = attempt.estimate.expected_at_s
    reserve_s = 0.0
    if peer is not None and attempt.plan.top > DEVICE:
        reserve_s = estimate_reserve_s(peer.connection.estimate.congestion)

    has_reserve = expected_at_s + reserve_s <= request.due_at_s
    left_s = request.due_at_s - at_s
    return has_reserve and is_safe(expected_at_s - at_s, left_s, request.deadline_s)


def _is_worth_the_risk(attempt: Attempt, peer: Peer | None, at_s: float) -> bool:
    """Whether an attempt that is not safe should get a credit that no safe one takes."""
    seems_on_time = attempt.estimate.expected_at_s <= attempt.request.due_at_s
    may_be_on_time = seems_on_time or _may_try_anyway(attempt, peer, at_s)
    return may_be_on_time and not _is_needless_risk(attempt, peer, at_s)


def _is_stale(attempt: Attempt, peer: Peer | None, at_s: float) -> bool:
    """Whether an attempt has waited so long that a newer one should get the congested link."""
    if peer is None or attempt.plan.top == DEVICE or not peer.connection.num_others:
        return False
    request = attempt.request
    congestion = peer.connection.estimate.congestion
    return is_stale(congestion, request.due_at_s - at_s, request.deadline_s)


def _is_needless_risk(attempt: Attempt, peer: Peer | None, at_s: float) -> bool:
    """Whether an attempt is barely on time, on an overloaded route that stays busy without it."""
    if peer is None:
        return False
    congestion = peer.connection.estimate.congestion
    is_needless = is_needless_risk(congestion, attempt.estimate, attempt.request.due_at_s)
    return is_needless and not _may_try_anyway(attempt, peer, at_s)


def _should_go_first(risky: Attempt, later: DeviceRequest) -> bool:
    """Whether a risky attempt gets the credit, although a later request might be safe."""
    if later.is_late:
        return True
    return risky.request.overtakes(later) and risky.estimate.expected_at_s <= risky.request.due_at_s


def _may_try_anyway(attempt: Attempt, peer: Peer | None, at_s: float) -> bool:
    """Whether an attempt that seems too late is tried anyway, because the estimate may be wrong.

    The device always tries it. A server does if it has nothing else of the tenant, or if its
    backlog includes other tenants, for which the attempt need not wait.
    """
    if peer is None or attempt.plan.top == DEVICE:
        return True
    if any(server.tenants for server in peer.connection.last_telemetry):
        return True
    return not _select_ahead(peer.attempts.values(), attempt.request, at_s)


def _select_scanned(queue: list[DeviceRequest]) -> list[DeviceRequest]:
    """The requests of a queue that compete for a credit, in the order of the queue.

    Of a long queue, these are the oldest and the newest requests that can be on time, the oldest
    late ones, and the first that waits for each machine.
    """
    if len(queue) <= NUM_LATE_SCANNED:
        return queue
    first_late = bisect_left(queue, (True, -math.inf, 0), key=_PRIORITY)
    if first_late <= 2 * NUM_SCANNED:
        return queue[: first_late + NUM_LATE_SCANNED]

    oldest = range(NUM_SCANNED)
    newest_and_late = range(
        first_late - NUM_SCANNED, min(len(queue), first_late + NUM_LATE_SCANNED)
    )
    machines = [
        (request.options[0].route, request.options[0].plan.top) if request.options else None
        for request in queue[:first_late]
    ]
    first_for_each_machine = map(machines.index, set(machines))
    return [queue[index] for index in sorted({*oldest, *newest_and_late, *first_for_each_machine})]


def _select_ahead(attempts: Iterable[Attempt], request: Request, at_s: float) -> list[Attempt]:
    """The attempts behind which a request would queue on their machine."""
    if request.is_late:
        return list(attempts)

    ahead = []
    for attempt in attempts:
        other = attempt.request
        can_be_on_time = at_s < other.due_at_s and not other.is_late
        if can_be_on_time and other.tenant == request.tenant and not request.overtakes(other):
            ahead.append(attempt)
    return ahead
