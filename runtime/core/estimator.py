"""The one estimate of an attempt's latency.

Credits, backups, load shedding, time budgets and the backlogs that a policy sees all use it.

    this node's queue --> its stages --> link
        --> edge's queue --> its stages --> wan
        --> cloud's queue --> its stages --> back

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
from drlctl.runtime.core.node_spec import CLOUD, DEVICE, EDGE, NodeSpec
from drlctl.runtime.core.peers import link_estimate
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.table import Peer
from drlctl.runtime.core.queue.estimates import PayloadSizes, estimate_work
from drlctl.runtime.core.queue.scheduler import Scheduler
from drlctl.runtime.core.request import Attempt
from drlctl.runtime.core.video.sender import forecast
from drlctl.runtime.messages import TIERS, LinkView
from drlctl.runtime.transport.codecs import is_for_video
from drlctl.runtime.transport.codecs.compact import COMPACT
from drlctl.runtime.transport.frames import HEADER_BYTES, BytesOf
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
    """An optimistic estimate, on which refusals may be based."""
    busy_s: float = 0.0
    """Its time at full load, beside other jobs and in a batch."""
    load_s: float = 0.0
    """What it adds to the backlog."""


NOTHING_AHEAD = WorkAhead()
NO_WORK = ServerWork()

# The tuning constants are judgements, and do not come from measurements.
LARGE_RESPONSE_BYTES = 1 << 20
"""Above this size, a response would block a slow downlink for too long to be simply tried.

A mebibyte takes about a second at 8 Mbit/s. Smaller responses are tried, which measures the
downlink, so that a guess of its rate never keeps ordinary requests on the device.
"""
DOWNLINK_FACTOR = 2.0
"""For a large response, an unmeasured downlink is taken to be this many times the uplink's rate.

Downlinks are often the faster direction. Too high a guess sends requests whose responses come late,
and too low a guess keeps them on the device.
"""


def assume_downlink(link: LinkView, response_bytes: int) -> LinkView:
    """The link, with an assumed sending time for a large response that no measurement covers.

    A response is large above LARGE_RESPONSE_BYTES.
    """
    # A measurement covers responses of up to twice its size.
    covered_bytes = 2 * link.response_bytes if link.response_s else 0
    if response_bytes <= max(LARGE_RESPONSE_BYTES, covered_bytes):
        return link

    # A small response tells little, because it may have passed in a burst.
    if link.response_s and link.response_bytes > LARGE_RESPONSE_BYTES:
        bytes_per_s = link.response_bytes / link.response_s
    else:
        bytes_per_s = DOWNLINK_FACTOR * link.rate_bytes_per_s
    return replace(link, response_bytes=response_bytes, response_s=response_bytes / bytes_per_s)


def _estimate_video_s(attempt: Attempt, peer: Peer, at_s: float) -> float:
    """The time of an attempt's video codec. The size of its packets is stored in the estimate."""
    plan = attempt.plan
    found = forecast(attempt.request, plan.decision.codec, peer, plan.top, at_s)
    if found is None:  # its plain input will be sent
        attempt.estimate.uplink_bytes = attempt.request.input_bytes + HEADER_BYTES
        return 0.0
    attempt.estimate.uplink_bytes = round(found.next_bytes)
    return found.coding_s


class Estimator:
    """Estimates attempts from a node's queue, its link measurements and its peers' reports."""

    def __init__(self, spec: NodeSpec, scheduler: Scheduler, bytes_of: BytesOf) -> None:
        self.sizes = PayloadSizes(bytes_of)
        self._scheduler = scheduler
        self._tier = TIERS.index(spec.tier)
        self.configure(spec)

    def configure(self, spec: NodeSpec) -> None:
        """Use these settings from now on."""
        self.sizes.compact.slowdown = spec.slowdown
        self._slowdowns = dict(zip(TIERS[self._tier + 1 :], spec.upstream_slowdowns, strict=False))
        self._device_slowdown = spec.slowdown / spec.time_factor
        """On a device, the emulated slowdown of its tier, which its neighbours have too."""

    def update(
        self, attempt: Attempt, peer: Peer | None, at_s: float, ahead: WorkAhead = NOTHING_AHEAD
    ) -> Estimate:
        """Estimate an attempt that starts now, store the estimate in it, and return it.

        Args:
            attempt: The attempt.
            peer: Its next server, if it has one.
            at_s: The current time.
            ahead: Work that has not started yet, but will go first.
        """
        estimate = attempt.estimate
        ready_s = estimate.local_s = estimate.least_s = 0.0
        if attempt.plan.has_stages[self._tier]:
            ready_s = self._estimate_own_stages_s(attempt, ahead, at_s)
        elif self._tier == DEVICE and attempt.plan.decision.codec == COMPACT:
            encode_s = self.sizes.compact.forecast(attempt.request).encode_s
            ready_s = self._estimate_own_stages_s(attempt, ahead, at_s) + encode_s
            estimate.local_s += encode_s
        estimate.expected_at_s = at_s + ready_s

        if peer is not None and attempt.plan.top != self._tier:
            self._add_upstream(attempt, peer, ready_s, ahead, at_s)
        return estimate

    def _add_upstream(
        self, attempt: Attempt, peer: Peer, ready_s: float, ahead: WorkAhead, at_s: float
    ) -> None:
        """Add links and servers to the estimate of an attempt that can be sent in `ready_s`."""
        request = attempt.request
        plan = attempt.plan
        estimate = attempt.estimate
        up = peer.connection
        link = up.estimate

        # What the attempt needs of each link and server.
        cut = plan.decision.cuts[self._tier]
        estimate.uplink_bytes = self.sizes.estimate_bytes(request, plan.decision, cut)
        if request.video is not None and is_for_video(plan.decision.codec):
            ready_s += _estimate_video_s(attempt, peer, at_s)
        sending_s = estimate.uplink_bytes / link.rate_bytes_per_s
        wan_delays_s, wan_s = self._estimate_wan_s(attempt, up)
        edge = self.estimate_server(attempt, up, EDGE) if plan.reference_s[EDGE] else NO_WORK
        cloud = self.estimate_server(attempt, up, CLOUD) if plan.reference_s[CLOUD] else NO_WORK
        estimate.edge_load_s = edge.load_s
        estimate.cloud_load_s = cloud.load_s

        # What they have to do first.
        load = peer.expect_load(request, at_s)
        response_bytes = self.sizes.estimate_response_bytes(request)
        uplink = assume_downlink(up.view_link(at_s), response_bytes)
        link_backlog_s = (uplink.outstanding_bytes + ahead.uplink_bytes) / link.rate_bytes_per_s

        # Its way through their queues, in seconds from now.
        arrives_s = estimate_done_s(ready_s, link_backlog_s, sending_s) + 2 * link.delay_s
        at_cloud_s = estimate_done_s(arrives_s, load.edge_s + ahead.edge_s, edge.expected_s) + wan_s
        computed_s = estimate_done_s(at_cloud_s, load.cloud_s + ahead.cloud_s, cloud.expected_s)
        response_s = uplink.expect_response_s(response_bytes) if uplink.response_s else 0.0
        estimate.arrives_at_s = at_s + arrives_s
        estimate.expected_at_s = at_s + estimate_done_s(computed_s, load.downlink_s, response_s)
        estimate.response_bytes = response_bytes
        estimate.response_s = response_s
        estimate.link_s = max(sending_s, response_s)

        # Its least latency, with empty queues.
        least_sending_s = link_estimate.estimate_sending_s(link, estimate.uplink_bytes, at_s)
        estimate.upstream_s = edge.least_s + wan_delays_s + cloud.least_s
        estimate.remainder_s = least_sending_s + 2 * link.delay_s + estimate.upstream_s
        estimate.least_s += estimate.remainder_s

        # The credits that it takes of its last server and of the downlink.
        if plan.top == EDGE:
            last, there_s, backlog_s, own_s = edge, arrives_s, load.edge_s, load.own_edge_s
        else:
            last, there_s, backlog_s, own_s = cloud, at_cloud_s, load.cloud_s, load.own_cloud_s
        return_s = response_s + link_estimate.estimate_extra_delay_s(link)
        others_s = max(0.0, backlog_s - own_s)
        estimate.window_share = compute_window_share(
            last.load_s, last.busy_s, there_s + return_s, others_s, up.num_others
        )
        estimate.link_share = compute_window_share(response_s, return_s, computed_s, 0.0, 0)
        estimate.surplus_s = max(
            compute_surplus_s(backlog_s - there_s, last.expected_s, last.busy_s),
            compute_surplus_s(load.downlink_s - computed_s, response_s, response_s),
        )

    def _estimate_wan_s(self, attempt: Attempt, up: Connection) -> tuple[float, float]:
        """The round trip between edge and cloud, without and with the time to send the tensors.

        Their size is stored in the estimate.
        """
        estimate = attempt.estimate
        has_wan = attempt.plan.top > self._tier + 1 and not up.leads_to_cloud
        if not has_wan:
            estimate.wan_bytes = 0
            return 0.0, 0.0

        decision = attempt.plan.decision
        estimate.wan_bytes = self.sizes.estimate_bytes(attempt.request, decision, decision.cuts[1])
        if is_for_video(decision.codec):  # the edge forwards the packets
            estimate.wan_bytes = estimate.uplink_bytes
        if not up.links:  # the edge has not reported its link yet
            return 0.0, 0.0

        wan = up.links[0]
        delays_s = 2 * wan.delay_s
        sending_s = estimate.wan_bytes / max(wan.rate_bytes_per_s, FLOOR_BYTES_PER_S)
        return delays_s, delays_s + sending_s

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

    def estimate_server(self, attempt: Attempt, up: Connection, tier: int) -> ServerWork:
        """An attempt's compute time on one tier, from the speed that the server reports."""
        server = up.servers.get(TIERS[tier])
        if server is None:
            return NO_WORK
        request = attempt.request
        capacity = server.get_capacity(request.hosted.version)
        plan = attempt.plan
        emulated_slowdown = self._slowdowns.get(server.tier, 1.0)
        if up.leads_to_neighbour:
            rest_s = request.hosted.estimate_rest_on_device_s(plan)
            plan = replace(plan, reference_s=(0.0, rest_s, 0.0))
            emulated_slowdown = self._device_slowdown

        speed = server.speeds.get(request.hosted.version)
        if speed is not None and server.capacities:
            work_s = sum(estimate_work(request, plan, tier, speed))
        else:
            work_s = plan.reference_s[tier] * request.scale * server.time_factor

        recent_s = work_s * emulated_slowdown * capacity.slowdown
        expected_s = recent_s
        if not recent_s:  # no recent computation has been measured
            expected_s = work_s * (1.0 if speed is None else speed.slowdown)

        # A request with an SLO need not gamble on a stale measurement, because it is also computed
        # if it is late.
        has_slo = request.due_at_s < request.expires_at_s
        least_s = expected_s if has_slo else recent_s
        busy_s = expected_s * capacity.busy_factor
        return ServerWork(expected_s, least_s, busy_s, busy_s / capacity.num_slots)
