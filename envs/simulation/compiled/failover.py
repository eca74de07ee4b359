"""A request's further attempts in the compiled simulator, as in runtime/core/device/failover.py."""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import attempts, hops, pipeline, safety_net
from drlctl.envs.simulation.compiled.state import (
    CLOUD,
    DEVICE,
    EDGE,
    LOCAL,
    LOSS,
    NONE,
    REFUSAL,
    WAITING,
    SimState,
    SimulatedRequest,
)
from drlctl.runtime.core.device.failover import MAX_SENDS
from drlctl.runtime.core.peers import heartbeat


def add_options(sim: SimState, request: SimulatedRequest) -> None:
    """Give a request that has failed or is at risk its further options, as NEW attempts."""
    is_broken = uses_device = is_running = False
    num_sent = 0
    place = request.first_attempt
    while place != NONE:
        attempt = sim.attempts[place]
        place = attempt.sibling
        is_broken |= attempt.end == LOSS
        if attempt.has_started:
            is_offloaded = attempts.get_top(sim, attempt) > DEVICE
            num_sent += is_offloaded
            uses_device |= attempt.state == LOCAL or not is_offloaded
            is_running |= pipeline.is_running(attempt)

    constants = sim.env.constants
    if constants.is_pinned:
        if constants.pin_timeout_s < math.inf and not uses_device:
            attempts.allocate(sim, request, request.node, constants.first_backup, request.hop)
        return

    if sim.demands[request.exit_path].top == DEVICE or not (constants.hedge or is_broken):
        return
    would_block = (
        sim.demands[request.exit_path].has_stages[DEVICE]
        and not is_broken
        and _is_feeding_server(sim, request.node)
    )
    if not (uses_device or would_block or request.is_insured) and sim.backups_s[-1] < math.inf:
        attempts.allocate(
            sim, request, request.node, safety_net.choose_backup_path(sim, request), request.hop
        )
    if num_sent < MAX_SENDS and not is_running:
        for hop in hops.list_node_hops(sim, request.node):
            path = _choose_server_path(sim, request, hop)
            if path != NONE:
                attempts.allocate(sim, request, request.node, path, hop)


def _is_feeding_server(sim: SimState, node: int) -> bool:
    for hop in hops.list_node_hops(sim, node):
        place = sim.hops[hop].first_attempt
        while place != NONE:
            if sim.attempts[place].state == LOCAL:
                return True
            place = sim.attempts[place].following
    return False


def _choose_server_path(sim: SimState, request: SimulatedRequest, index: int) -> int:
    """The exit path with which a request may try the route of a hop, or NONE."""
    hop = sim.hops[index]
    has_edge = hops.has_server(hop, EDGE)
    has_cloud = hops.has_server(hop, CLOUD)
    place = request.first_attempt
    while place != NONE:
        attempt = sim.attempts[place]
        place = attempt.sibling
        if attempt.hop == index and attempts.get_top(sim, attempt) > DEVICE:
            if attempt.state == WAITING or (
                attempt.end == REFUSAL and attempts.get_top(sim, attempt) == EDGE
            ):
                return NONE
            # The cloud is full or lost.
            if attempt.end == REFUSAL or (attempt.end == LOSS and attempt.has_reply):
                has_cloud = False

    if not (sim.env.constants.hedge or hop.heartbeat.is_reachable):
        return NONE
    decided = sim.demands[request.exit_path]
    if has_edge:
        return request.exit_path if has_cloud else decided.edge_path
    return decided.cloud_path if has_cloud else NONE


def suspect(sim: SimState, request: SimulatedRequest) -> None:
    """Ping the server of a request that is at risk, so that its loss is noticed soon."""
    place = request.first_attempt
    while place != NONE:
        attempt = sim.attempts[place]
        place = attempt.sibling
        if pipeline.is_running(attempt) and attempts.get_top(sim, attempt) > DEVICE:
            heartbeat.hurry(sim.hops[attempt.hop].heartbeat, sim.env.now_s)
