"""Messages on a hop (a connection from a node to one above it), and the link estimates, as in runtime/core/peers/connection.py.

Here a `World` is the whole state of one simulated environment (state.py). Tiers are the numbers 0 to 2, from the device up.
A parameter `request` of type int is a place in `world.requests`.
A parameter `index` is the number of a hop in `world.hops`. A transfer is a payload that was sent up and is not yet acknowledged.
Several hops of a node may share one link. Their `owner` hop then keeps the transfers of all of them (`Hop` in state.py).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from drlctl.envs.simulation.compiled.events import release, schedule
from drlctl.envs.simulation.compiled.state import (
    EDGE,
    LOCAL,
    NONE,
    PING,
    PROBE,
    RESULT,
    UPSTREAM,
    DeviceState,
    Direction,
    Environment,
    Hop,
    NumberedTransfer,
    QueueReport,
    ScheduledEvent,
    UpstreamReport,
    World,
)
from drlctl.runtime.core import accounts
from drlctl.runtime.core.peers import congestion, heartbeat, link_estimate
from drlctl.runtime.core.peers.connection import LONGEST_ROUND_TRIP_S, PROBE_WIRE_BYTES
from drlctl.runtime.energy.radio import LONGEST_IDLE_S, compute_wake_cost
from drlctl.runtime.transport import tcp_model


def get_rates(world: World, direction: Direction) -> Sequence[float]:
    """The rates of one direction of a hop."""
    return world.rates[direction.first_rate : direction.first_rate + direction.num_rates]


def get_way_up(world: World, index: int) -> Direction:
    """The upward direction of a hop's link, which other hops may share."""
    return world.hops[world.hops[index].link].up


def get_transfers(world: World, index: int) -> Sequence[NumberedTransfer]:
    """The payloads of a hop's lower node on its link that are not acknowledged."""
    owner = world.hops[index].owner
    return world.transfers[owner][: world.hops[owner].num_transfers]


def queue_payload(world: World, direction: Direction, num_bytes: int, request: int, at_s: float) -> float:
    """Queue a payload, and return when it arrives."""
    period_s = world.hops[0].heartbeat.period_s  # the same for all hops
    number = world.requests[request].number if request != NONE else -1
    return tcp_model.send_payload(direction.line, direction.trace, get_rates(world, direction), float(num_bytes), number, period_s, at_s)


# ---------------------------------------------------------------- up


def add_transfer(world: World, index: int, number: int, num_bytes: int, reply_at_s: float) -> NumberedTransfer:
    """Add the transfer of a payload that is sent up now."""
    owner = world.hops[world.hops[index].owner]
    transfer = world.transfers[owner.owner][owner.num_transfers]
    transfer.num_bytes = num_bytes
    transfer.sent_at_s = world.env.now_s
    transfer.num_in_flight = 0
    transfer.reply_at_s = reply_at_s
    transfer.number = number
    transfer.hop = index
    owner.num_transfers += 1
    world.env.most_transfers = max(world.env.most_transfers, owner.num_transfers)
    return transfer


def expect_ack(world: World, index: int, num_bytes: int) -> int:
    """Add the transfer of a probe or an update, which is acknowledged at once. Returns its number, which the acknowledgement repeats."""
    hop = world.hops[index]
    hop.num_sent += 1
    add_transfer(world, index, NONE - hop.num_sent, num_bytes, 0.0)
    return NONE - hop.num_sent


def expect_queue(world: World, index: int) -> tuple[float, float]:
    """The bytes that have not left over a hop's link yet, and how late the next acknowledgement is."""
    return link_estimate.expect_queue(world.hops[index].estimate, get_transfers(world, index), world.env.now_s)


def send_up(world: World, index: int, kind: int, request: int, num_bytes: int) -> ScheduledEvent:
    """Send a payload to the upper node of a hop."""
    charge_traffic(world, index, tcp_model.estimate_traffic(num_bytes))
    at_s = queue_payload(world, get_way_up(world, index), num_bytes, request, world.env.now_s + world.hops[index].overhead_s)
    return schedule(world, kind, index, request, at_s)


def send_control(world: World, index: int, kind: int, request: int) -> ScheduledEvent:
    """Send a message without a payload to the upper node of a hop."""
    up = get_way_up(world, index)
    return schedule(world, kind, index, request, tcp_model.send_control(up.line, up.trace, get_rates(world, up), world.env.now_s))


def charge_traffic(world: World, index: int, num_bytes: float) -> None:
    """Charge the lower node of a hop, if it is a device."""
    node = world.hops[index].lower
    # Devices have the lowest numbers among the nodes.
    if node < len(world.devices):
        accounts.spend(update_accounts(world, node).traffic, num_bytes)


def update_accounts(world: World, node: int) -> accounts.Accounts:
    """Bring the accounts of a device to the present time, and return them."""
    device = world.devices[node]
    if world.env.constants.has_prices:
        accounts.advance(device.balance, world.env.now_s - device.counted_at_s)
    device.counted_at_s = world.env.now_s
    return device.balance


def transmit(env: Environment, device: DeviceState, duration_s: float) -> float:
    """The joules of the promotion and the tail that a transmission adds."""
    if not env.constants.radio_has_memory:
        return 0.0
    start_s = max(env.now_s, device.radio_free_at_s)
    promotion_s, joules = compute_wake_cost(env.constants.radio, min(start_s - device.radio_free_at_s, LONGEST_IDLE_S))
    device.radio_free_at_s = start_s + promotion_s + duration_s
    return float(joules)


def send_probe(world: World, index: int) -> None:
    """Send a ping with a payload to measure the rate."""
    number = expect_ack(world, index, PROBE_WIRE_BYTES)
    send_up(world, index, PROBE, NONE, PROBE_WIRE_BYTES).transfer = number


def tick(world: World, index: int) -> int:
    """At a tick that is due: notice a silent upper node, ping and probe. Returns the number of messages."""
    now_s = world.env.now_s
    hop = world.hops[index]
    beat = hop.heartbeat
    is_waiting = beat.rest_s == 0
    for transfer in get_transfers(world, index):
        is_waiting |= transfer.hop == index
    up = get_way_up(world, index)
    # A slow transfer that makes progress counts as a sign of life.
    if beat.is_reachable and is_waiting and tcp_model.is_moving(up.line, up.trace, get_rates(world, up), beat.timeout_s, now_s):
        heartbeat.on_progress(beat, hop.estimate, now_s)
    if heartbeat.is_silent(beat, now_s):
        heartbeat.on_loss(beat, hop.estimate)
    if now_s < beat.next_ping_at_s:
        return 0
    heartbeat.on_ping(beat, hop.estimate, now_s)
    for transfer in get_transfers(world, index):
        if transfer.hop == index:  # the Pong will acknowledge it
            transfer.reply_at_s = min(transfer.reply_at_s, now_s + 2 * hop.estimate.delay_s)
    ping = send_control(world, index, PING, NONE)
    ping.time_s = now_s
    ping.was_alone = not world.hops[hop.owner].num_transfers
    charge_traffic(world, index, accounts.HEARTBEAT_BYTES)
    if ping.was_alone and heartbeat.take_probe(beat, hop.estimate, hop.upstream_report.num_others, now_s):
        send_probe(world, index)
        return 2
    return 1


def forget_transfers(world: World, index: int, before_s: float) -> None:
    """Stop waiting for the acknowledgements of a hop's payloads that were sent before this time."""
    transfers = get_transfers(world, index)
    for place in range(len(transfers) - 1, -1, -1):
        if transfers[place].hop == index and transfers[place].sent_at_s < before_s:
            _remove_transfer(world, index, place)


def forget_transfer(world: World, index: int, number: int) -> None:
    """Stop waiting for the acknowledgement of one payload."""
    place = find_transfer(world, index, number)
    if place != NONE:
        _remove_transfer(world, index, place)


def find_transfer(world: World, index: int, number: int) -> int:
    """The position of a hop's payload in `get_transfers`, or NONE."""
    for place, transfer in enumerate(get_transfers(world, index)):
        if transfer.number == number and transfer.hop == index:
            return place
    return NONE


def _remove_transfer(world: World, index: int, place: int) -> None:
    owner = world.hops[index].owner
    transfers = world.transfers[owner]
    world.hops[owner].num_transfers -= 1
    for later in range(place, world.hops[owner].num_transfers):
        transfers[later] = transfers[later + 1]


def count_attempts(world: World, hop: Hop) -> int:
    """The number of attempts that hold a credit of a hop."""
    number = 0
    place = hop.first_attempt
    while place != NONE:
        number += 1
        place = world.attempts[place].following
    return number


def note_verdict(world: World, node: int, is_miss: bool) -> None:
    """Count a request that has ended. After a miss, the estimates of the unused links are in doubt."""
    for index in list_node_hops(world, node):
        hop = world.hops[index]
        congestion.add_verdict(hop.estimate.congestion, is_miss)
        if is_miss and hop.first_attempt == NONE and not world.hops[hop.owner].num_transfers:
            heartbeat.retest(hop.heartbeat, hop.estimate, hop.queue.backlog_s, world.env.now_s)


def has_server(hop: Hop, tier: int) -> bool:
    """Whether the last Pong on a hop has reported on the EDGE or the CLOUD."""
    if hop.leads_to_cloud:
        return tier != EDGE and hop.pong_at_s > 0
    return hop.pong_at_s > 0 if tier == EDGE else hop.upstream_report.reaches_cloud


def list_node_hops(world: World, node: int) -> range:
    """The hops from a node upwards."""
    return range(world.nodes[node].first_hop, world.nodes[node].first_hop + world.nodes[node].num_hops)


def restart(world: World, node: int) -> None:
    """The episode starts: a node's links are empty, and their rates are measured again."""
    for index in list_node_hops(world, node):
        _clear(get_way_up(world, index).line)
        _clear(world.hops[index].down.line)
    for index in list_node_hops(world, node):
        hop = world.hops[index]
        link_estimate.forget_rate(hop.estimate)
        forget_transfers(world, index, math.inf)
        hop.pings_from_s = world.env.now_s
        send_probe(world, index)


def _clear(line: tcp_model.Line) -> None:
    line.free_at_s = line.arrives_at_s = line.overtakes_at_s = line.slow_until_s = -math.inf
    line.window_bytes = tcp_model.WARM_WINDOW_BYTES


# ---------------------------------------------------------------- down


def send_down(world: World, index: int, kind: int, request: int) -> ScheduledEvent:
    """Send a message to the lower node of a hop."""
    env = world.env
    hop = world.hops[index]
    if kind == RESULT:
        at_s = queue_payload(world, hop.down, env.constants.result_bytes, request, env.now_s) + hop.overhead_s
    else:
        at_s = tcp_model.send_past_queue(hop.down.line, hop.down.trace, env.now_s)
    return schedule(world, kind, index, request, at_s)


def note_message(hop: Hop, at_s: float) -> None:
    """Note that a message has arrived from the hop's upper node, which shows that it is alive."""
    # A lost node is back. Pings from before now must not count for the link's delay.
    if not hop.heartbeat.is_reachable and hop.pong_at_s > 0:
        hop.pings_from_s = at_s
    hop.heartbeat.is_unconfirmed = False
    heartbeat.on_progress(hop.heartbeat, hop.estimate, at_s)


def on_ack(world: World, index: int, number: int, at_s: float) -> None:
    """Remove the transfer with this number, if there is one. `at_s`: when an immediate acknowledgement came, or would have come."""
    place = find_transfer(world, index, number)
    if place == NONE:
        return
    hop = world.hops[index]
    transfer = world.transfers[hop.owner][place]
    if at_s >= transfer.sent_at_s:
        link_estimate.on_ack(hop.estimate, transfer, at_s)
        for other in list_node_hops(world, hop.lower):
            if other != index and world.hops[other].owner == hop.owner:
                link_estimate.share_rate(hop.estimate, world.hops[other].estimate)
    _remove_transfer(world, index, place)


def on_receipt(world: World, event: ScheduledEvent) -> None:
    """Take in the delayed acknowledgements and the queue report of a reply or a Pong."""
    hop = world.hops[event.hop]
    num_bytes = world.env.constants.result_bytes if event.kind == RESULT else 0
    empty_at_s = link_estimate.date_receipt(hop.estimate, event.sent_at_s, num_bytes, event.at_s)
    place = event.first_arrival
    while place != NONE:
        arrived = world.attempts[place]
        place = arrived.next_arrival
        at_s = empty_at_s - (event.sent_at_s - arrived.arrived_at_s)
        on_ack(world, event.hop, world.requests[arrived.request].arrival, at_s)
        sent = arrived.downstream
        while sent != NONE:  # a receipt names only the request, so it also counts for a later attempt on this hop
            if world.attempts[sent].hop == event.hop and LOCAL <= world.attempts[sent].state <= UPSTREAM:
                world.attempts[sent].acknowledged_at_s = at_s
            sent = world.attempts[sent].sibling
        release(world, arrived.request)
    if empty_at_s >= hop.queue_at_s:
        copy_queue(event.queue, hop.queue)
        hop.queue_at_s = empty_at_s
    if event.kind == RESULT:
        charge_traffic(world, event.hop, tcp_model.estimate_traffic(num_bytes))
        link_estimate.on_answer(hop.estimate, num_bytes, empty_at_s, event.at_s)


def on_pong(world: World, event: ScheduledEvent) -> None:
    """Store the reports that only a Pong carries, and measure the link."""
    hop = world.hops[event.hop]
    hop.pong_at_s = event.at_s
    hop.upstream_report.mean_jobs = event.upstream_report.mean_jobs
    hop.upstream_report.others_share = event.upstream_report.others_share
    hop.upstream_report.others_load = event.upstream_report.others_load
    hop.upstream_report.num_others = event.upstream_report.num_others
    if world.nodes[hop.upper].tier == EDGE:
        _copy_upstream_report(event.upstream_report, hop.upstream_report)
    # Only the Pong of a recent ping without a payload measures the round trip. Its `time_s` is when the ping was sent.
    if event.transfer != NONE:
        on_ack(world, event.hop, event.transfer, event.at_s)
    elif event.time_s >= max(hop.pings_from_s, event.at_s - LONGEST_ROUND_TRIP_S):
        link_estimate.on_pong(hop.estimate, event.at_s - event.time_s, event.was_alone)
        forget_transfers(world, event.hop, event.time_s)


def copy_queue(source: QueueReport, target: QueueReport) -> None:
    """Copy a report."""
    target.backlog_s = source.backlog_s
    target.num_waiting = source.num_waiting
    target.slowdown = source.slowdown


def _copy_upstream_report(source: UpstreamReport, target: UpstreamReport) -> None:
    copy_queue(source.cloud, target.cloud)
    target.cloud_jobs = source.cloud_jobs
    target.cloud_share = source.cloud_share
    target.wan_jobs = source.wan_jobs
    target.reaches_cloud = source.reaches_cloud
    target.cloud_age_s = source.cloud_age_s
    target.wan_bytes_per_s = source.wan_bytes_per_s
    target.wan_delay_s = source.wan_delay_s
    target.wan_age_s = source.wan_age_s
    target.wan_answer_s = source.wan_answer_s


def compute_report_age_s(hop: Hop, received_at_s: float, at_s: float) -> float:
    """The age of a report of the hop's upper node."""
    return at_s - received_at_s + hop.estimate.delay_s
