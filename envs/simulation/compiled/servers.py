"""The compiled simulator's edges and cloud, as in runtime/node/server.py.

loop.py calls `on_work` when a request arrives at a server, and `on_computed` when the server's job is done. An edge that sends the
request on to the cloud passes the reply down in `on_answer`. `on_ping` answers a heartbeat with the server's reports.

`World` is the state of one simulated environment here. A hop is the connection from a `lower` node to an `upper` one. A request's `place`
is its index in `world.requests`, and `demand.top` is the tier that answers it. `hops.send_down` returns the message that it has scheduled,
and the caller fills in further fields.
"""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import hops, workers
from drlctl.envs.simulation.compiled.events import schedule
from drlctl.envs.simulation.compiled.state import (
    ACK,
    CLOUD,
    EDGE,
    EXPIRED,
    LOSS,
    NO_REQUEST,
    PING,
    PONG,
    REFUSAL,
    RESULT,
    UPLINK,
    WAN,
    AboveReport,
    Hop,
    ScheduledEvent,
    SimulatedRequest,
    World,
)
from drlctl.envs.workload import BACKGROUND_BUDGET_S
from drlctl.runtime.protocol.peers import contention, link_estimate
from drlctl.runtime.protocol.peers.downstream import SHORTEST_COUNT_S


def on_work(world: World, event: ScheduledEvent) -> None:
    """A request has arrived. It is acknowledged with the queue that it has joined."""
    node = world.hops[event.hop].upper
    server = world.nodes[node]
    request = world.requests[event.request]
    tier = EDGE if node == request.nodes[EDGE] else CLOUD
    request.expires_at_s[tier] = event.at_s + event.time_s  # for work, `time_s` is its time budget
    work_s = request.demand.work_s[tier]
    # Count the work and the job twice: for the server, and for this hop. `on_ping` finds the part of the other senders from both.
    server.offered_s += work_s / server.cores
    world.hops[event.hop].counted_s += work_s / server.cores
    stay_s = workers.compute_backlog_s(server, event.at_s) + work_s / server.cores if work_s else 0.0
    contention.add_job(server.jobs, stay_s, event.at_s)
    contention.add_job(world.hops[event.hop].jobs_above, stay_s, event.at_s)
    has_job = request.demand.has_job[tier]
    due_at_s = request.expires_at_s[tier] - hops.estimate_remainder_s(world, tier, request)
    is_refused = has_job and not workers.offer_job(world, node, request.place, work_s, due_at_s)
    ack = hops.send_down(world, event.hop, ACK, NO_REQUEST)
    ack.transfer = event.transfer
    request.received_at_s[tier - 1] = event.at_s  # `tier - 1` is the hop below this tier: UPLINK or WAN
    request.acknowledged_at_s[tier - 1] = ack.at_s
    workers.report_queue(server, world.env.now_s, ack.queue)
    if is_refused:
        hops.send_down(world, event.hop, REFUSAL, request.place)
    elif not has_job:
        on_computed(world, tier, request)


def on_background(world: World, edge: int) -> None:
    """A request of another user has arrived at an edge."""
    env = world.env
    env.next_background += 1
    work_s = env.constants.background_s * world.nodes[edge].time_factor
    world.nodes[edge].offered_s += work_s / world.nodes[edge].cores
    workers.offer_job(world, edge, NO_REQUEST, work_s, env.now_s + BACKGROUND_BUDGET_S)


def on_computed(world: World, tier: int, request: SimulatedRequest) -> None:
    """The tier has done its part of a request, and answers or sends it up."""
    kind = RESULT
    if request.demand.top > tier:
        wan = request.hops[WAN]
        if not world.hops[wan].heartbeat.is_reachable:
            kind = LOSS
        elif hops.send_work(world, EDGE, request):
            schedule(world, EXPIRED, wan, request.place, request.expires_at_s[EDGE])
            return
        else:
            kind = REFUSAL
    _answer(world, tier - 1, kind, request)


def on_answer(world: World, request: SimulatedRequest, kind: int) -> None:
    """The edge passes on the cloud's answer, or tells the device that there will be none."""
    if request.is_held[WAN]:  # the edge still waits for the cloud
        request.is_held[WAN] = False
        _answer(world, UPLINK, kind, request)


def _answer(world: World, link: int, kind: int, request: SimulatedRequest) -> None:
    """Send a result, refusal or loss down the request's UPLINK or WAN. `time_s` is when a reply as small as an Ack would arrive."""
    dwell_s = world.env.now_s - request.received_at_s[link]
    hops.send_down(world, request.hops[link], kind, request.place).time_s = request.acknowledged_at_s[link] + dwell_s


def on_loss(world: World, edge: int) -> None:
    """An edge has lost the cloud. It tells the devices of the requests that are there, the oldest first."""
    while True:
        oldest = NO_REQUEST
        for place in range(world.env.num_places):
            request = world.requests[place]
            is_there = request.is_held[WAN] and request.nodes[EDGE] == edge
            if is_there and (oldest == NO_REQUEST or request.arrival_s < world.requests[oldest].arrival_s):
                oldest = place
        if oldest == NO_REQUEST:
            return
        on_answer(world, world.requests[oldest], LOSS)


def on_ping(world: World, event: ScheduledEvent) -> None:
    """Answer a ping or a probe."""
    now_s = world.env.now_s
    node = world.hops[event.hop].upper
    server = world.nodes[node]
    pong = hops.send_down(world, event.hop, PONG, NO_REQUEST)
    pong.transfer = event.transfer
    pong.time_s = event.time_s  # when the ping was sent
    pong.was_alone = event.was_alone
    workers.report_queue(server, now_s, pong.queue)
    hop = world.hops[event.hop]
    pong.above.mean_jobs = contention.compute_mean_jobs(server.jobs, now_s)
    pong.above.others_share = contention.compute_others_share(server.jobs, hop.jobs_above, now_s)
    hop.window = contention.count_node(server.below, hop.window, now_s)
    pong.above.num_others = contention.count_others(server.below)
    if hop.lower >= len(world.devices):  # only a device gets the rest of the report
        return
    if event.kind == PING and now_s - hop.counted_at_s >= SHORTEST_COUNT_S:
        hop.others_load = max(0.0, server.offered_s - hop.counted_s) / (now_s - hop.counted_at_s) if hop.counted_at_s > -math.inf else 0.0
        # The next measurement counts only the work that others offer from now on.
        hop.counted_s = server.offered_s
        hop.counted_at_s = now_s
    pong.above.others_load = hop.others_load
    if server.tier == EDGE:
        _report_above(world.hops[server.first_hop], now_s, pong.above)


def _report_above(wan: Hop, now_s: float, report: AboveReport) -> None:
    hops.copy_queue(wan.queue, report.cloud)
    report.reaches_cloud = wan.heartbeat.is_reachable
    report.cloud_jobs = wan.above.mean_jobs if wan.heartbeat.is_reachable else 0.0
    report.cloud_share = wan.above.others_share
    report.wan_jobs = contention.compute_mean_jobs(wan.jobs, now_s)
    report.cloud_age_s = hops.compute_report_age_s(wan, wan.queue_at_s, now_s)
    report.wan_bytes_per_s = wan.estimate.rate_bytes_per_s
    report.wan_delay_s = wan.estimate.delay_s
    report.wan_age_s = link_estimate.compute_age_s(wan.estimate, now_s)
    report.wan_answer_s = link_estimate.get_recent_answer_s(wan.estimate, now_s)
