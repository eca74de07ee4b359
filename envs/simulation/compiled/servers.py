"""The compiled simulator's edges and cloud, as in runtime/core/server.py.

loop.py calls `on_work` when a request arrives at a server, and `reply` when the server's attempt
has ended. `on_ping` answers a heartbeat with the server's reports. A hop is the connection from a
`lower` node to an `upper` one.
"""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import attempts, estimator, hops, pipeline, workers
from drlctl.envs.simulation.compiled.events import release, use
from drlctl.envs.simulation.compiled.state import (
    EDGE,
    NONE,
    PING,
    PONG,
    REFUSAL,
    RESULT,
    Hop,
    ScheduledEvent,
    SimState,
    SimulatedAttempt,
    UpstreamReport,
)
from drlctl.envs.workload import BACKGROUND_BUDGET_S
from drlctl.runtime.core.peers import contention, link_estimate
from drlctl.runtime.core.peers.connection import PROBE_WIRE_BYTES
from drlctl.runtime.core.peers.downstream import SERVED_S, SHORTEST_COUNT


def on_work(sim: SimState, event: ScheduledEvent) -> None:
    """A request has arrived.

    The server holds a reference to it until it replies, or the sender cancels it.
    """
    hop = sim.hops[event.hop]
    server = sim.nodes[hop.upper]
    sender = sim.attempts[event.attempt]
    use(sim, event.request)
    attempt = attempts.allocate(
        sim, sim.requests[event.request], hop.upper, sender.path, server.first_hop
    )
    attempt.downstream = sender.place
    attempt.video_bytes = sender.video_bytes
    sender.upstream = attempt.place
    attempt.due_at_s = event.time_s
    attempt.is_late = sender.was_sent_late
    attempt.expires_at_s = event.time_s + (0.0 if attempt.is_late else sim.env.constants.grace_s)
    server.expires_at_s = min(server.expires_at_s, max(event.at_s, attempt.expires_at_s))
    _note_arrival(sim, hop, attempt)
    if not attempt.is_late:
        _count_load(sim, hop, attempt)

    attempt.estimate.remainder_s = 0.0
    if attempts.get_top(sim, attempt) > server.tier:
        estimator.update(sim, attempt, estimator.NOTHING_AHEAD)
    pipeline.start(sim, attempt)


def _count_load(sim: SimState, hop: Hop, attempt: SimulatedAttempt) -> None:
    """Count an attempt's work and its job twice: for the server, and for the hop.

    `on_ping` finds the part of the other senders from both.
    """
    now_s = sim.env.now_s
    server = sim.nodes[hop.upper]
    load_s = (
        workers.estimate_slowdown(server, now_s)
        * server.time_factor
        * sim.demands[attempt.path].reference_s[server.tier]
        / server.cores
    )
    server.offered_s += load_s
    hop.counted_s += load_s
    stay_s = workers.estimate_wait_s(sim, hop.upper, math.inf) + load_s if load_s else 0.0
    contention.add_job(server.jobs, stay_s, now_s)
    contention.add_job(hop.upstream_jobs, stay_s, now_s)


def _note_arrival(sim: SimState, hop: Hop, attempt: SimulatedAttempt) -> None:
    """Keep a Work's acknowledgement for the next receipt, whose receiver releases the request."""
    use(sim, attempt.request)
    attempt.arrived_at_s = sim.env.now_s
    attempt.next_arrival = NONE
    if hop.first_arrival == NONE:
        hop.first_arrival = attempt.place
    else:
        sim.attempts[hop.last_arrival].next_arrival = attempt.place
    hop.last_arrival = attempt.place


def on_background(sim: SimState, edge: int) -> None:
    """A request of another user has arrived at an edge."""
    env = sim.env
    server = sim.nodes[edge]
    env.next_background += 1
    work_s = env.constants.background_s * server.time_factor
    server.offered_s += workers.estimate_slowdown(server, env.now_s) * work_s / server.cores
    workers.offer_background(sim, edge, work_s, env.now_s + BACKGROUND_BUDGET_S)


def on_cancel(sim: SimState, event: ScheduledEvent) -> None:
    """The sender of a Work no longer waits for its reply."""
    place = sim.attempts[event.attempt].upstream
    if place != NONE and pipeline.is_running(sim.attempts[place]):
        pipeline.cancel(sim, sim.attempts[place])
        release(sim, event.request)


def expire(sim: SimState, node: int) -> None:
    """End the attempts of a server that have timed out."""
    server = sim.nodes[node]
    server.expires_at_s = math.inf
    for place in range(sim.env.num_attempts):
        attempt = sim.attempts[place]
        if attempt.node != node or not pipeline.is_running(attempt):
            continue
        if attempt.expires_at_s <= sim.env.now_s:
            pipeline.cancel(sim, attempt)
            pipeline.end(sim, attempt, REFUSAL)
        else:
            server.expires_at_s = min(server.expires_at_s, attempt.expires_at_s)


def reply(sim: SimState, attempt: SimulatedAttempt) -> None:
    """Tell the sender how an attempt has ended."""
    num_bytes = sim.env.constants.result_bytes if attempt.end == RESULT else 0
    index = sim.attempts[attempt.downstream].hop
    if attempt.end == RESULT and not attempt.is_late and sim.env.now_s <= attempt.due_at_s:
        workers.note_served(sim.nodes[attempt.node], index, sim.env.now_s)

    message = _send_with_receipt(sim, index, attempt.end, attempt.request, num_bytes)
    message.attempt = attempt.downstream
    release(sim, attempt.request)


def _send_with_receipt(
    sim: SimState, index: int, kind: int, request: int, num_bytes: int
) -> ScheduledEvent:
    hop = sim.hops[index]
    server = sim.nodes[hop.upper]
    message = hops.send_down(sim, index, kind, request, num_bytes)
    message.sent_at_s = sim.env.now_s
    message.first_arrival = hop.first_arrival
    hop.first_arrival = NONE
    message.queue.backlog_s = workers.estimate_wait_s(sim, hop.upper, math.inf)
    message.queue.num_waiting = server.num_waiting
    message.queue.slowdown = workers.estimate_least_slowdown(server, sim.env.now_s)
    return message


def on_ping(sim: SimState, event: ScheduledEvent) -> None:
    """Answer a ping or a probe."""
    now_s = sim.env.now_s
    node = sim.hops[event.hop].upper
    server = sim.nodes[node]
    is_echoed = event.kind != PING and event.is_echoed
    pong = _send_with_receipt(sim, event.hop, PONG, NONE, PROBE_WIRE_BYTES if is_echoed else 0)
    pong.transfer = event.transfer
    pong.time_s = event.time_s  # when the ping was sent
    pong.was_alone = event.was_alone
    served_at_s = server.other_served_at_s if server.served_hop == event.hop else server.served_at_s
    pong.serves_others = now_s - served_at_s < SERVED_S
    hop = sim.hops[event.hop]
    pong.upstream_report.mean_jobs = contention.compute_mean_jobs(server.jobs, now_s)
    pong.upstream_report.others_share = contention.compute_others_share(
        server.jobs, hop.upstream_jobs, now_s
    )
    hop.window = contention.count_node(server.downstream, hop.window, now_s)
    pong.upstream_report.num_others = contention.count_others(server.downstream)
    if hop.lower >= len(sim.devices):  # only a device gets the rest of the report
        return
    if event.kind == PING and now_s - hop.counted_at_s >= SHORTEST_COUNT * hop.heartbeat.period_s:
        hop.others_load = (
            max(0.0, server.offered_s - hop.counted_s) / (now_s - hop.counted_at_s)
            if hop.counted_at_s > -math.inf
            else 0.0
        )
        # The next measurement counts only the work that others offer from now on.
        hop.counted_s = server.offered_s
        hop.counted_at_s = now_s

    pong.upstream_report.others_load = hop.others_load
    if server.tier == EDGE:
        _report_upstream(sim.hops[server.first_hop], now_s, pong.upstream_report)
        pong.upstream_report.reaches_cloud &= sim.env.constants.has_cloud


def _report_upstream(wan: Hop, now_s: float, report: UpstreamReport) -> None:
    hops.copy_queue(wan.queue, report.cloud)
    report.reaches_cloud = wan.heartbeat.is_reachable
    report.cloud_jobs = wan.upstream_report.mean_jobs if wan.heartbeat.is_reachable else 0.0
    report.cloud_share = wan.upstream_report.others_share
    report.wan_jobs = contention.compute_mean_jobs(wan.jobs, now_s)
    report.cloud_age_s = hops.compute_report_age_s(wan, wan.queue_at_s, now_s)
    report.wan_bytes_per_s = wan.estimate.rate_bytes_per_s
    report.wan_delay_s = wan.estimate.delay_s
    report.wan_age_s = link_estimate.compute_age_s(wan.estimate, now_s)
    report.wan_response_s = link_estimate.get_recent_response_s(wan.estimate, now_s)
