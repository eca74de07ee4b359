"""The latency estimate of an attempt in the compiled simulator, as in runtime/core/estimator.py."""

from __future__ import annotations

from typing import NamedTuple

from drlctl.envs.simulation.compiled import attempts, hops, video, workers
from drlctl.envs.simulation.compiled.state import (
    CLOUD,
    DEVICE,
    EDGE,
    NONE,
    UPLINK,
    WAN,
    Hop,
    SimState,
    SimulatedAttempt,
)
from drlctl.runtime.core.latency import compute_surplus_s, compute_window_share, estimate_done_s
from drlctl.runtime.core.peers import contention, link_estimate
from drlctl.runtime.core.queue.estimates import SMOOTHING
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S

Ahead = tuple[float, int, float, float]
"""The fields of `WorkAhead`: device seconds, uplink bytes, edge seconds and cloud seconds."""
NOTHING_AHEAD = (0.0, 0, 0.0, 0.0)


class HopLoad(NamedTuple):
    """The fields of `RouteLoad` (runtime/core/peers/table.py)."""

    edge_s: float
    cloud_s: float
    own_edge_s: float
    own_cloud_s: float
    num_on_edge: int
    num_in_cloud: int
    wan_bytes: int
    downlink_s: float


def update(sim: SimState, attempt: SimulatedAttempt, ahead: Ahead) -> None:
    """Estimate an attempt that starts now. Servers need only its least times."""
    now_s = sim.env.now_s
    demand = sim.demands[attempt.path]
    estimate = attempt.estimate
    ahead_device_s, ahead_bytes, ahead_edge_s, ahead_cloud_s = ahead
    ready_s = estimate.local_s = estimate.least_s = estimate.remainder_s = 0.0
    if demand.has_stages[attempt.tier]:
        ready_s = _estimate_own_stages_s(sim, attempt, ahead_device_s)
    estimate.expected_at_s = now_s + ready_s
    if demand.top == attempt.tier:
        return

    hop = sim.hops[attempt.hop]
    link = hop.estimate
    has_wan = demand.top == CLOUD and not hop.leads_to_cloud
    estimate.uplink_bytes = estimate_bytes(sim, attempt, attempt.tier)
    estimate.wan_bytes = estimate_bytes(sim, attempt, WAN) if has_wan else 0
    if demand.video_codec != NONE and attempt.tier == DEVICE:
        estimate.uplink_bytes = video.estimate_bytes(sim, attempt)
        estimate.wan_bytes = estimate.uplink_bytes * has_wan
    wan_delays_s = 2 * hop.upstream_report.wan_delay_s * has_wan
    edge_s, estimate.edge_load_s = _estimate_server(sim, attempt, EDGE)
    cloud_s, estimate.cloud_load_s = _estimate_server(sim, attempt, CLOUD)
    estimate.upstream_s = edge_s + wan_delays_s + cloud_s
    estimate.remainder_s = (
        link_estimate.estimate_sending_s(link, estimate.uplink_bytes, now_s)
        + 2 * link.delay_s
        + estimate.upstream_s
    )
    estimate.least_s += estimate.remainder_s
    response_s = estimate.response_s = link_estimate.get_recent_response_s(link, now_s)
    if attempt.tier > DEVICE:
        return

    load = expect_load(sim, hop)
    wan_s = wan_delays_s + estimate.wan_bytes / max(
        hop.upstream_report.wan_bytes_per_s, FLOOR_BYTES_PER_S
    )
    link_backlog_s = (hops.expect_queue(sim, attempt.hop)[0] + ahead_bytes) / link.rate_bytes_per_s
    sending_s = estimate.uplink_bytes / link.rate_bytes_per_s
    estimate.link_s = max(sending_s, response_s)
    arrives_s = estimate_done_s(ready_s, link_backlog_s, sending_s) + 2 * link.delay_s
    at_cloud_s = estimate_done_s(arrives_s, load.edge_s + ahead_edge_s, edge_s) + wan_s
    estimate.arrives_at_s = now_s + arrives_s
    computed_s = estimate_done_s(at_cloud_s, load.cloud_s + ahead_cloud_s, cloud_s)
    estimate.expected_at_s = now_s + estimate_done_s(computed_s, load.downlink_s, response_s)
    return_s = response_s + link_estimate.estimate_extra_delay_s(link)
    estimate.link_share = compute_window_share(response_s, return_s, computed_s, 0.0, 0)
    if demand.top == EDGE:
        last_server = (
            estimate.edge_load_s,
            edge_s,
            arrives_s + return_s,
            max(0.0, load.edge_s - load.own_edge_s),
        )
        estimate.surplus_s = compute_surplus_s(load.edge_s - arrives_s, edge_s, edge_s)
    else:
        last_server = (
            estimate.cloud_load_s,
            cloud_s,
            at_cloud_s + return_s,
            max(0.0, load.cloud_s - load.own_cloud_s),
        )
        estimate.surplus_s = compute_surplus_s(load.cloud_s - at_cloud_s, cloud_s, cloud_s)
    downlink_surplus_s = compute_surplus_s(load.downlink_s - computed_s, response_s, response_s)
    estimate.surplus_s = max(estimate.surplus_s, downlink_surplus_s)
    estimate.window_share = compute_window_share(*last_server, hop.upstream_report.num_others)


def _estimate_own_stages_s(sim: SimState, attempt: SimulatedAttempt, ahead_s: float) -> float:
    """The time until a node has computed its stages. Their own time is stored in the estimate."""
    node = sim.nodes[attempt.node]
    estimate = attempt.estimate
    job_s = attempts.expect_work_s(sim, attempt)
    estimate.local_s = workers.estimate_slowdown(node, sim.env.now_s) * job_s
    estimate.least_s = workers.estimate_least_slowdown(node, sim.env.now_s) * job_s
    return workers.estimate_own_wait_s(sim, attempt) + ahead_s + estimate.local_s


def _estimate_server(sim: SimState, attempt: SimulatedAttempt, tier: int) -> tuple[float, float]:
    """An attempt's compute time on an upstream tier, and what it adds to the backlog there."""
    hop = sim.hops[attempt.hop]
    if not hops.has_server(hop, tier):
        return 0.0, 0.0
    is_next = tier == EDGE or hop.leads_to_cloud
    server = sim.nodes[hop.upper if is_next else -1]
    slowdown = hop.queue.slowdown if is_next else hop.upstream_report.cloud.slowdown
    work_s = sim.demands[attempt.path].reference_s[tier] * server.time_factor * slowdown
    return work_s, work_s / server.cores


def expect_load(sim: SimState, hop: Hop) -> HopLoad:
    """Estimate the servers' load from their last reports.

    It adds the attempts that the reports cannot contain, and subtracts the work done since. Late
    work does not count.
    """
    now_s = sim.env.now_s
    edge_free_at_s = contention.expect_free_at_s(
        hop.queue.backlog_s, hop.queue_at_s, hop.upstream_report.others_load, now_s
    )
    cloud_free_at_s = cloud_at_s = own_edge_s = own_cloud_s = 0.0
    num_on_edge = num_in_cloud = wan_bytes = 0
    if hop.leads_to_cloud:
        cloud_at_s = hop.queue_at_s
        cloud_free_at_s = edge_free_at_s
        edge_free_at_s = 0.0
    elif hop.upstream_report.reaches_cloud:
        cloud_at_s = hop.pong_at_s - hop.upstream_report.cloud_age_s
        cloud_free_at_s = contention.expect_free_at_s(
            hop.upstream_report.cloud.backlog_s, cloud_at_s, 0.0, now_s
        )

    downlink_free_at_s = hop.estimate.answered_at_s
    place = hop.first_attempt
    while place != NONE:
        attempt = sim.attempts[place]
        place = attempt.following
        if attempt.is_late:
            continue

        estimate = attempt.estimate
        downlink_free_at_s = max(downlink_free_at_s, estimate.arrives_at_s) + estimate.response_s
        there_at_s = min(estimate.arrives_at_s, now_s)
        if sim.demands[attempt.path].has_stages[EDGE]:
            num_on_edge += 1
            own_edge_s += estimate.edge_load_s
            if attempt.acknowledged_at_s > hop.queue_at_s:
                edge_free_at_s = max(edge_free_at_s, there_at_s) + estimate.edge_load_s
        if sim.demands[attempt.path].has_stages[CLOUD]:
            num_in_cloud += 1
            own_cloud_s += estimate.cloud_load_s
            wan_bytes += estimate.wan_bytes
            if attempt.acknowledged_at_s > cloud_at_s:
                cloud_free_at_s = max(cloud_free_at_s, there_at_s) + estimate.cloud_load_s

    edge_s = max(0.0, edge_free_at_s - now_s)
    cloud_s = max(0.0, cloud_free_at_s - now_s)
    downlink_s = max(0.0, downlink_free_at_s - now_s)
    return HopLoad(
        edge_s, cloud_s, own_edge_s, own_cloud_s, num_on_edge, num_in_cloud, wan_bytes, downlink_s
    )


def estimate_bytes(sim: SimState, attempt: SimulatedAttempt, link: int) -> int:
    """The expected size of an attempt's Work on the UPLINK or the WAN."""
    demand = sim.demands[attempt.path]
    if demand.video_codec != NONE:
        return video.estimate_usual_bytes(sim, attempt) if link < demand.top else 0
    num_bytes = demand.expected_bytes[link] + demand.gets_file[link + 1] * attempt.more_bytes
    if demand.size_key[link] != NONE and attempt.tier == DEVICE:
        num_bytes += sim.size_errors[attempt.node][demand.size_key[link]]
    return int(num_bytes + 0.5)


def record_sizes(sim: SimState, attempt: SimulatedAttempt) -> None:
    """Let a device learn the sizes of an answered attempt's compressed messages."""
    demand = sim.demands[attempt.path]
    errors = sim.size_errors[attempt.node]
    for link in range(demand.exit_tier):
        key = demand.size_key[link]
        if key != NONE and (link == UPLINK or not sim.hops[attempt.hop].leads_to_cloud):
            errors[key] += SMOOTHING * (
                demand.sent_bytes[link] - demand.expected_bytes[link] - errors[key]
            )
