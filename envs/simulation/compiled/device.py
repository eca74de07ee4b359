"""The compiled simulator's device: a request from its arrival to its outcome, as in runtime/node/device.

loop.py calls the handlers in this order.  A request that the device computes alone has no `on_answer`.

    on_arrival --> on_decided --> on_computed --> on_answer --> end

A request is open from its admission to its end.  A backup is a computation on the device that stands in for the answer from above.
The device may start one if that answer is overdue (`on_hedge_due`), if the request is refused on its way up, or if the edge is lost.

Here a `World` is the whole state of one simulated environment (state.py). A request's `place` is its index in `world.requests`, and
`following` links it into a list: of its device's open requests, of the ended ones, or of the free places. These fields decide most cases:

    demand.top         the tier that answers
    demand.is_unsure   the request goes up with the unsure answer of a cascade's first model, which can serve as its backup
    is_held[UPLINK]    the device waits for the answer from above
    backup_path        the exit path of the backup; -1 while there is none
"""

from __future__ import annotations

import math

from drlctl.envs.simulation.compiled import hops, workers
from drlctl.envs.simulation.compiled.state import (
    CLOUD,
    DEVICE,
    EDGE,
    LOSS,
    NO_REQUEST,
    RESULT,
    UPLINK,
    WAN,
    DeviceState,
    Environment,
    SimulatedRequest,
    World,
)
from drlctl.runtime import accounts, routes
from drlctl.runtime.energy.radio import LONGEST_IDLE_S, compute_wake_cost
from drlctl.runtime.node.device import hedging
from drlctl.runtime.node.device.routes import SAFETY
from drlctl.runtime.protocol.admission import compute_max_wait_s
from drlctl.runtime.protocol.peers import contention, heartbeat, link_estimate
from drlctl.runtime.protocol.reports.trends import ARRIVAL_SMOOTHING_S


def on_arrival(world: World, node: int) -> SimulatedRequest:
    """The next request of the workload arrives. Its device refuses it if too many are in flight, or if its energy is used up."""
    env = world.env
    constants = env.constants
    device = world.devices[node]
    device.used_at_s = env.now_s
    device.busy_until_s = heartbeat.extend_busy(device.busy_until_s, constants.idle_after_s, env.now_s)
    set_rest(world, node)
    decay = math.exp((device.arrived_at_s - env.now_s) / ARRIVAL_SMOOTHING_S)
    device.arrivals_per_s = device.arrivals_per_s * decay + 1 / ARRIVAL_SMOOTHING_S
    device.arrived_at_s = env.now_s
    request = _allocate_request(world, node)
    request.arrival_s = env.now_s
    request.expires_at_s[DEVICE] = request.arrival_s + constants.deadline_s
    request.arrival = env.next_arrival
    env.next_arrival += 1
    request.duration_s = constants.base_s
    has_energy = not accounts.is_used_up(hops.update_accounts(world, node).energy)
    request.is_open = has_energy and device.num_open < constants.max_in_flight
    if request.is_open:
        _add_open(world, device, request)
        request.joules = request.heartbeat_joules = device.heartbeat_joules
        device.heartbeat_joules = 0.0
    return request


def _allocate_request(world: World, node: int) -> SimulatedRequest:
    """Take a free place of `world.requests`, or the next unused one, and reset its record for a new request of this device."""
    env = world.env
    place = env.first_free
    if place == NO_REQUEST:
        place = env.num_places
        env.num_places += 1
    else:
        env.first_free = world.requests[place].following
    request = world.requests[place]
    request.place = place
    request.following = NO_REQUEST
    request.num_users = 1
    request.number = world.devices[node].num_arrived
    world.devices[node].num_arrived += 1
    request.nodes[DEVICE] = node
    request.backup_path = -1
    request.hops[UPLINK] = world.nodes[node].first_hop
    request.is_decided = request.was_sent = request.is_answered = False
    request.is_held[UPLINK] = request.is_held[WAN] = False
    request.hedge_at_s = request.acknowledged_at_s[UPLINK] = math.inf
    request.busy_s = request.joules = request.heartbeat_joules = 0.0
    return request


def _add_open(world: World, device: DeviceState, request: SimulatedRequest) -> None:
    if device.num_open:
        _find_open_before(world, device, NO_REQUEST).following = request.place
    else:
        device.first_open = request.place
    device.num_open += 1
    world.env.num_open += 1
    world.env.most_open = max(world.env.most_open, device.num_open)


def remove_open(world: World, request: SimulatedRequest) -> None:
    """Take a request out of its device's list."""
    device = world.devices[request.nodes[DEVICE]]
    if device.first_open == request.place:
        device.first_open = request.following
    else:
        _find_open_before(world, device, request.place).following = request.following
    request.is_open = False
    device.num_open -= 1
    world.env.num_open -= 1


def _find_open_before(world: World, device: DeviceState, place: int) -> SimulatedRequest:
    before = device.first_open
    while world.requests[before].following != place:
        before = world.requests[before].following
    return world.requests[before]


def on_decided(world: World, request: SimulatedRequest) -> None:
    """Carry out a decision, unless the request would be late."""
    if not request.is_open:
        return
    node = request.nodes[DEVICE]
    demand = request.demand
    uplink = world.hops[request.hops[UPLINK]]
    # A device with several routes chooses among them by what its usual request needs.
    if demand.top > DEVICE and world.nodes[node].num_hops > 1:
        usual = world.devices[node].router.usual
        routes.note_request(
            usual, hops.get_sent_bytes(request, DEVICE), request.edge_s, hops.get_sent_bytes(request, EDGE), demand.work_s[CLOUD]
        )
    if demand.top > DEVICE:
        # If the edge is gone, the device should find that out while it can still compute the request itself.
        heartbeat.confirm_within(uplink.heartbeat, uplink.estimate, compute_spare_s(world, request) / SAFETY, world.env.now_s)
    is_late = demand.top > DEVICE and not demand.is_unsure and _is_late_above(world, request)
    request.is_decided = True
    # The device's job must leave time for the way up and back, unless its unsure answer can serve as a backup.
    due_at_s = request.expires_at_s[DEVICE] - (0.0 if demand.is_unsure else hops.estimate_remainder_s(world, DEVICE, request))
    if is_late:
        _on_refusal(world, request)
    elif demand.has_job[DEVICE] and not workers.offer_job(world, node, request.place, demand.work_s[DEVICE], due_at_s):
        end(world, request, False)
    elif not demand.has_job[DEVICE]:
        on_computed(world, request)


def compute_spare_s(world: World, request: SimulatedRequest) -> float:
    """The time that would be left if the device computed the whole network now."""
    env = world.env
    return (
        request.expires_at_s[DEVICE]
        - env.now_s
        - env.constants.device_only_s * _get_time_factor(world, request)
        - _get_backlog_s(world, request)
    )


def _get_time_factor(world: World, request: SimulatedRequest) -> float:
    return world.nodes[request.nodes[DEVICE]].time_factor


def _get_backlog_s(world: World, request: SimulatedRequest) -> float:
    return workers.compute_backlog_s(world.nodes[request.nodes[DEVICE]], world.env.now_s)


def follows_decision(request: SimulatedRequest) -> bool:
    """Whether an open request is decided, and the device has not switched to computing a backup."""
    return request.is_decided and request.backup_path < 0


def expect_backlogs(world: World, index: int, request: SimulatedRequest) -> tuple[float, float]:
    """The backlogs that a request will find on the edge and the cloud behind a hop: the reports, and the requests on their way."""
    hop = world.hops[index]
    edge_s = contention.drain_backlog(hop.queue.backlog_s, world.env.now_s - hop.queue_at_s, hop.above.others_load)
    cloud_s = hop.above.cloud.backlog_s
    place = world.devices[hop.lower].first_open
    while place != NO_REQUEST:
        other = world.requests[place]
        if place != request.place and follows_decision(other) and other.hops[UPLINK] == index:
            # A request counts as on its way if it is acknowledged after the report, or not yet.
            if other.acknowledged_at_s[UPLINK] > hop.queue_at_s:
                edge_s += other.demand.work_s[EDGE] / world.nodes[other.nodes[EDGE]].cores
            if other.acknowledged_at_s[UPLINK] > hop.pong_at_s - hop.above.cloud_age_s:
                cloud_s += other.demand.work_s[CLOUD] / world.nodes[other.nodes[CLOUD]].cores
        place = other.following
    return edge_s, cloud_s * hop.above.reaches_cloud


def _is_late_above(world: World, request: SimulatedRequest) -> bool:
    """Whether the request would wait too long on edge or cloud, behind the device's own requests."""
    now_s = world.env.now_s
    node = request.nodes[DEVICE]
    edge_s = cloud_s = 0.0
    place = world.devices[node].first_open
    while place != NO_REQUEST:
        other = world.requests[place]
        if follows_decision(other) and other.hops[UPLINK] == request.hops[UPLINK]:
            edge_s += other.demand.work_s[EDGE] / world.nodes[other.nodes[EDGE]].cores
            cloud_s += other.demand.work_s[CLOUD] / world.nodes[other.nodes[CLOUD]].cores
        place = other.following
    work_s = request.demand.work_s
    needed_s = work_s[DEVICE] + hops.estimate_remainder_s(world, DEVICE, request)
    slack_s = request.expires_at_s[DEVICE] - now_s - needed_s
    lag_s = link_estimate.estimate_lag_s(world.hops[request.hops[UPLINK]].estimate, max(0.0, slack_s), now_s)
    backlogs_s = expect_backlogs(world, request.hops[UPLINK], request)
    # The wait on edge or cloud: its backlog, but at most the work of this device there, minus the time that the request is on its way.
    wait_s = 0.0
    if work_s[EDGE]:
        wait_s = max(wait_s, min(backlogs_s[0], edge_s) - (needed_s - work_s[EDGE] - work_s[CLOUD]) - lag_s)
    if work_s[CLOUD]:
        wait_s = max(wait_s, min(backlogs_s[1], cloud_s) - (needed_s - work_s[CLOUD]) - lag_s)
    return wait_s > compute_max_wait_s(slack_s - lag_s)


def on_computed(world: World, request: SimulatedRequest) -> None:
    """The device has done its part of a request, and answers or sends it up."""
    if request.demand.top == DEVICE or request.backup_path >= 0:
        end(world, request, True)
    elif not world.hops[request.hops[UPLINK]].heartbeat.is_reachable:
        _compute_backup(world, request)
    elif hops.send_work(world, DEVICE, request):
        _on_sent(world, request)
    else:
        _on_refusal(world, request)


def _on_refusal(world: World, request: SimulatedRequest) -> None:
    """Admission control has refused a request on its way up. The device computes it if there is time."""
    if request.demand.is_unsure or (world.env.constants.hedge and _has_time(world, request)):
        _compute_backup(world, request)
    else:
        end(world, request, False)


def _has_time(world: World, request: SimulatedRequest) -> bool:
    """Whether the device can still compute its fastest backup, which is the last one, before the deadline."""
    backup_s = world.backups_s[-1] * _get_time_factor(world, request)
    return hedging.may_begin(_get_backlog_s(world, request), backup_s, request.expires_at_s[DEVICE] - world.env.now_s)


def _on_sent(world: World, request: SimulatedRequest) -> None:
    """Charge the radio's energy, and plan when to hedge."""
    env = world.env
    constants = env.constants
    node = request.nodes[DEVICE]
    device = world.devices[node]
    uplink = world.hops[request.hops[UPLINK]]
    num_bytes = hops.get_sent_bytes(request, DEVICE)
    sending_s = num_bytes / uplink.estimate.rate_bytes_per_s
    request.was_sent = True
    request.joules += constants.sending_joules_per_byte * num_bytes + constants.sending_watts * sending_s + transmit(env, device, sending_s)
    if request.demand.is_unsure:
        request.hedge_at_s = max(env.now_s, request.expires_at_s[DEVICE] - hedging.ANSWERING_S)
    elif constants.hedge:
        wait_s = link_estimate.estimate_until_sent_s(uplink.estimate, hops.get_transfers(world, request.hops[UPLINK]), env.now_s)
        edge_s, cloud_s = expect_backlogs(world, request.hops[UPLINK], request)
        wait_s += edge_s * request.demand.has_stages[EDGE] + cloud_s * request.demand.has_stages[CLOUD]
        wait_s += link_estimate.get_recent_answer_s(uplink.estimate, env.now_s)
        expected_at_s = env.now_s + wait_s + hops.estimate_above_s(uplink, DEVICE, request)
        request.hedge_at_s = hedging.choose_hedge_at_s(
            expected_at_s, world.backups_s[-1] * _get_time_factor(world, request), request.expires_at_s[DEVICE]
        )
    device.next_hedge_at_s = min(device.next_hedge_at_s, request.hedge_at_s)


def on_hedge_due(world: World, node: int) -> None:
    """Begin to compute the requests whose answers are overdue."""
    now_s = world.env.now_s
    device = world.devices[node]
    device.next_hedge_at_s = math.inf
    place = device.first_open
    while place != NO_REQUEST:
        request = world.requests[place]
        place = request.following
        if not request.is_held[UPLINK] or request.backup_path >= 0:
            continue
        if request.hedge_at_s <= now_s:
            request.hedge_at_s = math.inf
            if request.demand.is_unsure or _has_time(world, request):
                _compute_backup(world, request)
        device.next_hedge_at_s = min(device.next_hedge_at_s, request.hedge_at_s)


def _compute_backup(world: World, request: SimulatedRequest) -> None:
    """Let the device answer a request itself. A cascade has its first model's answer already; other requests queue a backup."""
    if request.demand.is_unsure:
        request.backup_path = request.exit_path
        end(world, request, True)
        return
    env = world.env
    constants = env.constants
    factor = _get_time_factor(world, request)
    # `backups_s` are times of the usual device, so the other two times are converted to its speed.
    index = hedging.choose_backup(
        world.backups_s, _get_backlog_s(world, request) / factor, (request.expires_at_s[DEVICE] - env.now_s) / factor
    )
    request.backup_path = constants.first_backup + index
    work_s = factor * (
        world.backups_s[index] + constants.decode_s + constants.decode_s_per_byte * world.arrivals[request.arrival].more_bytes
    )
    if workers.offer_job(world, request.nodes[DEVICE], request.place, work_s, request.expires_at_s[DEVICE]):
        return
    if request.is_held[UPLINK]:  # the device has refused the backup, but the answer from above may still come
        request.backup_path = -1
    else:
        end(world, request, False)


def on_loss(world: World, hop: int) -> None:
    """A device has lost the edge of this hop."""
    place = world.devices[world.hops[hop].lower].first_open
    while place != NO_REQUEST:
        request = world.requests[place]
        place = request.following
        if request.hops[UPLINK] == hop:
            on_answer(world, request, LOSS)


def on_answer(world: World, request: SimulatedRequest, kind: int) -> None:
    """The edge has answered, has given up, or is lost."""
    if not request.is_held[UPLINK]:
        return
    env = world.env
    device = world.devices[request.nodes[DEVICE]]
    request.is_held[UPLINK] = False
    if kind == RESULT:
        request.backup_path = -1
        request.joules += env.constants.radio.receive_slope_watts_per_byte_per_s * env.constants.result_bytes + transmit(env, device, 0.0)
        end(world, request, True)
    elif request.backup_path >= 0:  # the backup will answer
        return
    elif kind == LOSS:
        _compute_backup(world, request)
    else:
        _on_refusal(world, request)


def end(world: World, request: SimulatedRequest, is_answered: bool) -> None:
    """End a request and record its outcome. A computation that is still running is charged up to now."""
    env = world.env
    node = request.nodes[DEVICE]
    request.busy_s += workers.measure_running_s(world, node, request.place)
    request.joules += env.constants.computing_watts * request.busy_s
    request.is_held[UPLINK] = False
    request.is_answered = is_answered
    request.duration_s = env.now_s - request.arrival_s
    world.devices[node].used_at_s = env.now_s
    remove_open(world, request)
    add_ended(world, request)


def add_ended(world: World, request: SimulatedRequest) -> None:
    """Charge a request, and keep it until the caller takes its outcome."""
    env = world.env
    balance = hops.update_accounts(world, request.nodes[DEVICE])
    accounts.charge_energy(balance, request.joules - request.heartbeat_joules, request.is_answered)
    accounts.count_request(balance, not request.is_answered)
    request.following = env.first_ended
    env.first_ended = request.place


# ---------------------------------------------------------------- the radio, and rests


def on_start(world: World, node: int) -> None:
    """The episode starts, with a probe."""
    device = world.devices[node]
    device.used_at_s = world.env.now_s
    device.radio_free_at_s = -math.inf
    device.heartbeat_joules = 0.0
    charge_heartbeat(world, node)


def charge_heartbeat(world: World, node: int) -> None:
    """Charge the device's accounts, and its next admitted request, with the radio energy of a heartbeat."""
    joules = transmit(world.env, world.devices[node], 0.0)
    world.devices[node].heartbeat_joules += joules
    accounts.spend(hops.update_accounts(world, node).energy, joules)


def transmit(env: Environment, device: DeviceState, duration_s: float) -> float:
    """The joules of the promotion and the tail that a transmission adds."""
    if not env.constants.radio_has_memory:
        return 0.0
    start_s = max(env.now_s, device.radio_free_at_s)
    promotion_s, joules = compute_wake_cost(env.constants.radio, min(start_s - device.radio_free_at_s, LONGEST_IDLE_S))
    device.radio_free_at_s = start_s + promotion_s + duration_s
    return float(joules)


def set_rest(world: World, node: int) -> None:
    """Set the rest, which is the pause between a device's heartbeats, from its recent requests and its budget."""
    env = world.env
    device = world.devices[node]
    idle_after_s = env.constants.idle_after_s
    # `env.steps` are the local steps of a training job. A device that trains is never idle.
    if device.num_open or env.steps.has_begun:
        device.used_at_s = env.now_s
    rest_s = accounts.compute_pause_s(device.balance, world.nodes[node].num_hops * accounts.HEARTBEAT_BYTES)
    if env.now_s - device.used_at_s >= idle_after_s:
        rest_s = math.inf
    elif not env.steps.has_begun:
        rest_s = max(rest_s, heartbeat.choose_rest_s(device.busy_until_s, idle_after_s, env.now_s))
    for hop in hops.list_node_hops(world, node):
        uplink = world.hops[hop]
        # `set_rest` is true if the device was idle until now. Its last reports then count as new.
        if heartbeat.set_rest(uplink.heartbeat, uplink.estimate, rest_s, env.now_s) and uplink.heartbeat.is_reachable:
            uplink.pong_at_s = uplink.queue_at_s = env.now_s
