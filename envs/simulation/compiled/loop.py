"""The event loop of one environment, and the entry points that run it for N environments. compiler.py compiles the entry points.

`EpisodeBatch` calls `advance_all` for each decision. In every environment, `_advance` then takes these steps:

1. `_decide` applies the decision to the request that was observed last.
2. `_run` handles timers, events, arrivals and background requests in the order of their times, until a device asks for a decision.
3. `_take_ended` writes the outcomes of the requests that have ended.
4. `_observe` writes the observation of the request that the device asks about.

Lists have a fixed size here. If one might overflow, `advance_all` returns early with that reason. The caller grows the list, and calls it
again to go on. A fork is a copy of the environments, in which `EpisodeBatch.compute_pending_cost` runs the unfinished requests to the end.

`World` is the state of one environment here, and a `Turn` has the input and output arrays of one decision in all environments.
A hop is the connection from a `lower` node to an `upper` one. A `Demand` has the work and the bytes that a request needs on its way.
A request is open from its admission until it ends. Its `place` is its index in `world.requests`.
An exit path is a decision together with the exit at which the request leaves the network. Each has an index, and a `Demand`.
Nodes are numbered tier by tier, so a downstream node `len(world.devices)` is a device.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from drlctl.envs.simulation.compiled import attempts, device, hops, local_steps, observation, pipeline, routing, servers, state, workers
from drlctl.envs.simulation.compiled.events import release, schedule, set_timer, take_event
from drlctl.envs.simulation.compiled.state import (
    DEVICE,
    NONE,
    TRAINER,
    WAN,
    EndedRequest,
    ScheduledEvent,
    SimulatedRequest,
    Turn,
    World,
    Worlds,
)
from drlctl.envs.system import PREPARE_S
from drlctl.runtime.core import accounts
from drlctl.runtime.core.peers import heartbeat

MORE_REQUESTS, MORE_EVENTS, MORE_JOBS, MORE_TRANSFERS, MORE_ATTEMPTS, AGGREGATED = 1, 2, 4, 8, 16, 32
"""The reasons for an early return, as bits. AGGREGATED: a training round has ended, and the caller must set the work of the next."""
_ARRIVAL, _BACKGROUND, _EVENT, _STEPS, _WORKER, _TICK, _DECISION = range(7)
"""The kinds of things that the loop handles. Of two that are due at the same time, the one with the smaller number comes first.

_EVENT is an entry of the heap `world.events`, _ARRIVAL a request of the workload, and _BACKGROUND one of another user. The rest are timers
of a node: the local steps of a training round end (_STEPS), a computation ends (_WORKER), or a deadline, a heartbeat or a timer of
the dispatcher is due (_TICK). _DECISION is the event DECIDED, which comes after all that the question has caused.
"""


def start_all(worlds: Worlds, has_job: bool) -> None:
    """Schedule the start of the episodes."""
    for index in range(len(worlds.envs)):
        _start(get_world(worlds, index), has_job)


def advance_all(worlds: Worlds, turn: Turn, ended: Any, num_ended: int) -> tuple[int, int]:
    """Carry out the decisions, simulate until a device asks again, and observe its request.

    Appends the requests that have ended to the first `num_ended` of `ended`. Returns the reasons for an early return, and the new number.
    Each environment does all of this at once, while its state is in the processor's cache.
    """
    all_reasons = 0
    for index in range(len(worlds.envs)):
        # After an early return, skip the environments that have already observed their next request.
        if worlds.envs[index].num_observed <= turn.num_decided:
            reasons, num_ended = _advance(get_world(worlds, index), turn, index, ended, num_ended)
            all_reasons |= reasons
    return all_reasons, num_ended


def fork_all(worlds: Worlds, forks: Worlds, waited_s: Any) -> None:
    """Copy the state in use into `forks`, whose lists have the same sizes. A fork pauses the job and has only the decided requests.

    Writes into `waited_s` [N] how long the undecided ones have waited in total.
    """
    for index in range(len(worlds.envs)):
        forks.envs[index] = worlds.envs[index]
        waited_s[index] = _fork(get_world(worlds, index), get_world(forks, index))


def get_world(worlds: Worlds, index: int) -> World:
    """One of the environments. Pass it on at once: numba inlines this function, and then drops assignments to items of its lists."""
    return World(
        worlds.envs[index],
        worlds.devices[index],
        worlds.nodes[index],
        worlds.hops[index],
        worlds.timers[index],
        worlds.requests[index],
        worlds.attempts[index],
        worlds.events[index],
        worlds.jobs[index],
        worlds.transfers[index],
        worlds.size_errors[index],
        worlds.rates,
        worlds.demands,
        worlds.arrivals,
        worlds.background_s,
        worlds.backups_s,
        worlds.time_factors,
    )


# ---------------------------------------------------------------- one environment


def _start(world: World, has_job: bool) -> None:
    schedule(world, state.START, 0, NONE, world.env.zero_s - PREPARE_S)
    if has_job:
        schedule(world, state.WEIGHTS, TRAINER, NONE, world.env.zero_s)
    for node in range(len(world.nodes)):
        _plan(world, node)


def _advance(world: World, turn: Turn, index: int, ended: Any, num_ended: int) -> tuple[int, int]:
    env = world.env
    if env.asked != NONE:
        _decide(world, turn.exit_paths[index])
    reasons = _run(world)
    if reasons:
        return reasons, num_ended
    num_ended = _take_ended(world, index, ended, num_ended)
    if env.asked != NONE:
        _observe(world, world.requests[env.asked], turn, index)
    return 0, num_ended


def _observe(world: World, request: SimulatedRequest, turn: Turn, index: int) -> None:
    env = world.env
    env.num_observed += 1
    turn.asked[index] = request.arrival
    turn.at_s[index] = env.now_s - env.zero_s
    routing.choose(world, request)
    observation.observe(world, request, turn.observed[index])


def _decide(world: World, exit_path: int) -> None:
    """Send the device the decision for the observed request."""
    env = world.env
    request = world.requests[env.asked]
    env.asked = NONE
    demand = world.demands[exit_path]
    request.exit_path = demand.cloud_path if world.hops[request.hop].leads_to_cloud else exit_path
    if demand.top > DEVICE and accounts.is_used_up(world.devices[request.node].balance.traffic):
        request.exit_path = env.constants.first_backup  # the budget for traffic is spent, so the device computes
    if request.is_open:
        schedule(world, state.DECIDED, request.hop, request.place, env.now_s + env.constants.base_s)
    else:  # the device has not admitted it
        device.add_ended(world, request)


def _take_ended(world: World, index: int, ended: Sequence[EndedRequest], num: int) -> int:
    env = world.env
    while env.first_ended != NONE:
        request = world.requests[env.first_ended]
        env.first_ended = request.following
        ended[num].env = index
        _describe(world, request, ended[num])
        num += 1
        release(world, request.place)
    return num


def _describe(world: World, request: SimulatedRequest, ended: EndedRequest) -> None:
    ended.id = world.arrivals[request.arrival].id
    ended.example = world.arrivals[request.arrival].example
    ended.decided_path = ended.final_path = request.exit_path
    ended.duration_s = request.duration_s
    ended.latency_s = request.duration_s if request.is_answered else world.env.constants.deadline_s
    ended.miss = 1.0 - request.is_answered
    ended.joules = request.joules
    ended.uplink_bytes = request.uplink_bytes
    ended.is_answered = request.is_answered
    ended.is_decided = request.first_attempt != NONE
    ended.wan_bytes = 0.0
    ended.has_computed = False
    if ended.is_decided:
        last = world.attempts[request.last_attempt]
        ended.final_path = last.path
        ended.has_computed = last.busy_s > 0
        if last.end == state.RESULT and not world.hops[last.hop].leads_to_cloud:
            ended.wan_bytes = attempts.count_bytes(world, last, WAN)


def _fork(world: World, fork: World) -> float:
    env = world.env
    _copy(world.devices, fork.devices, len(world.devices))
    _copy(world.nodes, fork.nodes, len(world.nodes))
    _copy(world.hops, fork.hops, len(world.hops))
    _copy(world.timers, fork.timers, len(world.timers))
    _copy(world.requests, fork.requests, env.num_places)
    _copy(world.attempts, fork.attempts, env.num_attempts)
    _copy(world.events, fork.events, env.num_events + 1)
    for node in range(len(world.nodes)):
        queue = world.nodes[node]  # its running jobs are before position `first`, and the waiting ones from there on
        for turn in range(queue.first - queue.num_running, queue.first + queue.num_waiting):
            place = turn & (len(world.jobs[node]) - 1)  # a ring buffer whose size is a power of two
            fork.jobs[node][place] = world.jobs[node][place]
    for hop in range(len(world.hops)):
        _copy(world.transfers[hop], fork.transfers[hop], world.hops[hop].num_transfers)
    for node in range(len(world.devices)):
        _copy(world.size_errors[node], fork.size_errors[node], len(world.size_errors[node]))
    fork.env.steps.last_s = -math.inf  # the training job counts as over
    fork.env.next_arrival = len(world.arrivals) - 1  # its time is infinite
    fork.env.asked = NONE
    waited_s = 0.0
    for place in range(env.num_places):
        request = fork.requests[place]
        if request.is_open and request.exit_path == NONE:
            waited_s += env.now_s - request.arrival_s
            device.remove_open(fork, request)
    return waited_s


def _copy(source: Any, target: Any, num: int) -> None:
    for place in range(num):
        target[place] = source[place]


# ---------------------------------------------------------------- its loop


def _run(world: World) -> int:
    """Simulate until a device asks for a decision, or all requests have ended. Returns the reasons for an early return, or 0."""
    env = world.env
    while env.asked == NONE and (env.num_open or world.arrivals[env.next_arrival].at_s < math.inf):
        reasons = _find_stop_reasons(world)
        if reasons:
            return reasons
        if env.settling == NONE:
            env.settling = _handle_next(world)
        elif not _take_step(world, env.settling):
            _plan(world, env.settling)
            env.settling = NONE
    return 0


def _handle_next(world: World) -> int:
    """Advance to the next thing that is due, handle it, and return the node that must settle, or NONE."""
    env = world.env
    what, at_s = _find_next(world)
    env.now_s = max(env.now_s, at_s)
    node = world.timers[1].node  # the root of the tree is the earliest timer
    is_of_job = what == _STEPS or (what == _EVENT and world.events[1].kind >= state.AGGREGATION)
    if what in (_EVENT, _DECISION):
        event = take_event(world)
        node = _on_event(world, event)
        release(world, event.request)
    elif what == _ARRIVAL:
        node = world.arrivals[env.next_arrival].id // env.constants.requests_per_device
        device.on_arrival(world, node)
    elif what == _BACKGROUND:
        node = len(world.devices)  # the first edge
        servers.on_background(world, node)
    elif what == _WORKER:
        attempt = workers.finish_job(world, node)
        if attempt != NONE:
            pipeline.on_computed(world, world.attempts[attempt])
    elif what == _TICK:
        _on_tick(world, node)
    else:
        local_steps.on_steps_done(world)
    if is_of_job:  # the dispatcher does not see it
        _plan(world, node)
        return NONE
    return node


def _take_step(world: World, node: int) -> bool:
    """Let a node do the next thing that follows from its event. Returns whether more may follow."""
    is_device = node < len(world.devices)
    if is_device and device.take_step(world, node):
        return True
    pipeline.start_next(world, node)
    if is_device:
        device.charge_heartbeats(world, node)
    elif world.env.first_signal != NONE:
        servers.reply(world, world.attempts[pipeline.take_ended(world)])
    return world.env.first_signal != NONE


def _find_stop_reasons(world: World) -> int:
    """The reasons for an early return, as bits; 0 if the loop can go on.

    Each list needs room for all that one pass of the loop can add. At worst, a node sends a Work or a Cancel for each attempt, a device
    starts an attempt for each open request, or a request gets an option for each route and a backup.
    """
    env = world.env
    reasons = MORE_EVENTS if env.num_events + env.num_attempts + 2 * len(world.hops) + 6 > len(world.events) else 0
    reasons |= MORE_ATTEMPTS if env.num_attempts + env.constants.most_routes >= len(world.attempts) else 0
    reasons |= MORE_REQUESTS if env.num_places == len(world.requests) else 0
    reasons |= MORE_JOBS if env.most_jobs + env.most_open >= len(world.jobs[0]) else 0
    reasons |= MORE_TRANSFERS if env.most_transfers + env.most_open + env.constants.most_routes > len(world.transfers[0]) else 0
    return reasons | (AGGREGATED if env.steps.is_aggregated else 0)


def _find_next(world: World) -> tuple[int, float]:
    """The kind and the time of the next timer, event, arrival or background request."""
    env = world.env
    first = world.timers[1].what, world.timers[1].at_s
    if env.num_events:
        first = _pick_earlier(first, _DECISION if world.events[1].kind == state.DECIDED else _EVENT, world.events[1].at_s)
    first = _pick_earlier(first, _ARRIVAL, env.zero_s + world.arrivals[env.next_arrival].at_s)
    return _pick_earlier(first, _BACKGROUND, env.zero_s + world.background_s[env.next_background])


def _plan(world: World, node: int) -> None:
    """Set a node's timer to its next due action. Each event changes the state of only one node, and the loop then calls this for it."""
    tick_at_s = device.find_next_tick_at_s(world, node) if node < len(world.devices) else world.nodes[node].expires_at_s
    for hop in hops.list_node_hops(world, node):
        tick_at_s = min(tick_at_s, heartbeat.find_next_tick_at_s(world.hops[hop].heartbeat))
    first = _pick_earlier((_WORKER, world.nodes[node].done_at_s), _TICK, tick_at_s)
    if node == TRAINER:
        first = _pick_earlier(first, _STEPS, world.env.steps.done_at_s)
    set_timer(world, node, first[0], first[1])


def _pick_earlier(first: tuple[int, float], what: int, at_s: float) -> tuple[int, float]:
    if at_s < first[1] or (at_s == first[1] and what < first[0]):
        return (what, at_s)
    return first


def _on_event(world: World, event: ScheduledEvent) -> int:
    """Handle an event, and return the node at which it happened."""
    # state.py numbers the kinds in order: messages that go up (below PONG), messages that go down (PONG to LOSS), and then all others.
    kind = event.kind
    if kind == state.WORK:
        servers.on_work(world, event)
    elif kind == state.CANCEL:
        servers.on_cancel(world, event)
    elif kind < state.PONG:  # PING or PROBE
        servers.on_ping(world, event)
    elif kind <= state.LOSS:  # a message on its way down
        _receive_from_upstream(world, event)
    elif kind == state.DECIDED:
        device.on_decided(world, world.requests[event.request])
    elif kind == state.START:
        _on_start(world)
    elif kind == state.UPDATE_ACK:
        hops.note_message(world.hops[event.hop], event.at_s)
        hops.on_ack(world, event.hop, event.transfer, event.at_s)
    elif kind == state.AGGREGATION:
        local_steps.on_aggregation(world)
    else:
        local_steps.on_weights(world)
    if kind < state.PONG:
        return world.hops[event.hop].upper
    return world.hops[event.hop].lower


def _on_start(world: World) -> None:
    for node in range(len(world.devices) if world.env.constants.has_prices else 0):
        accounts.restart(hops.update_accounts(world, node))
    for node in range(len(world.nodes)):
        hops.restart(world, node)
    for node in range(len(world.devices)):
        device.on_start(world, node)


def _receive_from_upstream(world: World, event: ScheduledEvent) -> None:
    hops.note_message(world.hops[event.hop], event.at_s)
    hops.on_receipt(world, event)
    if event.kind == state.PONG:
        hops.on_pong(world, event)
    else:
        pipeline.on_reply(world, world.attempts[event.attempt], event.kind)


def _on_tick(world: World, node: int) -> None:
    is_device = node < len(world.devices)
    if is_device:
        device.expire(world, node)
        device.set_rest(world, node)
    elif world.nodes[node].expires_at_s <= world.env.now_s:
        servers.expire(world, node)
    for hop in hops.list_node_hops(world, node):
        beat = world.hops[hop].heartbeat
        if heartbeat.find_next_tick_at_s(beat) <= world.env.now_s:
            num_sent = hops.tick(world, hop)
            if is_device:
                world.devices[node].num_uncharged += num_sent
        if not beat.is_reachable:
            pipeline.on_unreachable(world, hop)
