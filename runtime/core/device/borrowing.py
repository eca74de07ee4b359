"""The choice of a neighbour for a request, as its route in place of a server's.

A neighbour's time is no cheaper than the device's own, and it gives work back whenever it needs its
workers. So it is the route only where it pays:

1. The server cannot safely answer with the full model, because it is lost, busy or far.
2. The neighbour can finish one of the allowed variants on time.
3. It would finish the most accurate of those sooner than the server, and than the device.

The policy then sees the neighbour as the edge, and decides as on any other route. Late work is
never sent to a neighbour, where it would be in the way of requests that can still be on time.
"""

from __future__ import annotations

import math
from collections.abc import Container

from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.core.device.backups import list_backup_decisions
from drlctl.runtime.core.device.degradation import LossLimiter
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.estimator import NOTHING_AHEAD, WorkAhead
from drlctl.runtime.core.latency import SAFETY_SHARE, is_safe
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import Plan
from drlctl.runtime.core.peers.neighbours import has_version
from drlctl.runtime.core.peers.table import Peer
from drlctl.runtime.core.request import Attempt
from drlctl.runtime.messages.common import LossLevel

# The tuning constants are judgements, and do not come from measurements.
WANTED_S = 20.0
"""Neighbours get heartbeats in every period for this long after a request had no safe server."""
RESTING_S = 5.0
"""The time between two heartbeats to a neighbour while the servers suffice.

It is enough to know its speed and its models. An old backlog costs only one refusal.
"""
TIE_SHARE = SAFETY_SHARE / 2
"""Neighbours whose responses differ by less than this share of the deadline count as equal.

Otherwise all devices would rush to the one that is a little faster.
"""


class Borrowing:
    """Finds the neighbour that should get a request."""

    def __init__(self, node: NodeMachine, limiter: LossLimiter) -> None:
        self._node = node
        self._limiter = limiter
        self._wanted_until_s = -math.inf
        self._plans: dict[tuple[str, Allowance, LossLevel], list[tuple[Plan, Plan]]] = {}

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
        exact_s = self._estimate_s(request, plans[0][1], server, at_s, ahead)
        if is_safe(exact_s, left_s, request.deadline_s):
            return None

        self._wanted_until_s = at_s + WANTED_S
        for local, offload in plans:
            neighbour, latency_s = self.find_soonest(request, offload, at_s)
            if is_safe(latency_s, left_s, request.deadline_s):
                on_server_s = self._estimate_s(request, offload, server, at_s, ahead)
                on_device_s = self._estimate_s(request, local, None, at_s, ahead)
                return neighbour if latency_s < min(on_server_s, on_device_s) else None
        return None

    def find_soonest(
        self, request: DeviceRequest, plan: Plan, at_s: float, tried: Container[bytes | None] = ()
    ) -> tuple[Peer | None, float]:
        """The neighbour that would answer a plan first, and its latency; inf without one."""
        best, best_s = None, math.inf
        for peer in self._node.peers.neighbours.values():
            if peer.name not in tried and not peer.breakers.avoids("edge", at_s):
                latency_s = self._estimate_s(request, plan, peer, at_s)
                if latency_s < best_s - TIE_SHARE * request.deadline_s:
                    best, best_s = peer, latency_s
        return best, best_s

    def choose_rest_s(self, rest_s: float, least_s: float, at_s: float) -> float:
        """The time between heartbeats to neighbours.

        `rest_s` is that for servers, and `least_s` the shortest that the traffic budget allows.
        """
        return least_s if at_s < self._wanted_until_s else max(rest_s, RESTING_S)

    def _estimate_s(
        self,
        request: DeviceRequest,
        plan: Plan,
        peer: Peer | None,
        at_s: float,
        ahead: WorkAhead = NOTHING_AHEAD,
    ) -> float:
        """The latency of a plan on a route; inf if the plan needs a peer that is of no use."""
        if plan.top and (peer is None or not _can_compute(peer, request)):
            return math.inf
        if peer is not None and peer.connection.leads_to_cloud:
            plan = request.hosted.plan(replace(plan.decision, cuts=(0, 0)))
        estimate = self._node.pipeline.estimator.update(Attempt(request, plan), peer, at_s, ahead)
        return estimate.expected_at_s - at_s

    def _list_plans(self, request: DeviceRequest) -> list[tuple[Plan, Plan]]:
        """Each allowed variant on the device and as a whole offload, the most accurate first."""
        hosted = request.hosted
        max_loss = self._limiter.find_max_loss(request)
        key = hosted.key, hosted.allowance, max_loss
        if key not in self._plans:
            self._plans[key] = [
                (hosted.plan(each), hosted.plan(replace(each, cuts=(0, each.cuts[1]))))
                for each in list_backup_decisions(hosted.manifest, hosted.allowance, max_loss)
            ]
        return self._plans[key]


def _can_compute(peer: Peer, request: DeviceRequest) -> bool:
    """Whether a peer takes work, and has the request's version of the model."""
    up = peer.connection
    if not (up.takes_work and up.last_telemetry):
        return False
    return has_version(up.last_telemetry[0], request.hosted.manifest.model, request.hosted.version)
