"""The edge and the cloud, as in runtime/node/server.py."""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import hops, workers
from drlctl.envs.simulation.compiled.events import request_of, schedule
from drlctl.envs.simulation.compiled.state import (
    ACK,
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
    Environment,
    ScheduledEvent,
    SimulatedRequest,
    World,
)
from drlctl.envs.workload import BACKGROUND_BUDGET_S
from drlctl.runtime.protocol.peers import link_estimate
from drlctl.runtime.protocol.peers.downstream import SHORTEST_COUNT_S


def on_work(world: World, event: ScheduledEvent) -> None:
    """A request has arrived. It is acknowledged with the queue that it has joined."""
    tier = event.hop + 1
    request = request_of(world, event.request)
    request.expires_at_s[tier] = event.at_s + event.time_s
    has_job = request.demand.has_job[tier]
    due_at_s = request.expires_at_s[tier] - hops.remainder_s(world, tier, request)
    is_refused = has_job and not workers.offer_job(world, tier, request.number, request.demand.work_s[tier], due_at_s)
    ack = hops.send_down(world, event.hop, ACK, NO_REQUEST)
    ack.transfer = event.transfer
    workers.report_queue(world.env, tier, ack.queue)
    if is_refused:
        hops.send_down(world, event.hop, REFUSAL, request.number)
    elif not has_job:
        on_computed(world, tier, request)


def on_background(world: World) -> None:
    """A request of another user has arrived at the edge."""
    env = world.env
    env.next_background += 1
    env.offered_s += env.constants.background_s / env.workers[EDGE].cores
    workers.offer_job(world, EDGE, NO_REQUEST, env.constants.background_s, env.now_s + BACKGROUND_BUDGET_S)


def on_computed(world: World, tier: int, request: SimulatedRequest) -> None:
    """The tier has done its part of a request, and answers or sends it up."""
    kind = RESULT
    if request.demand.top > tier:
        if not world.env.hops[WAN].heartbeat.is_reachable:
            kind = LOSS
        elif hops.send_work(world, WAN, request):
            schedule(world, EXPIRED, WAN, request.number, request.expires_at_s[EDGE])
            return
        else:
            kind = REFUSAL
    hops.send_down(world, tier - 1, kind, request.number)


def on_answer(world: World, request: SimulatedRequest, kind: int) -> None:
    """The edge passes on the cloud's answer, or tells the device that there will be none."""
    if request.is_held[WAN]:
        request.is_held[WAN] = False
        hops.send_down(world, UPLINK, kind, request.number)


def on_ping(world: World, event: ScheduledEvent) -> None:
    """Answer a ping or a probe."""
    env = world.env
    pong = hops.send_down(world, event.hop, PONG, NO_REQUEST)
    pong.transfer = event.transfer
    pong.time_s = event.time_s
    pong.was_alone = event.was_alone
    workers.report_queue(env, event.hop + 1, pong.queue)
    if event.hop == UPLINK:
        if event.kind == PING and env.now_s - env.counted_at_s >= SHORTEST_COUNT_S:
            env.others_load = env.offered_s / (env.now_s - env.counted_at_s) if env.counted_at_s > -math.inf else 0.0
            env.offered_s = 0.0
            env.counted_at_s = env.now_s
        _report_above(env, pong.above)


def _report_above(env: Environment, report: AboveReport) -> None:
    wan = env.hops[WAN]
    hops.copy_queue(wan.queue, report.cloud)
    report.reaches_cloud = wan.heartbeat.is_reachable
    report.cloud_age_s = hops.report_age_s(wan, wan.queue_at_s, env.now_s)
    report.others_load = env.others_load
    report.wan_bytes_per_s = wan.estimate.rate_bytes_per_s
    report.wan_delay_s = wan.estimate.delay_s
    report.wan_age_s = link_estimate.age_s(wan.estimate, env.now_s)
