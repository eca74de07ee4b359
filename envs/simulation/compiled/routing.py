"""A device's choice of a route in the compiled simulator, as in runtime/core/device/routes.py.

The device updates its view of each usable route, and takes the one to which its routing rule gives
the lowest score. A hop is the connection from a node to one above, so each hop of a device begins
one route. The direct route leads straight to the cloud, which then takes the place of the edge.
`SimState` is the state of one simulated environment.
"""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import dispatcher, estimator, hops
from drlctl.envs.simulation.compiled.state import (
    CLOUD,
    EDGE,
    LOCAL,
    NONE,
    UPLINK,
    WAN,
    Hop,
    SimState,
    SimulatedAttempt,
    SimulatedRequest,
)
from drlctl.runtime.core import routes
from drlctl.runtime.core.peers.contention import compute_contention
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S


def choose(sim: SimState, request: SimulatedRequest) -> None:
    """Give a request its route, before it is observed and when it becomes late work."""
    node = sim.nodes[request.node]
    request.hop = _choose_best_hop(sim, request) if node.num_hops > 1 else node.first_hop


def fit_to_route(sim: SimState, request: SimulatedRequest, path: int) -> int:
    """An exit path on a request's route. On the direct one, the cloud does the edge's part too."""
    return sim.demands[path].cloud_path if sim.hops[request.hop].leads_to_cloud else path


def get_time_factor(sim: SimState, hop: Hop) -> float:
    """The compute time of a route's first server, relative to the usual edge."""
    if hop.leads_to_cloud:
        return sim.env.constants.cloud_time_factor
    return sim.nodes[hop.upper].time_factor


def _choose_best_hop(sim: SimState, request: SimulatedRequest) -> int:
    node = request.node
    router = sim.devices[node].router
    num_usable = 0
    for hop in hops.list_node_hops(sim, node):
        num_usable += sim.hops[hop].heartbeat.is_reachable

    best = sim.nodes[node].first_hop
    least = math.inf
    index = 0
    for hop in hops.list_node_hops(sim, node):
        if sim.hops[hop].heartbeat.is_reachable:
            _update_route(sim, hop, request)
            score = routes.score(router, sim.hops[hop].route, index, num_usable)
            index += 1
            if score < least:
                best = hop
                least = score

    routes.note_choice(router, sim.hops[best].route)
    sim.hops[best].route.last_turn = router.turn
    return best


def note_offload(sim: SimState, attempt: SimulatedAttempt) -> None:
    """Update the usual request, by which a device compares its routes."""
    demand = sim.demands[attempt.path]
    usual = sim.devices[attempt.node].router.usual
    uplink_bytes = estimator.estimate_bytes(sim, attempt, UPLINK)
    if sim.hops[attempt.hop].leads_to_cloud:
        routes.note_request(
            usual,
            uplink_bytes,
            demand.reference_s[CLOUD] / sim.env.constants.cloud_time_factor,
            0,
            0.0,
        )
    else:
        wan_bytes = estimator.estimate_bytes(sim, attempt, WAN)
        routes.note_request(
            usual, uplink_bytes, demand.reference_s[EDGE], wan_bytes, demand.reference_s[CLOUD]
        )


def describe_load(
    sim: SimState, index: int, request: SimulatedRequest
) -> tuple[estimator.HopLoad, float, float]:
    """What a request finds on a route: the load, and the uplink's bytes and overdue time.

    The attempts that wait before the request count too.
    """
    hop = sim.hops[index]
    load = estimator.expect_load(sim, hop)
    _, unsent_bytes, edge_s, cloud_s = dispatcher.sum_waiting(sim, request, index)
    for other in hops.list_node_hops(sim, hop.lower):
        place = sim.hops[other].first_attempt if sim.hops[other].owner == hop.owner else NONE
        while place != NONE:
            attempt = sim.attempts[place]
            place = attempt.following
            if attempt.state == LOCAL:
                unsent_bytes += attempt.estimate.uplink_bytes

    if hop.leads_to_cloud:
        seen = estimator.HopLoad(
            load.cloud_s + cloud_s, 0.0, 0.0, 0.0, load.num_in_cloud, 0, 0, 0.0
        )
    else:
        seen = estimator.HopLoad(
            load.edge_s + edge_s,
            load.cloud_s + cloud_s,
            0.0,
            0.0,
            load.num_on_edge,
            load.num_in_cloud,
            load.wan_bytes,
            0.0,
        )

    outstanding_bytes, overdue_s = hops.expect_queue(sim, index)
    return seen, outstanding_bytes + unsent_bytes, overdue_s


def _update_route(sim: SimState, index: int, request: SimulatedRequest) -> None:
    hop = sim.hops[index]
    edge = sim.nodes[hop.upper]
    report = hop.upstream_report
    route = hop.route
    load, uplink_bytes, overdue_s = describe_load(sim, index, request)
    route.num_own = dispatcher.count_waiting(sim, index)
    place = hop.first_attempt
    while place != NONE:
        route.num_own += 1
        place = sim.attempts[place].following

    route.edge.rate_bytes_per_s = hop.estimate.rate_bytes_per_s
    route.edge.queue_s = (
        uplink_bytes / max(route.edge.rate_bytes_per_s, FLOOR_BYTES_PER_S) + overdue_s
    )
    route.edge.delay_s = hop.estimate.delay_s
    route.edge.backlog_s = load.edge_s
    route.edge.time_factor = get_time_factor(sim, hop)
    route.is_direct = hop.leads_to_cloud
    route.cores = edge.cores
    route.reaches_cloud = report.reaches_cloud
    route.cloud.rate_bytes_per_s = report.wan_bytes_per_s
    route.cloud.queue_s = load.wan_bytes / max(report.wan_bytes_per_s, FLOOR_BYTES_PER_S)
    route.cloud.delay_s = report.wan_delay_s

    # Only the contention at the edge is needed, so the arguments for wan and cloud are 0.
    route.edge_jobs = compute_contention(
        report.others_share, 0.0, report.mean_jobs, 0.0, 0.0, hop.queue.num_waiting, 0
    )[0]
