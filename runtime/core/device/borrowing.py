"""The choice of a neighbour for a request, as its route in place of a server's.

A neighbour's time is no cheaper than the device's own, and it gives work back whenever it needs its
workers. So it is the route only where it pays:

1. The server cannot safely answer with the full model, because it is lost, busy or far.
2. The neighbour can finish a more accurate variant on time than the device, which has a backlog.
   For the same variant, it must be the faster machine.
3. It would finish that variant sooner than the server.

The policy then sees the neighbour as the edge, and decides as on any other route. Late work is
never sent to a neighbour, where it would be in the way of requests that can still be on time.
"""

from __future__ import annotations

import math
from collections.abc import Container, Sequence
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.core.device.backups import list_backup_decisions
from drlctl.runtime.core.device.degradation import LossLimiter
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.device.safety_net import SafetyNet, find_last_delivery_s
from drlctl.runtime.core.estimator import NOTHING_AHEAD, WorkAhead
from drlctl.runtime.core.latency import SAFETY_SHARE, is_safe
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import DEVICE, HostedModel, Plan
from drlctl.runtime.core.peers.heartbeat import hurry
from drlctl.runtime.core.peers.neighbours import has_version
from drlctl.runtime.core.peers.table import Peer
from drlctl.runtime.core.request import Attempt
from drlctl.runtime.messages.common import LossLevel
from drlctl.runtime.transport.codecs.video import CAMERA

# The tuning constants are judgements, and do not come from measurements.
WANTED_S = 20.0
"""The device wants to borrow for this long after a request had no safe server."""
WANTED_PERIOD_S = 0.5
"""The time between two heartbeats to a neighbour meanwhile.

A lender announces its changes unasked, so heartbeats only keep that going, and show its loss.
"""
RESTING_S = 5.0
"""The time between two heartbeats to a neighbour while the servers suffice.

It is enough to know its speed and its models. An old backlog costs only one refusal.
"""
FASTER_SHARE = 0.8
"""A neighbour is the faster machine if it needs less than this share of the device's time.

Equal devices seem to differ by a few percent, for which nobody should spend a neighbour's time.
"""
TIE_SHARE = SAFETY_SHARE / 2
"""Neighbours whose responses differ by less than this share of the deadline count as equal.

Otherwise all devices would rush to the one that is a little faster.
"""

_Ladders = dict[tuple[Allowance, LossLevel], list[tuple[Plan, Plan]]]
"""The result of `_list_plans` for one version of a model, under each limit on losses."""


class Borrowing:
    """Finds the neighbour that should get a request."""

    def __init__(self, node: NodeMachine, limiter: LossLimiter, net: SafetyNet) -> None:
        self._node = node
        self._net = net
        self._limiter = limiter
        self._wanted_until_s = -math.inf
        self._ladders = WeakKeyDictionary[HostedModel, _Ladders]()

    def choose(
        self,
        request: DeviceRequest,
        server: Peer | None,
        at_s: float,
        ahead: WorkAhead = NOTHING_AHEAD,
    ) -> Peer | None:
        """The neighbour that pays for a request; None if there is none.

        `server` is the route that it would take otherwise, behind the work `ahead`.
        """
        if request.is_late:
            return None
        plans = self._list_plans(request)
        left_s = request.due_at_s - at_s
        exact_s = self._estimate_on_server_s(request, plans[0][1], server, at_s, ahead)
        if is_safe(exact_s, left_s, request.deadline_s):
            return None

        self._want(at_s)
        for local, offload in plans:
            borrowed = self._find_soonest(request, offload, at_s)
            if borrowed is None:
                return None

            own = Attempt(request, local)
            own_s = self._node.pipeline.estimator.update(own, None, at_s, ahead).local_s
            can_stay = self._can_stay(own, at_s)
            limit_at_s = at_s + FASTER_SHARE * own_s if can_stay else math.inf
            on_server_s = self._estimate_on_server_s(request, offload, server, at_s, ahead)
            limit_at_s = min(limit_at_s, at_s + on_server_s, find_last_delivery_s(request))
            if borrowed.estimate.expected_at_s < limit_at_s:
                return self._node.peers.find(borrowed.route)

            # A cheaper variant would gain little over the backup, and block a whole neighbour.
            is_only_busy = borrowed.estimate.least_s < request.deadline_s
            if can_stay or on_server_s < left_s or (is_only_busy and request.claim is not None):
                return None
        return None

    def _want(self, at_s: float) -> None:
        """Keep the neighbours' reports current from now on."""
        if at_s >= self._wanted_until_s:
            for peer in self._node.peers.neighbours.values():
                hurry(peer.connection.heartbeat, at_s)
        self._wanted_until_s = at_s + WANTED_S

    def _can_stay(self, own: Attempt, at_s: float) -> bool:
        """Whether the device can finish an estimated attempt on time, and keep its reserve."""
        request = own.request
        assert isinstance(request, DeviceRequest)
        latency_s = own.estimate.expected_at_s - at_s
        if self._node.is_sick or not is_safe(
            latency_s, request.due_at_s - at_s, request.deadline_s
        ):
            return False
        return self._net.admits(own, at_s)

    def list_retries(
        self, request: DeviceRequest, tried: Sequence[Attempt], at_s: float
    ) -> list[Attempt]:
        """The decided offload on one more neighbour, if all its offloads have failed in time."""
        offloads = [each for each in (*tried, *request.options) if each.plan.top > DEVICE]
        if request.is_late or any(each.state != "ended" for each in offloads):
            return []

        decision = tried[0].plan.decision
        cuts = decision.cuts[0], request.hosted.manifest.end(decision)
        plan = request.hosted.plan(replace(decision, cuts=cuts))
        retry = self._find_soonest(request, plan, at_s, [each.route for each in offloads])
        if retry is None or retry.estimate.expected_at_s > find_last_delivery_s(request):
            return []
        return [retry]

    def _find_soonest(
        self, request: DeviceRequest, plan: Plan, at_s: float, asked: Container[bytes | None] = ()
    ) -> Attempt | None:
        """An estimated attempt on the neighbour that would answer first; None if none can."""
        best, best_at_s = None, math.inf
        for peer in self._node.peers.neighbours.values():
            is_avoided = peer.name in asked or peer.breakers.avoids("edge", at_s)
            if is_avoided or not _can_compute(peer, request) or _lacks_speed(peer, request):
                continue
            attempt = Attempt(request, plan, peer.name)
            expected_at_s = self._node.pipeline.estimator.update(attempt, peer, at_s).expected_at_s
            if expected_at_s < best_at_s - TIE_SHARE * request.deadline_s:
                best, best_at_s = attempt, expected_at_s
        return best

    def choose_rest_s(self, rest_s: float, least_s: float, at_s: float) -> float:
        """The time between heartbeats to neighbours.

        `rest_s` is that for servers, and `least_s` the shortest that the traffic budget allows.
        """
        if at_s < self._wanted_until_s:
            return max(least_s, WANTED_PERIOD_S)
        return max(rest_s, RESTING_S)

    def _estimate_on_server_s(
        self, request: DeviceRequest, plan: Plan, peer: Peer | None, at_s: float, ahead: WorkAhead
    ) -> float:
        """The latency of an offload to a server; inf without one that can compute it."""
        if peer is None or not _can_compute(peer, request):
            return math.inf

        decision = plan.decision
        if peer.connection.leads_to_cloud:
            decision = replace(decision, cuts=(0, 0))
        if request.video is not None:  # it stands for the plain input where packets cannot go
            decision = replace(decision, codec=CAMERA)
        attempt = Attempt(request, request.hosted.plan(decision))
        return self._node.pipeline.estimator.update(attempt, peer, at_s, ahead).expected_at_s - at_s

    def _list_plans(self, request: DeviceRequest) -> list[tuple[Plan, Plan]]:
        """Each allowed variant on the device and as a whole offload, the most accurate first."""
        hosted = request.hosted
        ladders = self._ladders.setdefault(hosted, {})
        key = hosted.allowance, self._limiter.find_max_loss(request)
        if key not in ladders:
            ladders[key] = [
                (hosted.plan(each), hosted.plan(replace(each, cuts=(0, each.cuts[1]))))
                for each in list_backup_decisions(hosted.manifest, *key)
            ]
        return ladders[key]


def _can_compute(peer: Peer, request: DeviceRequest) -> bool:
    """Whether a peer takes work, and has the request's version of the model."""
    up = peer.connection
    if not (up.takes_work and up.last_telemetry):
        return False
    return has_version(up.last_telemetry[0], request.hosted.manifest.model, request.hosted.version)


def _lacks_speed(peer: Peer, request: DeviceRequest) -> bool:
    """Whether a peer has yet to measure the model. It would seem as fast as the model's builder."""
    node = peer.connection.last_telemetry[0]
    has_fixed_times = not node.capacities
    return not has_fixed_times and request.hosted.version not in node.speeds
