"""A request on the device, from its arrival to its outcome, as in runtime/node/device."""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import hops, workers
from drlctl.envs.simulation.compiled.events import request_of
from drlctl.envs.simulation.compiled.state import CLOUD, DEVICE, EDGE, LOSS, RESULT, UPLINK, WAN, Environment, SimulatedRequest, World
from drlctl.runtime.energy.radio import LONGEST_IDLE_S, waking
from drlctl.runtime.node.device import hedging
from drlctl.runtime.node.device.decider import RETRIES_PER_REQUEST
from drlctl.runtime.node.device.observer import SAFETY
from drlctl.runtime.protocol.admission import longest_wait_s
from drlctl.runtime.protocol.peers import heartbeat, link_estimate
from drlctl.runtime.protocol.reports.trends import ARRIVAL_SMOOTHING_S


def on_arrival(world: World, more_bytes: float) -> SimulatedRequest:
    """The next request arrives. The device refuses it if too many are in flight."""
    env = world.env
    constants = env.constants
    _wake(env)
    env.arrivals_per_s = env.arrivals_per_s * math.exp((env.arrived_at_s - env.now_s) / ARRIVAL_SMOOTHING_S) + 1 / ARRIVAL_SMOOTHING_S
    env.arrived_at_s = env.now_s
    request = request_of(world, env.num_arrived)
    request.number = env.num_arrived
    env.num_arrived += 1
    request.arrival_s = env.now_s - constants.look_s
    request.expires_at_s[DEVICE] = request.arrival_s + constants.deadline_s
    request.more_bytes = more_bytes
    request.backup_path = -1
    request.is_decided = request.was_sent = request.is_answered = request.is_taken = False
    request.is_held[UPLINK] = request.is_held[WAN] = False
    request.hedge_at_s = math.inf
    request.duration_s = constants.base_s
    request.busy_s = request.joules = 0.0
    request.is_open = env.num_open < constants.max_in_flight
    if request.is_open:
        env.num_open += 1
        env.retries = min(constants.max_in_flight, env.retries + RETRIES_PER_REQUEST)
        request.joules = env.heartbeat_joules + constants.computing_watts * constants.look_s
        env.heartbeat_joules = 0.0
    _skip_ended(world)
    return request


def on_decided(world: World, request: SimulatedRequest) -> None:
    """Carry out a decision, unless the request would be late."""
    if not request.is_open:
        return
    env = world.env
    demand = request.demand
    uplink = env.hops[UPLINK]
    if demand.top > DEVICE:
        heartbeat.confirm_within(uplink.heartbeat, uplink.estimate, spare_s(env, request) / SAFETY, env.now_s)
    is_late = demand.top > DEVICE and _is_late_above(world, request)
    request.is_decided = True
    due_at_s = request.expires_at_s[DEVICE] - hops.remainder_s(world, DEVICE, request)
    if is_late or (demand.has_job[DEVICE] and not workers.offer_job(world, DEVICE, request.number, demand.work_s[DEVICE], due_at_s)):
        end(world, request, False)
    elif not demand.has_job[DEVICE]:
        on_computed(world, request)


def spare_s(env: Environment, request: SimulatedRequest) -> float:
    """The time that would be left if the device computed the whole network now."""
    return request.expires_at_s[DEVICE] - env.now_s - env.constants.device_only_s - workers.backlog_s(env, DEVICE)


def follows_decision(request: SimulatedRequest) -> bool:
    """Whether the request is on the way that its decision gives it."""
    return request.is_open and request.is_decided and request.backup_path < 0


def _is_late_above(world: World, request: SimulatedRequest) -> bool:
    """Whether the request would wait too long on edge or cloud, behind the device's own requests."""
    env = world.env
    edge_s = cloud_s = 0.0
    for number in range(env.first_open, env.num_arrived):
        other = request_of(world, number)
        if follows_decision(other):
            edge_s += other.demand.work_s[EDGE] / env.workers[EDGE].cores
            cloud_s += other.demand.work_s[CLOUD] / env.workers[CLOUD].cores
    work_s = request.demand.work_s
    needed_s = work_s[DEVICE] + hops.remainder_s(world, DEVICE, request)
    slack_s = request.expires_at_s[DEVICE] - env.now_s - needed_s
    lag_s = link_estimate.lag_s(env.hops[UPLINK].estimate, max(0.0, slack_s), env.now_s)
    wait_s = 0.0
    if work_s[EDGE]:
        wait_s = max(wait_s, edge_s - (needed_s - work_s[EDGE] - work_s[CLOUD]) - lag_s)
    if work_s[CLOUD]:
        wait_s = max(wait_s, cloud_s - (needed_s - work_s[CLOUD]) - lag_s)
    return wait_s > longest_wait_s(slack_s - lag_s)


def on_computed(world: World, request: SimulatedRequest) -> None:
    """The device has done its part of a request, and answers or sends it up."""
    if request.demand.top == DEVICE or request.backup_path >= 0:
        end(world, request, True)
    elif not world.env.hops[UPLINK].heartbeat.is_reachable:
        _compute_backup(world, request)
    elif hops.send_work(world, UPLINK, request):
        _on_sent(world, request)
    else:
        end(world, request, False)


def _on_sent(world: World, request: SimulatedRequest) -> None:
    """Charge the radio's energy, and plan when to hedge."""
    env = world.env
    constants = env.constants
    uplink = env.hops[UPLINK]
    num_bytes = hops.bytes_of(request, UPLINK)
    sending_s = num_bytes / uplink.estimate.rate_bytes_per_s
    request.was_sent = True
    request.joules += constants.sending_joules_per_byte * num_bytes + constants.sending_watts * sending_s + transmit(env, sending_s)
    if constants.hedge:
        wait_s = link_estimate.until_sent_s(uplink.estimate, hops.transfers_of(world, UPLINK), env.now_s)
        wait_s += uplink.queue.backlog_s * request.demand.has_stages[EDGE]
        wait_s += uplink.above.cloud.backlog_s * (request.demand.has_stages[CLOUD] and uplink.above.reaches_cloud)
        expected_at_s = env.now_s + wait_s + hops.time_above_s(uplink, UPLINK, request)
        request.hedge_at_s = hedging.hedge_at_s(expected_at_s, world.backups_s[-1], request.expires_at_s[DEVICE])
        env.next_hedge_at_s = min(env.next_hedge_at_s, request.hedge_at_s)


def on_hedge_due(world: World) -> None:
    """Begin to compute the requests whose answers are overdue."""
    env = world.env
    env.next_hedge_at_s = math.inf
    for number in range(env.first_open, env.num_arrived):
        request = request_of(world, number)
        if not request.is_held[UPLINK] or request.backup_path >= 0:
            continue
        if request.hedge_at_s <= env.now_s:
            request.hedge_at_s = math.inf
            if hedging.may_begin(workers.backlog_s(env, DEVICE), world.backups_s[-1], request.expires_at_s[DEVICE] - env.now_s):
                _compute_backup(world, request)
        env.next_hedge_at_s = min(env.next_hedge_at_s, request.hedge_at_s)


def _compute_backup(world: World, request: SimulatedRequest) -> None:
    env = world.env
    constants = env.constants
    index = hedging.choose_backup(world.backups_s, workers.backlog_s(env, DEVICE), request.expires_at_s[DEVICE] - env.now_s)
    request.backup_path = constants.first_backup + index
    work_s = world.backups_s[index] + constants.decode_s + constants.decode_s_per_byte * request.more_bytes
    if workers.offer_job(world, DEVICE, request.number, work_s, request.expires_at_s[DEVICE]):
        return
    if request.is_held[UPLINK]:
        request.backup_path = -1
    else:
        end(world, request, False)


def on_answer(world: World, request: SimulatedRequest, kind: int) -> None:
    """The edge has answered, has given up, or is lost."""
    if not request.is_held[UPLINK]:
        return
    env = world.env
    request.is_held[UPLINK] = False
    if kind == RESULT:
        request.backup_path = -1
        request.joules += env.constants.radio.receive_slope_watts_per_byte_per_s * env.constants.result_bytes + transmit(env, 0.0)
        end(world, request, True)
    elif request.backup_path >= 0:
        return
    elif kind == LOSS and env.retries >= 1:
        env.retries -= 1
        _compute_backup(world, request)
    else:
        end(world, request, False)


def end(world: World, request: SimulatedRequest, is_answered: bool) -> None:
    """The request has its outcome. A computation that goes on counts until now."""
    env = world.env
    request.busy_s += workers.running_s(world, DEVICE, request.number)
    request.joules += env.constants.computing_watts * request.busy_s
    request.is_open = request.is_held[UPLINK] = False
    request.is_answered = is_answered
    request.duration_s = env.now_s - request.arrival_s
    env.num_open -= 1
    env.used_at_s = env.now_s
    _skip_ended(world)


def _skip_ended(world: World) -> None:
    env = world.env
    while env.first_open < env.num_arrived and not request_of(world, env.first_open).is_open:
        env.first_open += 1


# ---------------------------------------------------------------- the radio, and rests


def transmit(env: Environment, duration_s: float) -> float:
    """The joules of the promotion and the tail that a transmission adds."""
    if not env.constants.radio_has_memory:
        return 0.0
    start_s = max(env.now_s, env.radio_free_at_s)
    promotion_s, joules = waking(env.constants.radio, min(start_s - env.radio_free_at_s, LONGEST_IDLE_S))
    env.radio_free_at_s = start_s + promotion_s + duration_s
    return float(joules)


def check_idle(env: Environment) -> None:
    """Before a heartbeat: let the connection rest if the device has had no work for long."""
    if env.num_open or env.steps.has_begun:
        _wake(env)
    elif env.now_s - env.used_at_s >= env.constants.idle_after_s:
        env.hops[UPLINK].heartbeat.is_resting = True


def _wake(env: Environment) -> None:
    env.used_at_s = env.now_s
    uplink = env.hops[UPLINK]
    if uplink.heartbeat.is_resting:
        heartbeat.wake(uplink.heartbeat, uplink.estimate, env.now_s)
        if uplink.heartbeat.is_reachable:
            uplink.pong_at_s = uplink.queue_at_s = env.now_s
