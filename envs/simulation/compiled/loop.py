"""The event loop of one environment, and the entry points that run it for N environments.

compiler.py compiles the entry points. `EpisodeBatch` calls `advance_all` for each decision. In
every environment, `_advance` then takes these steps:

1. `_decide` applies the decision to the request that was observed last.
2. `_run` handles timers, events, arrivals and background requests in the order of their times,
   until a device asks for a decision.
3. `_take_ended` writes the outcomes of the requests that have ended.
4. `_observe` writes the observation of the request that the device asks about.

Lists have a fixed size here. If one might overflow, `advance_all` returns early with that reason.
The caller grows the list, and calls it again to go on. A fork is a copy of the environments, in
which `EpisodeBatch.compute_pending_cost` runs the unfinished requests to the end.

`SimState` is the state of one environment, and a `Turn` has the input and output arrays of one
decision in all environments. A hop is the connection from a `lower` node to an `upper` one. A
`Demand` has the work and the bytes that a request needs on its way. A request is open from its
admission until it ends. Its `place` is its index in `sim.requests`. An exit path is a decision
together with the exit at which the request leaves the network. Each has an index, and a `Demand`.
Nodes are numbered tier by tier, so a node with a number below `len(sim.devices)` is a device.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from drlctl.envs.simulation.compiled import (
    attempts,
    device,
    hops,
    local_steps,
    observation,
    pipeline,
    routing,
    servers,
    state,
    workers,
)
from drlctl.envs.simulation.compiled.events import release, schedule, set_timer, take_event
from drlctl.envs.simulation.compiled.references import refer_to
from drlctl.envs.simulation.compiled.state import (
    DEVICE,
    NONE,
    TRAINER,
    WAN,
    EndedRequest,
    ScheduledEvent,
    SimState,
    SimStates,
    SimulatedRequest,
    Turn,
)
from drlctl.envs.system import PREPARE_S
from drlctl.runtime.core import accounts
from drlctl.runtime.core.peers import heartbeat

MORE_REQUESTS, MORE_EVENTS, MORE_JOBS, MORE_TRANSFERS, MORE_ATTEMPTS, AGGREGATED = (
    1,
    2,
    4,
    8,
    16,
    32,
)
"""The reasons for an early return, as bits.

AGGREGATED: a training round has ended, and the caller must set the work of the next.
"""
_ARRIVAL, _BACKGROUND, _EVENT, _STEPS, _WORKER, _TICK, _DECISION = range(7)
"""The kinds of things that the loop handles.

Of two that are due at the same time, the one with the smaller number comes first.

_EVENT is an entry of the heap `sim.events`, _ARRIVAL a request of the workload, and _BACKGROUND one
of another user. The rest are timers of a node: the local steps of a training round end (_STEPS), a
computation ends (_WORKER), or a deadline, a heartbeat or a timer of the dispatcher is due (_TICK).
_DECISION is the event DECIDED, which comes after all that the question has caused.
"""


def start_all(sims: SimStates, has_job: bool) -> None:
    """Schedule the start of the episodes."""
    for index in range(len(sims.envs)):
        _start(refer_to(get_sim(sims, index)), has_job)


def advance_all(sims: SimStates, turn: Turn, ended: Any, num_ended: int) -> tuple[int, int]:
    """Carry out the decisions, simulate until a device asks again, and observe its request.

    Appends the requests that have ended to the first `num_ended` of `ended`. Returns the reasons
    for an early return, and the new number. Each environment does all of this at once, while its
    state is in the processor's cache.
    """
    all_reasons = 0
    for index in range(len(sims.envs)):
        # After an early return, skip the environments that have already observed their next
        # request.
        if sims.envs[index].num_observed <= turn.num_decided:
            sim = refer_to(get_sim(sims, index))
            reasons, num_ended = _advance(sim, turn, index, ended, num_ended)
            all_reasons |= reasons
    return all_reasons, num_ended


def fork_all(sims: SimStates, forks: SimStates, waited_s: Any) -> None:
    """Copy the state in use into `forks`, whose lists have the same sizes.

    A fork pauses the job and has only the decided requests.

    Writes into `waited_s` [N] how long the undecided ones have waited in total.
    """
    for index in range(len(sims.envs)):
        forks.envs[index] = sims.envs[index]
        sim, fork = refer_to(get_sim(sims, index)), refer_to(get_sim(forks, index))
        waited_s[index] = _fork(sim, fork)


def get_sim(sims: SimStates, index: int) -> SimState:
    """One of the environments.

    Pass it on at once: numba inlines this function, and then drops assignments to items of its
    lists.
    """
    return SimState(
        sims.envs[index],
        sims.devices[index],
        sims.nodes[index],
        sims.hops[index],
        sims.timers[index],
        sims.requests[index],
        sims.attempts[index],
        sims.events[index],
        sims.jobs[index],
        sims.transfers[index],
        sims.size_errors[index],
        sims.encodings_s[index],
        sims.rates,
        sims.demands,
        sims.arrivals,
        sims.background_s,
        sims.backups_s,
        sims.rungs,
        sims.claims,
        sims.time_factors,
    )


# ---------------------------------------------------------------- one environment


def _start(sim: SimState, has_job: bool) -> None:
    schedule(sim, state.START, 0, NONE, sim.env.zero_s - PREPARE_S)
    if has_job:
        schedule(sim, state.WEIGHTS, TRAINER, NONE, sim.env.zero_s)
    for node in range(len(sim.nodes)):
        _plan(sim, node)


def _advance(sim: SimState, turn: Turn, index: int, ended: Any, num_ended: int) -> tuple[int, int]:
    env = sim.env
    if env.asked != NONE:
        _decide(sim, turn.exit_paths[index])
    reasons = _run(sim)
    if reasons:
        return reasons, num_ended
    num_ended = _take_ended(sim, index, ended, num_ended)
    if env.asked != NONE:
        _observe(sim, sim.requests[env.asked], turn, index)
    return 0, num_ended


def _observe(sim: SimState, request: SimulatedRequest, turn: Turn, index: int) -> None:
    env = sim.env
    env.num_observed += 1
    turn.asked[index] = request.arrival
    turn.at_s[index] = env.now_s - env.zero_s
    routing.choose(sim, request)
    observation.observe(sim, request, turn.observed[index])


def _decide(sim: SimState, exit_path: int) -> None:
    """Send the device the decision for the observed request."""
    env = sim.env
    request = sim.requests[env.asked]
    env.asked = NONE
    request.step_path = exit_path
    request.exit_path = routing.fit_to_route(sim, request, exit_path)
    may_move = sim.demands[exit_path].top > DEVICE and not env.constants.is_pinned
    if may_move and accounts.is_used_up(sim.devices[request.node].balance.traffic):
        # The budget for traffic is spent, so the device computes.
        request.step_path = request.exit_path = env.constants.first_backup
    if request.is_open:
        schedule(sim, state.DECIDED, request.hop, request.place, env.now_s + env.constants.base_s)
    else:  # the device has not admitted it
        device.add_ended(sim, request)


def _take_ended(sim: SimState, index: int, ended: Sequence[EndedRequest], num: int) -> int:
    env = sim.env
    while env.first_ended != NONE:
        request = sim.requests[env.first_ended]
        env.first_ended = request.following
        ended[num].env = index
        _describe(sim, request, ended[num])
        num += 1
        release(sim, request.place)
    return num


def _describe(sim: SimState, request: SimulatedRequest, ended: EndedRequest) -> None:
    ended.id = sim.arrivals[request.arrival].id
    ended.example = sim.arrivals[request.arrival].example
    ended.decided_path = ended.final_path = request.exit_path
    ended.duration_s = request.duration_s
    is_given_up = not (request.is_answered or device.is_past_slo(sim, request.duration_s))
    ended.latency_s = sim.env.constants.deadline_s if is_given_up else request.duration_s
    ended.miss = device.is_miss(sim, request)
    ended.joules = request.joules
    ended.uplink_bytes = request.uplink_bytes
    ended.is_answered = request.is_answered
    ended.is_decided = request.first_attempt != NONE
    ended.wan_bytes = 0.0
    ended.has_computed = False
    if ended.is_decided:
        last = sim.attempts[request.last_attempt]
        ended.final_path = last.path
        ended.has_computed = last.busy_s > 0
        if last.end == state.RESULT and not sim.hops[last.hop].leads_to_cloud:
            ended.wan_bytes = attempts.count_bytes(sim, last, WAN)


def _fork(sim: SimState, fork: SimState) -> float:
    env = sim.env
    _copy(sim.devices, fork.devices, len(sim.devices))
    _copy(sim.nodes, fork.nodes, len(sim.nodes))
    _copy(sim.hops, fork.hops, len(sim.hops))
    _copy(sim.timers, fork.timers, len(sim.timers))
    _copy(sim.requests, fork.requests, env.num_places)
    _copy(sim.attempts, fork.attempts, env.num_attempts)
    _copy(sim.events, fork.events, env.num_events + 1)
    for node in range(len(sim.nodes)):
        # Its running jobs are before position `first`, and the waiting ones from there on.
        queue = sim.nodes[node]
        for turn in range(queue.first - queue.num_running, queue.first + queue.num_waiting):
            place = turn & (len(sim.jobs[node]) - 1)  # a ring buffer whose size is a power of two
            fork.jobs[node][place] = sim.jobs[node][place]

    for hop in range(len(sim.hops)):
        _copy(sim.transfers[hop], fork.transfers[hop], sim.hops[hop].num_transfers)
    for node in range(len(sim.devices)):
        _copy(sim.size_errors[node], fork.size_errors[node], len(sim.size_errors[node]))
        _copy(sim.encodings_s[node], fork.encodings_s[node], len(sim.encodings_s[node]))

    fork.env.steps.last_s = -math.inf  # the training job counts as over
    fork.env.next_arrival = len(sim.arrivals) - 1  # its time is infinite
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


def _run(sim: SimState) -> int:
    """Simulate until a device asks for a decision, or all requests have ended.

    Returns the reasons for an early return, or 0.
    """
    env = sim.env
    while env.asked == NONE and (env.num_open or sim.arrivals[env.next_arrival].at_s < math.inf):
        reasons = _find_stop_reasons(sim)
        if reasons:
            return reasons
        if env.settling == NONE:
            env.settling = _handle_next(sim)
        elif not _take_step(sim, env.settling):
            _plan(sim, env.settling)
            env.settling = NONE
    return 0


def _handle_next(sim: SimState) -> int:
    """Advance to the next thing that is due, and handle it.

    Returns the node that must settle, or NONE.
    """
    env = sim.env
    what, at_s = _find_next(sim)
    env.now_s = max(env.now_s, at_s)
    node = sim.timers[1].node  # the root of the tree is the earliest timer
    is_of_job = what == _STEPS or (what == _EVENT and sim.events[1].kind >= state.AGGREGATION)
    if what in (_EVENT, _DECISION):
        event = take_event(sim)
        node = _on_event(sim, event)
        release(sim, event.request)
    elif what == _ARRIVAL:
        node = sim.arrivals[env.next_arrival].id // env.constants.requests_per_device
        device.on_arrival(sim, node)
    elif what == _BACKGROUND:
        node = len(sim.devices)  # the first edge
        servers.on_background(sim, node)
    elif what == _WORKER:
        attempt = workers.finish_job(sim, node)
        if attempt != NONE:
            pipeline.on_computed(sim, sim.attempts[attempt])
    elif what == _TICK:
        _on_tick(sim, node)
    else:
        local_steps.on_steps_done(sim)
    if is_of_job:  # the dispatcher does not see it
        _plan(sim, node)
        return NONE
    return node


def _take_step(sim: SimState, node: int) -> bool:
    """Let a node do the next thing that follows from its event. Returns whether more may follow."""
    is_device = node < len(sim.devices)
    if is_device and device.take_step(sim, node):
        return True
    pipeline.start_next(sim, node)
    if is_device:
        device.charge_heartbeats(sim, node)
    elif sim.env.first_signal != NONE:
        servers.reply(sim, sim.attempts[pipeline.take_ended(sim)])
    return sim.env.first_signal != NONE


def _find_stop_reasons(sim: SimState) -> int:
    """The reasons for an early return, as bits; 0 if the loop can go on.

    Each list needs room for all that one pass of the loop can add. At worst, a node sends a Work or
    a Cancel for each attempt, a device starts an attempt for each open request, or a request gets
    an option for each route, a backup, and its attempt as late work.
    """
    env = sim.env
    reasons = (
        MORE_EVENTS
        if env.num_events + env.num_attempts + 2 * len(sim.hops) + 6 > len(sim.events)
        else 0
    )
    reasons |= (
        MORE_ATTEMPTS if env.num_attempts + env.constants.most_routes + 2 > len(sim.attempts) else 0
    )
    reasons |= MORE_REQUESTS if env.num_places == len(sim.requests) else 0
    reasons |= MORE_JOBS if env.most_jobs + env.most_open >= len(sim.jobs[0]) else 0
    reasons |= (
        MORE_TRANSFERS
        if env.most_transfers + env.most_open + env.constants.most_routes > len(sim.transfers[0])
        else 0
    )
    return reasons | (AGGREGATED if env.steps.is_aggregated else 0)


def _find_next(sim: SimState) -> tuple[int, float]:
    """The kind and the time of the next timer, event, arrival or background request."""
    env = sim.env
    first = sim.timers[1].what, sim.timers[1].at_s
    if env.num_events:
        first = _pick_earlier(
            first, _DECISION if sim.events[1].kind == state.DECIDED else _EVENT, sim.events[1].at_s
        )
    first = _pick_earlier(first, _ARRIVAL, env.zero_s + sim.arrivals[env.next_arrival].at_s)
    return _pick_earlier(first, _BACKGROUND, env.zero_s + sim.background_s[env.next_background])


def _plan(sim: SimState, node: int) -> None:
    """Set a node's timer to its next due action.

    Each event changes the state of only one node, and the loop then calls this for it.
    """
    tick_at_s = (
        device.find_next_tick_at_s(sim, node)
        if node < len(sim.devices)
        else sim.nodes[node].expires_at_s
    )
    tick_at_s = min(tick_at_s, sim.nodes[node].late_at_s)
    for hop in hops.list_node_hops(sim, node):
        tick_at_s = min(tick_at_s, heartbeat.find_next_tick_at_s(sim.hops[hop].heartbeat))

    first = _pick_earlier((_WORKER, sim.nodes[node].done_at_s), _TICK, tick_at_s)
    if node == TRAINER:
        first = _pick_earlier(first, _STEPS, sim.env.steps.done_at_s)
    set_timer(sim, node, first[0], first[1])


def _pick_earlier(first: tuple[int, float], what: int, at_s: float) -> tuple[int, float]:
    if at_s < first[1] or (at_s == first[1] and what < first[0]):
        return (what, at_s)
    return first


def _on_event(sim: SimState, event: ScheduledEvent) -> int:
    """Handle an event, and return the node at which it happened."""
    # state.py numbers the kinds in order: messages that go up (below PONG), messages that go down
    # (PONG to LOSS), and then all others.
    kind = event.kind
    if kind == state.WORK:
        servers.on_work(sim, event)
    elif kind == state.CANCEL:
        servers.on_cancel(sim, event)
    elif kind < state.PONG:  # PING or PROBE
        servers.on_ping(sim, event)
    elif kind <= state.LOSS:  # a message on its way down
        _receive_from_upstream(sim, event)
    elif kind == state.DECIDED:
        device.on_decided(sim, sim.requests[event.request])
    elif kind == state.START:
        _on_start(sim)
    elif kind == state.UPDATE_ACK:
        hops.note_message(sim.hops[event.hop], event.at_s)
        hops.on_ack(sim, event.hop, event.transfer, event.at_s)
    elif kind == state.AGGREGATION:
        local_steps.on_aggregation(sim)
    else:
        local_steps.on_weights(sim)
    if kind < state.PONG:
        return sim.hops[event.hop].upper
    return sim.hops[event.hop].lower


def _on_start(sim: SimState) -> None:
    for node in range(len(sim.devices) if sim.env.constants.has_prices else 0):
        accounts.restart(hops.update_accounts(sim, node))
    for node in range(len(sim.nodes)):
        hops.restart(sim, node)
    for node in range(len(sim.devices)):
        device.on_start(sim, node)


def _receive_from_upstream(sim: SimState, event: ScheduledEvent) -> None:
    hops.note_message(sim.hops[event.hop], event.at_s)
    hops.on_receipt(sim, event)
    if event.kind == state.PONG:
        hops.on_pong(sim, event)
    else:
        pipeline.on_reply(sim, sim.attempts[event.attempt], event.kind)


def _on_tick(sim: SimState, node: int) -> None:
    is_device = node < len(sim.devices)
    if is_device:
        device.expire(sim, node)
        device.count_overdue(sim, node)
        device.set_rest(sim, node)
    elif sim.nodes[node].expires_at_s <= sim.env.now_s:
        servers.expire(sim, node)

    for hop in hops.list_node_hops(sim, node):
        beat = sim.hops[hop].heartbeat
        if heartbeat.find_next_tick_at_s(beat) <= sim.env.now_s:
            num_sent = hops.tick(sim, hop)
            if is_device:
                sim.devices[node].num_uncharged += num_sent
        if not beat.is_reachable:
            pipeline.on_unreachable(sim, hop)
