"""A device's choice of a route in the compiled simulator, as in runtime/core/device/routes.py.

The device updates its view of each usable route, and takes the one to which its routing rule gives the lowest score.
A hop is the connection from a node to one above, so each hop of a device begins one route. The direct route leads straight to the cloud,
which then takes the place of the edge. `World` is the state of one simulated environment here.
"""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import dispatcher, estimator, hops
from drlctl.envs.simulation.compiled.state import CLOUD, EDGE, LOCAL, NONE, UPLINK, WAN, Hop, SimulatedAttempt, SimulatedRequest, World
from drlctl.runtime.core import routes
from drlctl.runtime.core.peers.contention import compute_contention
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S


def choose(world: World, request: SimulatedRequest) -> None:
    """Give a request its route, before it is observed."""
    node = world.nodes[request.node]
    request.hop = _choose_best_hop(world, request) if node.num_hops > 1 else node.first_hop


def get_time_factor(world: World, hop: Hop) -> float:
    """The compute time of a route's first server, relative to the usual edge."""
    if hop.leads_to_cloud:
        return world.env.constants.cloud_time_factor
    return world.nodes[hop.upper].time_factor


def _choose_best_hop(world: World, request: SimulatedRequest) -> int:
    node = request.node
    router = world.devices[node].router
    num_usable = 0
    for hop in hops.list_node_hops(world, node):
        num_usable += world.hops[hop].heartbeat.is_reachable
    best = world.nodes[node].first_hop
    least = math.inf
    index = 0
    for hop in hops.list_node_hops(world, node):
        if world.hops[hop].heartbeat.is_reachable:
            _update_route(world, hop, request)
            score = routes.score(router, world.hops[hop].route, index, num_usable)
            index += 1
            if score < least:
                best = hop
                least = score
    routes.note_choice(router, world.hops[best].route)
    world.hops[best].route.last_turn = router.turn
    return best


def note_offload(world: World, attempt: SimulatedAttempt) -> None:
    """Update the usual request, by which a device compares its routes."""
    demand = world.demands[attempt.path]
    usual = world.devices[attempt.node].router.usual
    uplink_bytes = estimator.estimate_bytes(world, attempt, UPLINK)
    if world.hops[attempt.hop].leads_to_cloud:
        routes.note_request(usual, uplink_bytes, demand.reference_s[CLOUD] / world.env.constants.cloud_time_factor, 0, 0.0)
    else:
        wan_bytes = estimator.estimate_bytes(world, attempt, WAN)
        routes.note_request(usual, uplink_bytes, demand.reference_s[EDGE], wan_bytes, demand.reference_s[CLOUD])


def describe_load(world: World, index: int, request: SimulatedRequest) -> tuple[estimator.HopLoad, float, float]:
    """What a request finds on a route, with the attempts that wait before it: the load, and the uplink's bytes and overdue time."""
    hop = world.hops[index]
    load = estimator.expect_load(world, hop)
    _, unsent_bytes, edge_s, cloud_s = dispatcher.sum_waiting(world, request, index)
    for other in hops.list_node_hops(world, hop.lower):
        place = world.hops[other].first_attempt if world.hops[other].owner == hop.owner else NONE
        while place != NONE:
            attempt = world.attempts[place]
            place = attempt.following
            if attempt.state == LOCAL:
                unsent_bytes += attempt.estimate.uplink_bytes
    if hop.leads_to_cloud:
        seen = estimator.HopLoad(load.cloud_s + cloud_s, 0.0, 0.0, 0.0, load.num_in_cloud, 0, 0, 0.0)
    else:
        seen = estimator.HopLoad(
            load.edge_s + edge_s, load.cloud_s + cloud_s, 0.0, 0.0, load.num_on_edge, load.num_in_cloud, load.wan_bytes, 0.0
        )
    outstanding_bytes, overdue_s = hops.expect_queue(world, index)
    return seen, outstanding_bytes + unsent_bytes, overdue_s


def _update_route(world: World, index: int, request: SimulatedRequest) -> None:
    hop = world.hops[index]
    edge = world.nodes[hop.upper]
    report = hop.upstream_report
    route = hop.route
    load, uplink_bytes, overdue_s = describe_load(world, index, request)
    route.num_own = dispatcher.count_waiting(world, index)
    place = hop.first_attempt
    while place != NONE:
        route.num_own += 1
        place = world.attempts[place].following
    route.edge.rate_bytes_per_s = hop.estimate.rate_bytes_per_s
    route.edge.queue_s = uplink_bytes / max(route.edge.rate_bytes_per_s, FLOOR_BYTES_PER_S) + overdue_s
    route.edge.delay_s = hop.estimate.delay_s
    route.edge.backlog_s = load.edge_s
    route.edge.time_factor = get_time_factor(world, hop)
    route.is_direct = hop.leads_to_cloud
    route.cores = edge.cores
    route.reaches_cloud = report.reaches_cloud
    route.cloud.rate_bytes_per_s = report.wan_bytes_per_s
    route.cloud.queue_s = load.wan_bytes / max(report.wan_bytes_per_s, FLOOR_BYTES_PER_S)
    route.cloud.delay_s = report.wan_delay_s
    # Only the contention at the edge is needed, so the arguments for wan and cloud are 0.
    route.edge_jobs = compute_contention(report.others_share, 0.0, report.mean_jobs, 0.0, 0.0, hop.queue.num_waiting, 0)[0]
