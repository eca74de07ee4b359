"""The compiled simulator's device, which takes a request from its arrival to its outcome.

It follows runtime/core/device:

    on_arrival --> wait for a credit --> ask --> on_decided
               --> resume, for each ended attempt and timer --> end

With a soft SLO, a request whose attempts have all failed begins once more, as late work.

A request is open from its admission to its end. Its `place` is its index in `sim.requests`, and
`following` links it into a list: of its device's open requests, of the ended ones, or of the free
places.
"""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import (
    attempts,
    dispatcher,
    failover,
    hops,
    pipeline,
    routing,
    safety_net,
    video,
)
from drlctl.envs.simulation.compiled.state import (
    DEVICE,
    ENDED,
    LOCAL,
    NONE,
    RESULT,
    UPSTREAM,
    DeviceState,
    SimState,
    SimulatedRequest,
)
from drlctl.runtime.core import accounts
from drlctl.runtime.core.device import late_throttle
from drlctl.runtime.core.latency import OVERDUE_S
from drlctl.runtime.core.peers import heartbeat
from drlctl.runtime.core.peers.connection import PROBE_WIRE_BYTES
from drlctl.runtime.core.reports import track_record
from drlctl.runtime.core.reports.trends import ARRIVAL_SMOOTHING_S

_BACKUP = -2
"""In place of an attempt that has ended: the request's backup is due."""


def on_arrival(sim: SimState, node: int) -> None:
    """The next request of the workload arrives.

    Its device refuses it if its energy is used up, or if too many are in flight and none is late.
    """
    env = sim.env
    constants = env.constants
    device = sim.devices[node]
    device.busy_until_s = heartbeat.extend_busy(
        device.busy_until_s, constants.idle_after_s, env.now_s
    )
    _note_client(sim, node)
    request = _allocate_request(sim, node)
    request.arrival = env.next_arrival
    env.next_arrival += 1
    request.more_bytes = sim.arrivals[request.arrival].more_bytes
    if constants.key_every:
        video.note_frame(sim, request)
    request.arrival_s = env.now_s
    request.due_at_s = env.now_s + constants.deadline_s
    request.expires_at_s = env.now_s + (constants.deadline_s + constants.grace_s)
    request.duration_s = constants.base_s
    request.gap_s = env.now_s - device.arrived_at_s
    device.arrivals_per_s = (
        device.arrivals_per_s * math.exp(-request.gap_s / ARRIVAL_SMOOTHING_S)
        + 1 / ARRIVAL_SMOOTHING_S
    )
    device.arrived_at_s = env.now_s
    has_energy = not accounts.is_used_up(hops.update_accounts(sim, node).energy)
    if has_energy and constants.grace_s and device.num_open >= constants.max_in_flight:
        evict_late_work(sim, node)
    request.is_open = has_energy and device.num_open < constants.max_in_flight
    if not request.is_open:
        env.asked = request.place  # a step whose action has no effect
        return

    _add_open(sim, device, request)
    request.joules = request.heartbeat_joules = device.heartbeat_joules
    device.heartbeat_joules = 0.0
    if constants.may_degrade and constants.hedge:
        safety_net.insure(sim, request)
    if not dispatcher.hold_undecided(sim, request):
        _ask(sim, request)


def evict_late_work(sim: SimState, node: int) -> None:
    """End a device's newest request that has missed its SLO, unless it is the only open one."""
    device = sim.devices[node]
    newest = NONE
    place = device.first_open if device.num_open > 1 else NONE
    while place != NONE:
        request = sim.requests[place]
        if request.is_late or request.due_at_s <= sim.env.now_s:
            newest = place
        place = request.following

    if newest != NONE:
        end(sim, sim.requests[newest])


def _note_client(sim: SimState, node: int) -> None:
    sim.devices[node].used_at_s = sim.env.now_s
    if sim.hops[sim.nodes[node].first_hop].heartbeat.rest_s:
        set_rest(sim, node)


def _allocate_request(sim: SimState, node: int) -> SimulatedRequest:
    """Reset a record of `sim.requests` for a new request of this device.

    It takes a free place, or else the next unused one.
    """
    env = sim.env
    place = env.first_free
    if place == NONE:
        place = env.num_places
        env.num_places += 1
    else:
        env.first_free = sim.requests[place].following

    request = sim.requests[place]
    request.place = place
    request.following = NONE
    request.num_users = 1
    request.number = sim.devices[node].num_arrived
    sim.devices[node].num_arrived += 1
    request.node = node
    request.exit_path = request.first_attempt = request.last_attempt = request.kept = NONE
    request.oldest_attempt = NONE
    request.is_late = request.is_counted = False
    request.is_queued = request.is_asked = request.is_answered = request.is_insured = False
    request.risk_at_s = request.timer_at_s = math.inf
    request.joules = request.heartbeat_joules = 0.0
    request.uplink_bytes = 0
    return request


def _add_open(sim: SimState, device: DeviceState, request: SimulatedRequest) -> None:
    if device.num_open:
        _find_open_before(sim, device, NONE).following = request.place
    else:
        device.first_open = request.place
    device.num_open += 1
    sim.env.num_open += 1
    sim.env.most_open = max(sim.env.most_open, device.num_open)


def remove_open(sim: SimState, request: SimulatedRequest) -> None:
    """Take a request out of its device's list and queue."""
    device = sim.devices[request.node]
    device.num_questions -= request.is_asked
    dispatcher.forget(sim, request)
    safety_net.release(sim, request)
    if device.first_open == request.place:
        device.first_open = request.following
    else:
        _find_open_before(sim, device, request.place).following = request.following
    request.is_open = False
    device.num_open -= 1
    sim.env.num_open -= 1


def _find_open_before(sim: SimState, device: DeviceState, place: int) -> SimulatedRequest:
    before = device.first_open
    while sim.requests[before].following != place:
        before = sim.requests[before].following
    return sim.requests[before]


def _ask(sim: SimState, request: SimulatedRequest) -> None:
    dispatcher.forget(sim, request)
    request.is_asked = True
    sim.devices[request.node].num_questions += 1
    sim.env.asked = request.place


def on_decided(sim: SimState, request: SimulatedRequest) -> None:
    """The agent's decision has reached the device."""
    _note_client(sim, request.node)
    if not request.is_open:
        return
    request.is_asked = False
    sim.devices[request.node].num_questions -= 1
    _follow_decision(sim, request)


def begin_late_work(sim: SimState, request: SimulatedRequest) -> None:
    """Let a request that cannot meet its SLO follow its decision again, on the best route."""
    _note_miss(sim, request.node)
    dispatcher.forget(sim, request)
    attempts.make_late(sim, sim.attempts[request.first_attempt])
    routing.choose(sim, request)
    request.exit_path = routing.fit_to_route(sim, request, request.step_path)
    _follow_decision(sim, request)


def _follow_decision(sim: SimState, request: SimulatedRequest) -> None:
    attempt = attempts.allocate(sim, request, request.node, request.exit_path, request.hop)
    request.first_attempt = request.last_attempt = attempt.place
    if attempts.get_top(sim, attempt) > DEVICE and sim.nodes[request.node].num_hops > 1:
        routing.note_offload(sim, attempt)
    dispatcher.submit(sim, request, attempt)


def take_step(sim: SimState, node: int) -> bool:
    """Resume one request: for an attempt that has ended, a credit, its timer or its backup.

    False if there is none.
    """
    device = sim.devices[node]
    if (
        sim.env.first_signal == NONE
        and device.num_queued
        and _find_first_timer(sim, device)[1] > sim.env.now_s
    ):
        undecided = dispatcher.advance(sim, node)
        if undecided != NONE:
            _ask(sim, sim.requests[undecided])
            return True

    signal = pipeline.take_ended(sim)
    if signal == NONE:
        place, at_s = _find_first_timer(sim, device)
        if at_s > sim.env.now_s:
            place = safety_net.pick(sim, node) if device.num_insured else NONE
            signal = _BACKUP
        if place == NONE:
            return False
    else:
        place = sim.attempts[signal].request

    request = sim.requests[place]
    if request.first_attempt == NONE:  # its last moment
        _ask(sim, request)
    elif request.is_open and _resume(sim, request, signal):
        if request.is_answered or request.due_at_s == request.expires_at_s:
            end(sim, request)
        else:
            begin_late_work(sim, request)
    return True


def _resume(sim: SimState, request: SimulatedRequest, signal: int) -> bool:
    """Handle the end of the attempt `signal`, _BACKUP, or with NONE the request's timer.

    Returns whether the request has its response, or no attempt left.
    """
    is_at_risk = False
    if signal == _BACKUP:
        dispatcher.start_backup(sim, request)
    elif signal == NONE:
        is_at_risk = sim.env.now_s >= request.risk_at_s and request.kept == NONE
        if is_at_risk:
            _mark_at_risk(sim, request)
    elif sim.attempts[signal].end == RESULT:
        safety_net.keep_best(sim, request, sim.attempts[signal])
    else:
        is_at_risk = True

    if is_at_risk:
        failover.add_options(sim, request)
    dispatcher.offer(sim, request)
    if request.kept != NONE and not safety_net.awaits_better(sim, request):
        request.last_attempt = request.kept
        request.is_answered = True
        return True

    place = request.first_attempt
    while place != NONE and sim.attempts[place].state == ENDED:
        place = sim.attempts[place].sibling
    if request.is_insured and (is_at_risk or place == NONE):
        safety_net.want_backup(sim, request)
    return place == NONE and not request.is_insured


def _mark_at_risk(sim: SimState, request: SimulatedRequest) -> None:
    is_on_device = sim.attempts[request.first_attempt].state == LOCAL
    request.risk_at_s = sim.env.now_s + OVERDUE_S if is_on_device else math.inf
    failover.suspect(sim, request)


def _find_first_timer(sim: SimState, device: DeviceState) -> tuple[int, float]:
    """The request whose timer is due first, and when."""
    first = NONE
    at_s = math.inf
    place = device.first_open
    while place != NONE:
        if sim.requests[place].timer_at_s < at_s:
            first = place
            at_s = sim.requests[place].timer_at_s
        place = sim.requests[place].following
    return first, at_s


def find_next_tick_at_s(sim: SimState, node: int) -> float:
    """When a device needs a tick for its requests.

    They have the same time limit, so the oldest expires first.
    """
    device = sim.devices[node]
    if not device.num_open:
        return math.inf
    retry_at_s = device.retry_at_s if device.num_queued else math.inf
    if device.num_insured:
        retry_at_s = min(retry_at_s, device.backup_at_s)
    return min(
        sim.requests[device.first_open].expires_at_s, _find_first_timer(sim, device)[1], retry_at_s
    )


def expire(sim: SimState, node: int) -> None:
    """End the requests that have timed out."""
    device = sim.devices[node]
    while device.num_open and sim.requests[device.first_open].expires_at_s <= sim.env.now_s:
        end(sim, sim.requests[device.first_open])


def count_overdue(sim: SimState, node: int) -> None:
    """Count the open requests whose deadlines have passed as misses, for the device's goals."""
    place = sim.devices[node].first_open
    while place != NONE and is_past_slo(sim, sim.env.now_s - sim.requests[place].arrival_s):
        request = sim.requests[place]
        place = request.following
        if not request.is_counted:
            request.is_counted = True
            accounts.count_request(hops.update_accounts(sim, node), is_missed=True)


def is_past_slo(sim: SimState, age_s: float) -> bool:
    """Whether a request of this age has missed a soft SLO."""
    return sim.env.constants.grace_s > 0 and age_s > sim.env.constants.deadline_s


def is_miss(sim: SimState, request: SimulatedRequest) -> bool:
    """Whether a request that has ended had no response by its deadline."""
    return not request.is_answered or is_past_slo(sim, request.duration_s)


def end(sim: SimState, request: SimulatedRequest) -> None:
    """End a request, cancel its attempts, and record its outcome."""
    env = sim.env
    constants = env.constants
    device = sim.devices[request.node]
    request.duration_s = env.now_s - request.arrival_s
    _add_to_record(sim, request)
    place = request.oldest_attempt
    while place != NONE:
        attempt = sim.attempts[place]
        place = attempt.sibling
        if pipeline.is_running(attempt):
            pipeline.cancel(sim, attempt)
        request.joules += constants.computing_watts * (attempt.busy_s + attempt.wasted_s)
        if attempt.has_reply and attempt.end == RESULT:
            request.joules += (
                constants.radio.receive_slope_watts_per_byte_per_s * constants.result_bytes
                + hops.transmit(env, device, 0.0)
            )

    if request.is_answered:
        safety_net.note_response(sim, sim.attempts[request.last_attempt])
    elif request.is_late:
        request.last_attempt = request.first_attempt
    if not request.is_late:  # else its miss was noted when it became late work
        _note_verdict(sim, request)
    device.used_at_s = env.now_s
    remove_open(sim, request)
    add_ended(sim, request)


def _add_to_record(sim: SimState, request: SimulatedRequest) -> None:
    """As `Observer.note_end` does."""
    record = sim.devices[request.node].record
    track_record.add_verdict(record, is_miss(sim, request))
    if request.is_answered:
        answered = sim.attempts[request.last_attempt]
        if sim.demands[answered.path].has_stages[DEVICE]:
            track_record.add_job(record, answered.busy_s, attempts.expect_work_s(sim, answered))

    if request.first_attempt == NONE or request.is_late:
        return
    first = sim.attempts[request.first_attempt]
    has_answered = request.is_answered and request.last_attempt == first.place
    if first.state == UPSTREAM or (has_answered and first.has_reply):
        late_s = sim.env.now_s - first.estimate.expected_at_s
        track_record.add_offload(record, late_s, sim.env.constants.deadline_s)


def _note_verdict(sim: SimState, request: SimulatedRequest) -> None:
    if is_miss(sim, request):
        _note_miss(sim, request.node)
        return

    hops.note_timely_end(sim, request)
    if sim.attempts[request.last_attempt].has_reply:
        late_throttle.note_timely_response(sim.devices[request.node].throttle, sim.env.now_s)


def _note_miss(sim: SimState, node: int) -> None:
    late_throttle.note_miss(sim.devices[node].throttle, sim.env.now_s)
    hops.note_miss(sim, node)


def add_ended(sim: SimState, request: SimulatedRequest) -> None:
    """Charge a request, and keep it until the caller takes its outcome."""
    env = sim.env
    balance = hops.update_accounts(sim, request.node)
    accounts.charge_energy(balance, request.joules - request.heartbeat_joules, request.is_answered)
    if not request.is_counted:
        accounts.count_request(balance, is_miss(sim, request))
    request.following = env.first_ended
    env.first_ended = request.place


# ---------------------------------------------------------------- the radio, and rests


def on_start(sim: SimState, node: int) -> None:
    """The episode starts, with a probe."""
    device = sim.devices[node]
    device.used_at_s = sim.env.now_s
    device.radio_free_at_s = -math.inf
    device.heartbeat_joules = 0.0
    device.num_uncharged = 1
    charge_heartbeats(sim, node)


def charge_heartbeats(sim: SimState, node: int) -> None:
    """Charge for the radio energy of the present event's heartbeats.

    Both the device's accounts and its next admitted request are charged.
    """
    device = sim.devices[node]
    while device.num_uncharged:
        device.num_uncharged -= 1
        joules = hops.transmit(sim.env, device, 0.0)
        device.heartbeat_joules += joules
        accounts.spend(hops.update_accounts(sim, node).energy, joules)


def set_rest(sim: SimState, node: int) -> None:
    """Set the pause between a device's heartbeats, its rest, from recent requests and budget."""
    env = sim.env
    device = sim.devices[node]
    idle_after_s = env.constants.idle_after_s

    # `env.steps` are the local steps of a training job. A device that trains is never idle.
    if device.num_open or env.steps.has_begun:
        device.used_at_s = env.now_s

    rest_s = accounts.compute_pause_s(
        device.balance, sim.nodes[node].num_hops * accounts.HEARTBEAT_BYTES
    )
    if env.now_s - device.used_at_s >= idle_after_s:
        rest_s = math.inf
    elif not env.steps.has_begun:
        rest_s = max(rest_s, heartbeat.choose_rest_s(device.busy_until_s, idle_after_s, env.now_s))

    probe_bytes = sim.nodes[node].num_hops * PROBE_WIRE_BYTES
    probe_pause_s = accounts.compute_pause_s(device.balance, probe_bytes)
    for hop in hops.list_node_hops(sim, node):
        uplink = sim.hops[hop]
        uplink.heartbeat.probe_pause_s = probe_pause_s
        # `set_rest` is true if the device was idle until now. Its last reports then count as new.
        if (
            heartbeat.set_rest(uplink.heartbeat, uplink.estimate, rest_s, env.now_s)
            and uplink.heartbeat.is_reachable
        ):
            uplink.pong_at_s = uplink.queue_at_s = env.now_s
