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
A backup is a computation on the device that stands in for the answer from above.
Nodes are numbered tier by tier, so a node below `len(world.devices)` is a device.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from drlctl.envs.simulation.compiled import device, hops, local_steps, observation, routing, servers, state, workers
from drlctl.envs.simulation.compiled.events import release, schedule, set_timer, take_event
from drlctl.envs.simulation.compiled.state import (
    CLOUD,
    DEVICE,
    EDGE,
    NO_REQUEST,
    TRAINER,
    UPLINK,
    WAN,
    Demand,
    EndedRequest,
    ScheduledEvent,
    SimulatedRequest,
    Turn,
    World,
    Worlds,
)
from drlctl.envs.system import PREPARE_S
from drlctl.runtime import accounts
from drlctl.runtime.protocol.peers import heartbeat, link_estimate

MORE_REQUESTS, MORE_EVENTS, MORE_JOBS, MORE_TRANSFERS, AGGREGATED = 1, 2, 4, 8, 16
"""The reasons for an early return, as bits. AGGREGATED: a training round has ended, and the caller must set the work of the next."""
_DEADLINE, _TICK, _EVENT, _BACKGROUND, _HEDGE, _STEPS, _WORKER, _ARRIVAL = range(8)
"""The kinds of things that the loop handles. Of two that are due at the same time, the one with the smaller number comes first.

_EVENT is an entry of the heap `world.events`, _ARRIVAL a request of the workload, and _BACKGROUND one of another user. The rest are timers
of a node: a request expires (_DEADLINE), a heartbeat is due (_TICK), an answer from above is overdue (_HEDGE), the local steps of a
training round end (_STEPS), or a computation ends (_WORKER).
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


def fork_all(worlds: Worlds, forks: Worlds) -> None:
    """Copy the state in use into `forks`, whose lists have the same sizes. A fork pauses the job and has only the decided requests."""
    for index in range(len(worlds.envs)):
        forks.envs[index] = worlds.envs[index]
        _fork(get_world(worlds, index), get_world(forks, index))


def get_world(worlds: Worlds, index: int) -> World:
    """One of the environments. Pass it on at once: numba inlines this function, and then drops assignments to items of its lists."""
    return World(
        worlds.envs[index],
        worlds.devices[index],
        worlds.nodes[index],
        worlds.hops[index],
        worlds.timers[index],
        worlds.requests[index],
        worlds.events[index],
        worlds.jobs[index],
        worlds.transfers[index],
        worlds.rates,
        worlds.arrivals,
        worlds.background_s,
        worlds.backups_s,
    )


# ---------------------------------------------------------------- one environment


def _start(world: World, has_job: bool) -> None:
    schedule(world, state.START, 0, NO_REQUEST, world.env.zero_s - PREPARE_S)
    if has_job:
        schedule(world, state.WEIGHTS, TRAINER, NO_REQUEST, world.env.zero_s)
    for node in range(len(world.nodes)):
        _plan(world, node)


def _advance(world: World, turn: Turn, index: int, ended: Any, num_ended: int) -> tuple[int, int]:
    env = world.env
    if env.asked != NO_REQUEST:
        _decide(world, turn.exit_paths[index], turn.demands, turn.per_file_byte)
    reasons = _run(world)
    if reasons:
        return reasons, num_ended
    num_ended = _take_ended(world, index, ended, num_ended)
    if env.asked != NO_REQUEST:
        _observe(world, world.requests[env.asked], turn, index)
    return 0, num_ended


def _observe(world: World, request: SimulatedRequest, turn: Turn, index: int) -> None:
    env = world.env
    env.num_observed += 1
    turn.asked[index] = request.arrival
    turn.at_s[index] = env.now_s - env.zero_s
    routing.choose(world, request)
    observation.observe(world, request, turn.observed[index])


def _decide(world: World, exit_path: int, demands: Sequence[Demand], per_file_byte: Sequence[Demand]) -> None:
    """Give the observed request the demand of its exit path, adjusted to the size of its file and to the machines of its route."""
    env = world.env
    request = world.requests[env.asked]
    env.asked = NO_REQUEST
    more_bytes = world.arrivals[request.arrival].more_bytes
    # The direct route to the cloud has its own copy of all exit paths, from `first_direct` on.
    request.exit_path = exit_path + (env.constants.first_direct if routing.is_direct(world, request.nodes[EDGE]) else 0)
    if demands[request.exit_path].top > DEVICE and accounts.is_used_up(world.devices[request.nodes[DEVICE]].balance.traffic):
        request.exit_path = env.constants.first_backup  # the budget for traffic is spent, so the device computes
    mean = demands[request.exit_path]
    per_byte = per_file_byte[request.exit_path]
    demand = request.demand
    demand.top = mean.top
    demand.is_unsure = mean.is_unsure
    for tier in range(len(mean.work_s)):
        demand.has_job[tier] = mean.has_job[tier]
        demand.has_stages[tier] = mean.has_stages[tier]
        usual_s = mean.work_s[tier] + per_byte.work_s[tier] * more_bytes
        demand.work_s[tier] = usual_s * world.nodes[request.nodes[tier]].time_factor
    request.edge_s = demand.work_s[EDGE] / routing.get_time_factor(world, request.nodes[EDGE])
    for hop in range(len(mean.sent_bytes)):
        demand.sent_bytes[hop] = mean.sent_bytes[hop] + per_byte.sent_bytes[hop] * more_bytes
    if request.is_open:
        schedule(world, state.DECIDED, request.hops[UPLINK], request.place, env.now_s + env.constants.base_s)
    else:  # the device has not admitted it
        device.add_ended(world, request)


def _take_ended(world: World, index: int, ended: Sequence[EndedRequest], num: int) -> int:
    env = world.env
    while env.first_ended != NO_REQUEST:
        request = world.requests[env.first_ended]
        env.first_ended = request.following
        ended[num].env = index
        _describe(world, request, ended[num])
        num += 1
        release(world, request.place)
    return num


def _describe(world: World, request: SimulatedRequest, ended: EndedRequest) -> None:
    has_backup = request.backup_path >= 0
    ended.id = world.arrivals[request.arrival].id
    ended.example = world.arrivals[request.arrival].example
    ended.decided_path = request.exit_path
    ended.final_path = request.backup_path if has_backup else request.exit_path
    ended.duration_s = request.duration_s
    ended.latency_s = request.duration_s if request.is_answered else world.env.constants.deadline_s
    ended.miss = 1.0 - request.is_answered
    ended.joules = request.joules
    ended.uplink_bytes = request.demand.sent_bytes[UPLINK] * request.was_sent
    ended.wan_bytes = request.demand.sent_bytes[WAN] * (request.is_answered and not has_backup)
    ended.is_answered = request.is_answered
    ended.is_decided = request.is_decided
    ended.was_sent = request.was_sent
    ended.has_computed = request.busy_s > 0
    ended.is_late_cascade = has_backup and request.demand.is_unsure


def _fork(world: World, fork: World) -> None:
    env = world.env
    _copy(world.devices, fork.devices, len(world.devices))
    _copy(world.nodes, fork.nodes, len(world.nodes))
    _copy(world.hops, fork.hops, len(world.hops))
    _copy(world.timers, fork.timers, len(world.timers))
    _copy(world.requests, fork.requests, env.num_places)
    _copy(world.events, fork.events, env.num_events + 1)
    for node in range(len(world.nodes)):
        queue = world.nodes[node]  # its running jobs are before position `first`, and the waiting ones from there on
        for turn in range(queue.first - queue.num_running, queue.first + queue.num_waiting):
            place = turn & (len(world.jobs[node]) - 1)  # a ring buffer whose size is a power of two
            fork.jobs[node][place] = world.jobs[node][place]
    for hop in range(len(world.hops)):
        _copy(world.transfers[hop], fork.transfers[hop], world.hops[hop].num_transfers)
    fork.env.steps.last_s = -math.inf  # the training job counts as over
    fork.env.next_arrival = len(world.arrivals) - 1  # its time is infinite
    fork.env.asked = NO_REQUEST
    if env.asked != NO_REQUEST and world.requests[env.asked].is_open:
        request = fork.requests[env.asked]
        device.remove_open(fork, request)
        _plan(fork, request.nodes[DEVICE])


def _copy(source: Any, target: Any, num: int) -> None:
    for place in range(num):
        target[place] = source[place]


# ---------------------------------------------------------------- its loop


def _run(world: World) -> int:
    """Simulate until a device asks for a decision, or all requests have ended. Returns the reasons for an early return, or 0."""
    env = world.env
    while env.asked == NO_REQUEST and (env.num_open or world.arrivals[env.next_arrival].at_s < math.inf):
        reasons = _find_stop_reasons(world)
        if reasons:
            return reasons
        what, at_s = _find_next(world)
        env.now_s = max(env.now_s, at_s)
        node = world.timers[1].node  # the root of the tree is the earliest timer
        if what == _EVENT:
            event = take_event(world)
            node = _on_event(world, event)
            release(world, event.request)
        elif what == _ARRIVAL:
            node = world.arrivals[env.next_arrival].id // env.constants.requests_per_device
            env.asked = device.on_arrival(world, node).place
        elif what == _BACKGROUND:
            node = len(world.devices)  # the first edge
            servers.on_background(world, node)
        else:
            _on_timer(world, node, what)
        _plan(world, node)
    return 0


def _find_stop_reasons(world: World) -> int:
    """The reasons for an early return, as bits; 0 if the loop can go on.

    Each list needs room for all that one pass of the loop can add. The worst case is the loss of a node: a device may then queue a job
    for each open request, and an edge may send an event for each request that waits for the cloud. Each of those has an event in the heap
    already, so twice the present number is enough.
    """
    env = world.env
    if 2 * env.num_events + 2 * len(world.hops) + 6 > len(world.events):
        reasons = MORE_EVENTS
    else:
        reasons = 0
    reasons |= MORE_REQUESTS if env.num_places == len(world.requests) else 0
    reasons |= MORE_JOBS if env.most_jobs + env.most_open >= len(world.jobs[0]) else 0
    reasons |= MORE_TRANSFERS if env.most_transfers + env.constants.most_routes > len(world.transfers[0]) else 0
    return reasons | (AGGREGATED if env.steps.is_aggregated else 0)


def _find_next(world: World) -> tuple[int, float]:
    """The kind and the time of the next timer, event, arrival or background request."""
    env = world.env
    first = world.timers[1].what, world.timers[1].at_s
    if env.num_events:
        first = _pick_earlier(first, _EVENT, world.events[1].at_s)
    first = _pick_earlier(first, _ARRIVAL, env.zero_s + world.arrivals[env.next_arrival].at_s)
    return _pick_earlier(first, _BACKGROUND, env.zero_s + world.background_s[env.next_background])


def _plan(world: World, node: int) -> None:
    """Set a node's timer to its next due action. Each event changes the state of only one node, and the loop then calls this for it."""
    first = _WORKER, world.nodes[node].done_at_s
    for hop in hops.list_node_hops(world, node):
        first = _pick_earlier(first, _TICK, heartbeat.find_next_tick_at_s(world.hops[hop].heartbeat))
    if node < len(world.devices):
        own = world.devices[node]
        first = _pick_earlier(first, _HEDGE, own.next_hedge_at_s)
        if own.num_open:  # all requests have the same time limit, so the oldest expires first
            first = _pick_earlier(first, _DEADLINE, world.requests[own.first_open].expires_at_s[DEVICE])
    if node == TRAINER:
        first = _pick_earlier(first, _STEPS, world.env.steps.done_at_s)
    set_timer(world, node, first[0], first[1])


def _pick_earlier(first: tuple[int, float], what: int, at_s: float) -> tuple[int, float]:
    if at_s < first[1] or (at_s == first[1] and what < first[0]):
        return (what, at_s)
    return first


def _on_timer(world: World, node: int, what: int) -> None:
    if what == _WORKER:
        _on_worker_done(world, node)
    elif what == _TICK:
        _on_tick(world, node)
    elif what == _DEADLINE:
        device.end(world, world.requests[world.devices[node].first_open], False)
    elif what == _HEDGE:
        device.on_hedge_due(world, node)
    else:
        local_steps.on_steps_done(world)


def _on_event(world: World, event: ScheduledEvent) -> int:
    """Handle an event, and return the node at which it happened."""
    # state.py numbers the kinds in order: messages that go up (below ACK), messages that go down (ACK to LOSS), and then all others.
    kind = event.kind
    if kind == state.WORK:
        servers.on_work(world, event)
    elif kind < state.ACK:  # PING or PROBE
        servers.on_ping(world, event)
    elif kind <= state.LOSS:  # a message on its way down
        _receive_from_above(world, event)
    elif kind == state.DECIDED:
        device.on_decided(world, world.requests[event.request])
    elif kind == state.EXPIRED:
        servers.on_answer(world, world.requests[event.request], state.REFUSAL)
    elif kind == state.START:
        for node in range(len(world.devices) if world.env.constants.has_prices else 0):
            accounts.restart(hops.update_accounts(world, node))
        for node in range(len(world.nodes)):
            hops.restart(world, node)
        for node in range(len(world.devices)):
            device.on_start(world, node)
    elif kind == state.UPDATE_ACK:
        hops.on_ack(world, event.hop, event.transfer)
    elif kind == state.AGGREGATION:
        local_steps.on_aggregation(world)
    else:
        local_steps.on_weights(world)
    if kind < state.ACK:
        return world.hops[event.hop].upper
    return world.hops[event.hop].lower


def _receive_from_above(world: World, event: ScheduledEvent) -> None:
    hop = world.hops[event.hop]
    hops.note_message(hop, event.at_s)
    if event.kind == state.RESULT:
        hops.charge_traffic(world, event.hop, accounts.estimate_traffic(world.env.constants.result_bytes))
        link_estimate.on_answer(hop.estimate, world.env.constants.result_bytes, event.time_s, event.at_s)
    if event.kind <= state.PONG:  # ACK or PONG
        hops.on_report(world, hop, event, event.kind == state.PONG)
        hops.on_ack(world, event.hop, event.transfer)
    elif hop.lower < len(world.devices):
        device.on_answer(world, world.requests[event.request], event.kind)
    else:
        servers.on_answer(world, world.requests[event.request], event.kind)


def _on_worker_done(world: World, node: int) -> None:
    place, took_s = workers.finish_job(world, node)
    if place == NO_REQUEST:
        return
    request = world.requests[place]
    if node >= len(world.devices):
        servers.on_computed(world, EDGE if node == request.nodes[EDGE] else CLOUD, request)
    elif request.is_open:
        request.busy_s += took_s
        device.on_computed(world, request)
    release(world, place)


def _on_tick(world: World, node: int) -> None:
    is_device = node < len(world.devices)
    if is_device:
        device.set_rest(world, node)
    for hop in hops.list_node_hops(world, node):
        if heartbeat.find_next_tick_at_s(world.hops[hop].heartbeat) > world.env.now_s:
            continue
        is_lost = hops.is_lost(world, hop)
        for _ in range(hops.ping(world, hop)):
            if is_device:
                device.charge_heartbeat(world, node)
        if is_lost and is_device:
            device.on_loss(world, hop)
        elif is_lost:
            servers.on_loss(world, node)
