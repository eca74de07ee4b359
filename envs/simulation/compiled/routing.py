"""A device's choice of a route in the compiled simulator, as in runtime/node/device/routes.py.

The device updates its view of each usable route, and takes the one to which its routing rule gives the lowest score.
A hop is the connection from a node to one above, so each hop of a device begins one route. The direct route leads straight to the cloud,
which then takes the place of the edge. `World` is the state of one simulated environment here.
"""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import device, hops
from drlctl.envs.simulation.compiled.state import CLOUD, DEVICE, EDGE, NO_REQUEST, UPLINK, WAN, SimulatedRequest, World
from drlctl.runtime import routes
from drlctl.runtime.node.device.routes import SAFETY
from drlctl.runtime.protocol.peers import heartbeat, link_estimate
from drlctl.runtime.protocol.peers.contention import compute_contention
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S


def choose(world: World, request: SimulatedRequest) -> None:
    """Give a request that has arrived its route."""
    node = request.nodes[DEVICE]
    if world.nodes[node].num_hops > 1:
        uplink = _choose_best_hop(world, request)
    else:
        uplink = world.nodes[node].first_hop
    request.hops[UPLINK] = uplink
    request.nodes[EDGE] = world.hops[uplink].upper
    request.hops[WAN] = world.nodes[request.nodes[EDGE]].first_hop
    request.nodes[CLOUD] = len(world.nodes) - 1


def is_direct(world: World, server: int) -> bool:
    """Whether the route that leads to this server first is the direct one."""
    return world.nodes[server].tier == CLOUD


def get_time_factor(world: World, server: int) -> float:
    """The compute time of a route's first server, relative to the usual edge."""
    if is_direct(world, server):
        return world.env.constants.cloud_time_factor
    return world.nodes[server].time_factor


def _choose_best_hop(world: World, request: SimulatedRequest) -> int:
    node = request.nodes[DEVICE]
    router = world.devices[node].router
    num_usable = 0
    for hop in hops.list_node_hops(world, node):
        num_usable += is_usable(world, hop, request)
    best = world.nodes[node].first_hop
    least = math.inf
    index = 0
    for hop in hops.list_node_hops(world, node):
        if is_usable(world, hop, request):
            _update_route(world, hop, request)
            score = routes.score(router, world.hops[hop].route, index, num_usable)
            index += 1
            if score < least:
                best = hop
                least = score
    routes.note_choice(router, world.hops[best].route)
    world.hops[best].route.last_turn = router.turn
    return best


def is_usable(world: World, index: int, request: SimulatedRequest) -> bool:
    """Whether a hop's edge is reachable.

    If the edge has sent nothing since the device was idle, it may be gone. Then the device must have time to notice that and still compute
    the request itself. This condition does not apply if the device alone is too slow anyway.
    """
    hop = world.hops[index]
    if hop.heartbeat.is_unconfirmed and 0 <= device.compute_spare_s(world, request) < SAFETY * heartbeat.compute_patience_s(
        hop.heartbeat, hop.estimate
    ):
        return False
    return hop.heartbeat.is_reachable


def count_outstanding_bytes(world: World, index: int) -> float:
    """Bytes that a device's decisions send over the link of a hop, and that are not acknowledged. Hops over one link have one `owner`."""
    hop = world.hops[index]
    num_bytes = 0.0
    for transfer in hops.get_transfers(world, index):
        num_bytes += transfer.num_bytes
    place = world.devices[hop.lower].first_open  # walk the linked list of the device's unfinished requests
    while place != NO_REQUEST:
        other = world.requests[place]
        place = other.following
        if device.follows_decision(other) and not other.was_sent and world.hops[other.hops[UPLINK]].owner == hop.owner:
            num_bytes += hops.get_sent_bytes(other, DEVICE)
    return num_bytes


def _count_own_requests(world: World, index: int) -> tuple[int, int]:
    """The number of a device's requests that are offloaded on the route of a hop, and their bytes for the wan."""
    number = wan_bytes = 0
    place = world.devices[world.hops[index].lower].first_open
    while place != NO_REQUEST:
        other = world.requests[place]
        place = other.following
        if device.follows_decision(other) and other.demand.top > DEVICE and other.hops[UPLINK] == index:
            number += 1
            wan_bytes += hops.get_sent_bytes(other, EDGE)
    return number, wan_bytes


def _update_route(world: World, index: int, request: SimulatedRequest) -> None:
    hop = world.hops[index]
    edge = world.nodes[hop.upper]
    report = hop.above
    route = hop.route
    overdue_s = link_estimate.compute_overdue_s(hop.estimate, hops.get_transfers(world, index), world.env.now_s)
    route.num_own, wan_bytes = _count_own_requests(world, index)
    route.edge.rate_bytes_per_s = hop.estimate.rate_bytes_per_s
    route.edge.queue_s = count_outstanding_bytes(world, index) / max(route.edge.rate_bytes_per_s, FLOOR_BYTES_PER_S) + overdue_s
    route.edge.delay_s = hop.estimate.delay_s
    route.edge.backlog_s = device.expect_backlogs(world, index, request)[0]
    route.edge.time_factor = get_time_factor(world, hop.upper)
    route.is_direct = is_direct(world, hop.upper)
    route.cores = edge.cores
    route.reaches_cloud = report.reaches_cloud
    route.cloud.rate_bytes_per_s = report.wan_bytes_per_s
    route.cloud.queue_s = wan_bytes / max(report.wan_bytes_per_s, FLOOR_BYTES_PER_S)
    route.cloud.delay_s = report.wan_delay_s
    # Only the contention at the edge is needed, so the arguments for wan and cloud are 0.
    route.edge_jobs = compute_contention(report.others_share, 0.0, report.mean_jobs, 0.0, 0.0, hop.queue.num_waiting, 0)[0]
