"""The one estimate of an attempt's latency.

Credits, hedging, load shedding, time budgets and the backlogs that a policy sees all use it.

    this node's queue --> its stages --> link --> edge's queue --> its stages --> wan --> cloud's queue --> its stages --> back

A server's report is one link delay old when it arrives, so both directions of a link are counted
before the queue behind it.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from drlctl.runtime.core.latency import (
    Estimate,
    compute_surplus_s,
    compute_window_share,
    estimate_done_s,
)
from drlctl.runtime.core.node_spec import CLOUD, EDGE, NodeSpec
from drlctl.runtime.core.peers import link_estimate
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.table import Peer
from drlctl.runtime.core.queue.estimates import PayloadSizes, estimate_work
from drlctl.runtime.core.queue.scheduler import Scheduler
from drlctl.runtime.core.request import Attempt
from drlctl.runtime.messages import TIERS, LinkView
from drlctl.runtime.transport.frames import BytesOf
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S


class WorkAhead(msgspec.Struct):
    """Work for the device and a route that has not started yet, but will before a given request."""

    device_s: float = 0.0
    uplink_bytes: int = 0
    edge_s: float = 0.0
    cloud_s: float = 0.0


class ServerWork(msgspec.Struct, frozen=True):
    """An attempt's compute time on one server."""

    expected_s: float = 0.0
    least_s: float = 0.0
    busy_s: float = 0.0
    """Its time at full load, beside other jobs and in a batch."""
    load_s: float = 0.0
    """What it adds to the backlog."""


NOTHING_AHEAD = WorkAhead()
NO_WORK = ServerWork()
LARGE_RESPONSE_BYTES = 1 << 20
"""A larger response would block a slow downlink for too long to be simply tried."""
DOWNLINK_FACTOR = 2.0
"""For such a response, an unmeasured downlink is assumed to be this many times as fast as the
uplink.
"""


def assume_downlink(link: LinkView, response_bytes: int) -> LinkView:
    """The link, with an assumed sending time for a large response that no recent measurement
    covers.
    """
    if response_bytes <= max(LARGE_RESPONSE_BYTES, link.response_s and 2 * link.response_bytes):
        return link
    # A small response may have passed in a burst.
    is_measured = link.response_s and link.response_bytes > LARGE_RESPONSE_BYTES
    bytes_per_s = (
        link.response_bytes / link.response_s
        if is_measured
        else DOWNLINK_FACTOR * link.rate_bytes_per_s
    )
    return replace(link, response_bytes=response_bytes, response_s=response_bytes / bytes_per_s)


class Estimator:
    """Estimates attempts from a node's own queue, its measurements of links, and the reports of its
    peers.
    """

    def __init__(self, spec: NodeSpec, scheduler: Scheduler, bytes_of: BytesOf) -> None:
        self.sizes = PayloadSizes(bytes_of)
        self._scheduler = scheduler
        self._tier = TIERS.index(spec.tier)
        self._slowdowns = dict(zip(TIERS[self._tier + 1 :], spec.upstream_slowdowns, strict=False))

    def update(
        self, attempt: Attempt, peer: Peer | None, at_s: float, ahead: WorkAhead = NOTHING_AHEAD
    ) -> Estimate:
        """Estimate an attempt that starts now, and store the result in it.

        `peer`: its next server, if it has one.
        """
        request = attempt.request
        plan = attempt.plan
        estimate = attempt.estimate
        ready_s = estimate.local_s = estimate.least_s = 0.0
        if plan.has_stages[self._tier]:
            ready_s = self._estimate_own_stages_s(attempt, ahead, at_s)
        estimate.expected_at_s = at_s + ready_s
        if peer is None or plan.top == self._tier:
            return estimate

        up = peer.connection
        link = up.estimate
        has_wan = plan.top > self._tier + 1 and not up.leads_to_cloud
        estimate.uplink_bytes = self.sizes.estimate_bytes(
            request, plan.decision, plan.decision.cuts[self._tier]
        )
        estimate.wan_bytes = (
            self.sizes.estimate_bytes(request, plan.decision, plan.decision.cuts[1])
            if has_wan
            else 0
        )
        wan_delays_s = wan_s = 0.0
        if has_wan and up.links:
            wan_delays_s = 2 * up.links[0].delay_s
            wan_s = wan_delays_s + estimate.wan_bytes / max(
                up.links[0].rate_bytes_per_s, FLOOR_BYTES_PER_S
            )
        edge = self._estimate_server(attempt, up, EDGE) if plan.reference_s[EDGE] else NO_WORK
        cloud = self._estimate_server(attempt, up, CLOUD) if plan.reference_s[CLOUD] else NO_WORK
        estimate.edge_load_s = edge.load_s
        estimate.cloud_load_s = cloud.load_s
        load = peer.expect_load(request, at_s)
        response_bytes = self.sizes.estimate_response_bytes(request)
        uplink = assume_downlink(up.view_link(at_s), response_bytes)
        response_s = uplink.response_s and uplink.expect_response_s(response_bytes)

        sending_s = estimate.uplink_bytes / link.rate_bytes_per_s
        link_backlog_s = (uplink.outstanding_bytes + ahead.uplink_bytes) / link.rate_bytes_per_s
        arrives_s = estimate_done_s(ready_s, link_backlog_s, sending_s) + 2 * link.delay_s
        at_cloud_s = estimate_done_s(arrives_s, load.edge_s + ahead.edge_s, edge.expected_s) + wan_s
        estimate.arrives_at_s = at_s + arrives_s
        computed_s = estimate_done_s(at_cloud_s, load.cloud_s + ahead.cloud_s, cloud.expected_s)
        estimate.expected_at_s = at_s + estimate_done_s(computed_s, load.downlink_s, response_s)
        estimate.response_bytes = response_bytes
        estimate.response_s = response_s
        estimate.link_s = max(sending_s, response_s)

        estimate.upstream_s = edge.least_s + wan_delays_s + cloud.least_s
        estimate.remainder_s = (
            link_estimate.estimate_sending_s(link, estimate.uplink_bytes, at_s)
            + 2 * link.delay_s
            + estimate.upstream_s
        )
        estimate.least_s += estimate.remainder_s

        return_s = response_s + link_estimate.estimate_extra_delay_s(link)
        if plan.top == EDGE:
            last_server = (
                edge.load_s,
                edge.busy_s,
                arrives_s + return_s,
                max(0.0, load.edge_s - load.own_edge_s),
            )
            estimate.surplus_s = compute_surplus_s(
                load.edge_s - arrives_s, edge.expected_s, edge.busy_s
            )
        else:
            last_server = (
                cloud.load_s,
                cloud.busy_s,
                at_cloud_s + return_s,
                max(0.0, load.cloud_s - load.own_cloud_s),
            )
            estimate.surplus_s = compute_surplus_s(
                load.cloud_s - at_cloud_s, cloud.expected_s, cloud.busy_s
            )
        downlink_surplus_s = compute_surplus_s(load.downlink_s - computed_s, response_s, response_s)
        estimate.surplus_s = max(estimate.surplus_s, downlink_surplus_s)
        estimate.window_share = compute_window_share(*last_server, up.num_others)
        estimate.link_share = compute_window_share(response_s, return_s, computed_s, 0.0, 0)
        return estimate

    def _estimate_own_stages_s(self, attempt: Attempt, ahead: WorkAhead, at_s: float) -> float:
        """The time until this node has computed its stages.

        Their own time is stored in the estimate.
        """
        scheduler = self._scheduler
        request = attempt.request
        estimate = attempt.estimate
        slowdown = scheduler.capacities.find(request.hosted).slowdown
        job_s = scheduler.estimate_work_s(request, attempt.plan)
        estimate.local_s = slowdown.estimate(at_s) * job_s
        estimate.least_s = slowdown.estimate_least(at_s) * job_s
        return scheduler.estimate_wait_s(request, at_s) + ahead.device_s + estimate.local_s

    def _estimate_server(self, attempt: Attempt, up: Connection, tier: int) -> ServerWork:
        server = up.servers.get(TIERS[tier])
        if server is None:
            return NO_WORK
        request = attempt.request
        capacity = server.get_capacity(request.hosted.version)
        speed = server.speeds.get(request.hosted.version)
        if speed is not None and server.capacities:
            work_s = sum(estimate_work(request, attempt.plan, tier, speed))
        else:
            work_s = attempt.plan.reference_s[tier] * request.scale * server.time_factor

        recent_s = work_s * self._slowdowns.get(server.tier, 1.0) * capacity.slowdown
        expected_s = recent_s or work_s * (speed.slowdown if speed else 1.0)
        # A request with an SLO need not gamble on a stale measurement, because it is also computed
        # if it is late.
        least_s = expected_s if request.due_at_s < request.expires_at_s else recent_s
        busy_s = expected_s * capacity.busy_factor
        return ServerWork(expected_s, least_s, busy_s, busy_s / capacity.num_slots)
