"""The event loop of one environment, and the functions that apply it to N. compiler.py makes the latter callable.

Lists have a fixed size here. If one might overflow, a function returns early with that reason, and goes on when it is called again.
"""

from __future__ import annotations

import math
from typing import Any

from drlctl.envs.simulation.compiled import device, hops, local_steps, observation, servers, state, workers
from drlctl.envs.simulation.compiled.events import request_of, schedule, take_event
from drlctl.envs.simulation.compiled.state import DEVICE, NO_REQUEST, UPLINK, WAN, Demand, ScheduledEvent, TierWorkers, World, Worlds
from drlctl.envs.system import PREPARE_S
from drlctl.runtime.protocol.peers import heartbeat

MORE_REQUESTS, MORE_EVENTS, MORE_JOBS, AGGREGATED = 1, 2, 4, 8
"""The reasons for an early return, as bits."""
_DEADLINE, _UPLINK_TICK, _WAN_TICK, _EVENT, _BACKGROUND, _HEDGE, _STEPS, _WORKER = range(8)
"""What happens next. The workers of edge and cloud have the two numbers after these."""


def start_all(worlds: Worlds, has_job: bool) -> None:
    """Schedule the start of the episodes."""
    for index in range(len(worlds.envs)):
        _start(world_of(worlds, index), has_job)


def run_all(worlds: Worlds, arrival_s: Any) -> int:
    """Simulate until the next requests are observed, which arrive at `arrival_s` [N]; if that is infinite, until all have ended."""
    reasons = 0
    for index in range(len(worlds.envs)):
        reasons |= _run(world_of(worlds, index), arrival_s[index])
    return reasons


def observe_all(worlds: Worlds, more_bytes: Any, raw: Any, of_job: Any) -> None:
    """Let the next requests arrive. Their observations go into `raw` [fields, N], the job's steps and bytes into `of_job` [2, N]."""
    for index in range(len(worlds.envs)):
        _observe(world_of(worlds, index), more_bytes[index], raw[:, index], of_job[:, index])


def decide_all(worlds: Worlds, exit_paths: Any, demands: Any, per_file_byte: Any) -> None:
    """Decide the observed requests: `exit_paths` [N] are indices into the other two."""
    for index in range(len(worlds.envs)):
        path = exit_paths[index]
        _decide(world_of(worlds, index), path, demands[path], per_file_byte[path])


def take_ended(worlds: Worlds, ended: Any, envs: Any) -> int:
    """Copy the requests that have ended since the last call into `ended`, and their environments into `envs`. Returns their number."""
    num = 0
    for index in range(len(worlds.envs)):
        num = _take_ended(world_of(worlds, index), index, ended, envs, num)
    return num


def fork_all(worlds: Worlds, forks: Worlds, num_decided: int) -> None:
    """Copy all that is in use into lists of the same sizes. There the training job pauses, and only the decided requests exist."""
    for index in range(len(worlds.envs)):
        _fork(world_of(worlds, index), world_of(forks, index), forks.envs, index, num_decided)


def world_of(worlds: Worlds, index: int) -> World:
    """One of the environments. Pass it on at once: numba inlines this function, and then drops assignments to items of its lists."""
    return World(
        worlds.envs[index],
        worlds.requests[index],
        worlds.events[index],
        worlds.jobs[index],
        worlds.transfers[index],
        worlds.rates,
        worlds.background_s,
        worlds.backups_s,
    )


# ---------------------------------------------------------------- one environment


def _start(world: World, has_job: bool) -> None:
    schedule(world, state.START, UPLINK, NO_REQUEST, world.env.zero_s - PREPARE_S)
    if has_job:
        schedule(world, state.WEIGHTS, UPLINK, NO_REQUEST, world.env.zero_s)


def _observe(world: World, more_bytes: float, raw: Any, of_job: Any) -> None:
    observation.observe(world, device.on_arrival(world, more_bytes), raw)
    of_job[0] = workers.steps_left_s(world.env)
    of_job[1] = observation.update_bytes(world)


def _decide(world: World, exit_path: int, mean: Demand, per_byte: Demand) -> None:
    request = request_of(world, world.env.num_arrived - 1)
    request.exit_path = exit_path
    demand = request.demand
    demand.top = mean.top
    for tier in range(len(mean.work_s)):
        demand.has_job[tier] = mean.has_job[tier]
        demand.has_stages[tier] = mean.has_stages[tier]
        demand.work_s[tier] = mean.work_s[tier] + per_byte.work_s[tier] * request.more_bytes
    for hop in range(len(mean.sent_bytes)):
        demand.sent_bytes[hop] = mean.sent_bytes[hop] + per_byte.sent_bytes[hop] * request.more_bytes
    schedule(world, state.DECIDED, UPLINK, request.number, world.env.now_s + world.env.constants.base_s)


def _take_ended(world: World, index: int, ended: Any, envs: Any, num: int) -> int:
    for number in range(world.env.first_untaken, world.env.num_arrived):
        request = request_of(world, number)
        if not request.is_open and not request.is_taken:
            request.is_taken = True
            ended[num] = request
            envs[num] = index
            num += 1
    world.env.first_untaken = world.env.first_open
    return num


def _fork(world: World, fork: World, fork_envs: Any, index: int, num_decided: int) -> None:
    env = world.env
    _free_requests(world)
    fork_envs[index] = env
    fork.env.steps.last_s = -math.inf
    if env.num_arrived > num_decided:
        fork.env.num_arrived = num_decided
        fork.env.num_open -= request_of(world, num_decided).is_open
    for number in range(env.first_kept, env.num_arrived):
        fork.requests[number & (len(fork.requests) - 1)] = request_of(world, number)
    for place in range(1, env.num_events + 1):
        fork.events[place] = world.events[place]
    for tier in range(len(env.workers)):
        for turn in _turns(env.workers[tier]):
            place = turn & (len(world.jobs[tier]) - 1)
            fork.jobs[tier][place] = world.jobs[tier][place]
    for hop in range(len(env.hops)):
        for place in range(env.hops[hop].num_transfers):
            fork.transfers[hop][place] = world.transfers[hop][place]


# ---------------------------------------------------------------- its loop


def _run(world: World, arrival_s: float) -> int:
    env = world.env
    until_s = env.zero_s + arrival_s + env.constants.look_s
    while until_s < math.inf or env.num_open:
        reasons = _reasons_to_stop(world)
        if reasons:
            return reasons
        what, at_s = _next(world)
        if at_s > until_s:
            env.now_s = until_s
            if env.num_arrived - env.first_kept >= len(world.requests):
                _free_requests(world)
            return MORE_REQUESTS if env.num_arrived - env.first_kept >= len(world.requests) else 0
        env.now_s = max(env.now_s, at_s)
        if what == _DEADLINE:
            device.end(world, request_of(world, env.first_open), False)
        elif what <= _WAN_TICK:
            _on_tick(world, what - _UPLINK_TICK)
        elif what == _EVENT:
            _on_event(world, take_event(world))
        elif what == _BACKGROUND:
            servers.on_background(world)
        elif what == _HEDGE:
            device.on_hedge_due(world)
        elif what == _STEPS:
            local_steps.on_steps_done(world)
        else:
            _on_worker_done(world, what - _WORKER)
    return 0


def _reasons_to_stop(world: World) -> int:
    """The loss of a node may cause an event or a job for each of its requests. Each of the edge's has an event already."""
    env = world.env
    most_jobs = max(_num_jobs(env.workers[0]) + env.num_open, _num_jobs(env.workers[1]), _num_jobs(env.workers[2]))
    reasons = MORE_EVENTS if 2 * env.num_events + 8 > len(world.events) else 0
    reasons |= MORE_JOBS if most_jobs >= len(world.jobs[0]) else 0
    return reasons | (AGGREGATED if env.steps.is_aggregated else 0)


def _num_jobs(tier: TierWorkers) -> int:
    return tier.num_running + tier.num_waiting


def _turns(tier: TierWorkers) -> range:
    """The places of a tier's jobs in its ring."""
    return range(tier.first - tier.num_running, tier.first + tier.num_waiting)


def _next(world: World) -> tuple[int, float]:
    """What happens next, and when. At the same time, the first in this tuple does."""
    env = world.env
    times_s = (
        request_of(world, env.first_open).expires_at_s[DEVICE] if env.num_open else math.inf,
        heartbeat.next_tick_at_s(env.hops[UPLINK].heartbeat),
        heartbeat.next_tick_at_s(env.hops[WAN].heartbeat),
        world.events[1].at_s if env.num_events else math.inf,
        env.zero_s + world.background_s[env.next_background],
        env.next_hedge_at_s,
        env.steps.done_at_s,
        env.workers[0].done_at_s,
        env.workers[1].done_at_s,
        env.workers[2].done_at_s,
    )
    first = 0
    for what in range(1, len(times_s)):
        if times_s[what] < times_s[first]:
            first = what
    return first, times_s[first]


def _on_event(world: World, event: ScheduledEvent) -> None:
    env = world.env
    kind = event.kind
    if kind == state.WORK:
        servers.on_work(world, event)
    elif kind < state.ACK:
        servers.on_ping(world, event)
    elif kind <= state.LOSS:
        _from_above(world, event)
    elif kind == state.DECIDED:
        device.on_decided(world, request_of(world, event.request))
    elif kind == state.EXPIRED:
        servers.on_answer(world, request_of(world, event.request), state.REFUSAL)
    elif kind == state.START:
        for index in range(len(env.hops)):
            hops.restart(world, index)
        env.used_at_s = env.now_s
        env.radio_free_at_s = -math.inf
        env.heartbeat_joules = device.transmit(env, 0.0)
    elif kind == state.UPDATE_ACK:
        hops.on_ack(world, event.hop, event.transfer)
    elif kind == state.AGGREGATION:
        local_steps.on_aggregation(world)
    else:
        local_steps.on_weights(env)


def _from_above(world: World, event: ScheduledEvent) -> None:
    hop = world.env.hops[event.hop]
    hops.heard(hop, event.at_s)
    if event.kind <= state.PONG:
        hops.on_report(hop, event, event.kind == state.PONG)
        hops.on_ack(world, event.hop, event.transfer)
    else:
        _on_answer(world, event.hop, event.request, event.kind)


def _on_answer(world: World, index: int, number: int, kind: int) -> None:
    if index == UPLINK:
        device.on_answer(world, request_of(world, number), kind)
    else:
        servers.on_answer(world, request_of(world, number), kind)


def _on_worker_done(world: World, tier: int) -> None:
    number, took_s = workers.finish_job(world, tier)
    if number == NO_REQUEST:
        return
    request = request_of(world, number)
    if tier != DEVICE:
        servers.on_computed(world, tier, request)
    elif request.is_open:
        request.busy_s += took_s
        device.on_computed(world, request)


def _on_tick(world: World, index: int) -> None:
    env = world.env
    if index == UPLINK:
        device.check_idle(env)
    is_lost = hops.is_lost(world, index)
    for _ in range(hops.ping(world, index)):
        env.heartbeat_joules += device.transmit(env, 0.0) if index == UPLINK else 0.0
    if is_lost:
        for number in range(env.first_kept, env.num_arrived):
            _on_answer(world, index, number, state.LOSS)


def _free_requests(world: World) -> None:
    """Find the first request that a node, a message or the caller still needs."""
    env = world.env
    first = env.first_untaken
    for place in range(1, env.num_events + 1):
        first = _earlier(first, world.events[place].request)
    for tier in range(len(env.workers)):
        for turn in _turns(env.workers[tier]):
            first = _earlier(first, workers.job_at(world, tier, turn).request)
    env.first_kept = first


def _earlier(first: int, request: int) -> int:
    return first if request == NO_REQUEST else min(first, request)
