"""Messages on a hop (a connection from a node to one above it), and the link estimates, as in runtime/protocol/peers/connection.py.

Here a `World` is the whole state of one simulated environment (state.py). Tiers are the numbers 0 to 2, from the device up.
A parameter `request` of type int is a place in `world.requests`.
A parameter `index` is the number of a hop in `world.hops`. A transfer is a payload that was sent up and is not yet acknowledged.
Several hops of a node may share one link. Their `owner` hop then keeps the transfers of all of them (`Hop` in state.py).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from drlctl.envs.simulation.compiled.events import schedule
from drlctl.envs.simulation.compiled.state import (
    EDGE,
    NO_REQUEST,
    PING,
    PROBE,
    RESULT,
    WORK,
    AboveReport,
    Direction,
    Hop,
    NumberedTransfer,
    QueueReport,
    ScheduledEvent,
    SimulatedRequest,
    World,
)
from drlctl.runtime import accounts
from drlctl.runtime.protocol.admission import compute_max_wait_s
from drlctl.runtime.protocol.peers import contention, heartbeat, link_estimate
from drlctl.runtime.protocol.peers.connection import LONGEST_ROUND_TRIP_S, PROBE_WIRE_BYTES
from drlctl.runtime.routes import estimate_min_answer_s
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
    number = world.requests[request].number if request != NO_REQUEST else -1
    return tcp_model.send_payload(direction.line, direction.trace, get_rates(world, direction), float(num_bytes), number, period_s, at_s)


# ---------------------------------------------------------------- up


def expect_ack(world: World, index: int, num_bytes: int) -> int:
    """Add a transfer for a payload that is sent up now. Returns its number, which the acknowledgement repeats."""
    now_s = world.env.now_s
    hop = world.hops[index]
    owner = world.hops[hop.owner]
    transfer = world.transfers[hop.owner][owner.num_transfers]
    transfer.due_at_s = now_s + link_estimate.estimate_until_ack_s(hop.estimate, get_transfers(world, index), num_bytes, now_s)
    transfer.num_bytes = num_bytes
    transfer.sent_at_s = now_s
    transfer.number = owner.num_sent
    transfer.hop = index
    owner.num_transfers += 1
    owner.num_sent += 1
    world.env.most_transfers = max(world.env.most_transfers, owner.num_transfers)
    return transfer.number


def send_up(world: World, index: int, kind: int, request: int, num_bytes: int) -> ScheduledEvent:
    """Send a payload to the upper node of a hop."""
    hop = world.hops[index]
    number = expect_ack(world, index, num_bytes)
    charge_traffic(world, index, accounts.estimate_traffic(num_bytes))
    at_s = queue_payload(world, get_way_up(world, index), num_bytes, request, world.env.now_s + hop.overhead_s)
    event = schedule(world, kind, index, request, at_s)
    event.transfer = number
    return event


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


def get_sent_bytes(request: SimulatedRequest, tier: int) -> int:
    """Size of the work that a tier sends up."""
    return int(request.demand.sent_bytes[tier] + 0.5)


def estimate_above_s(hop: Hop, tier: int, request: SimulatedRequest) -> float:
    """Least seconds from when a tier has sent a request up until its answer is back."""
    work_s = request.demand.work_s
    if request.demand.top > tier + 1:  # `top` is the tier that answers
        return estimate_min_answer_s(hop.estimate.delay_s, work_s[tier + 1], hop.above.wan_delay_s, work_s[tier + 2])
    return estimate_min_answer_s(hop.estimate.delay_s, work_s[tier + 1], 0.0, 0.0)


def estimate_remainder_s(world: World, tier: int, request: SimulatedRequest) -> float:
    """Least seconds that a request needs after its stages on a tier."""
    if request.demand.top == tier:
        return 0.0
    hop = world.hops[request.hops[tier]]
    return link_estimate.estimate_sending_s(hop.estimate, get_sent_bytes(request, tier), world.env.now_s) + estimate_above_s(
        hop, tier, request
    )


def send_work(world: World, tier: int, request: SimulatedRequest) -> bool:
    """Send a request up from a tier. False if it would wait too long for the link."""
    now_s = world.env.now_s
    index = request.hops[tier]
    estimate = world.hops[index].estimate
    transfers = get_transfers(world, index)
    expires_at_s = request.expires_at_s[tier]
    slack_s = expires_at_s - now_s - estimate_remainder_s(world, tier, request)
    wait_s = link_estimate.estimate_until_sent_s(estimate, transfers, now_s)
    if tier == EDGE:
        contention.add_job(world.hops[index].jobs, wait_s + get_sent_bytes(request, tier) / estimate.rate_bytes_per_s, now_s)
    if wait_s > compute_max_wait_s(slack_s):
        return False
    budget_s = link_estimate.compute_budget_s(estimate, transfers, get_sent_bytes(request, tier), expires_at_s, now_s)
    # The event's `time_s` carries the time budget to the upper node.
    send_up(world, index, WORK, request.place, get_sent_bytes(request, tier)).time_s = budget_s
    request.is_held[tier] = True  # this tier now waits for the answer
    return True


def send_probe(world: World, index: int) -> None:
    """Send a ping with a payload to measure the rate."""
    send_up(world, index, PROBE, NO_REQUEST, PROBE_WIRE_BYTES)


def is_lost(world: World, index: int) -> bool:
    """Update a hop's heartbeat at a tick that is due, and return whether the upper node is lost now."""
    now_s = world.env.now_s
    hop = world.hops[index]
    beat = hop.heartbeat
    is_waiting = beat.is_reachable and (world.hops[hop.owner].num_transfers > 0 or beat.rest_s == 0)
    up = get_way_up(world, index)
    # A slow transfer that makes progress counts as a sign of life.
    if is_waiting and tcp_model.is_moving(up.line, up.trace, get_rates(world, up), beat.timeout_s, now_s):
        heartbeat.on_progress(beat, hop.estimate, now_s)
    if not heartbeat.is_silent(beat, now_s):
        return False
    heartbeat.on_loss(beat, hop.estimate)
    return True


def ping(world: World, index: int) -> int:
    """At a tick: ping and probe if that is due. Returns the number of messages."""
    now_s = world.env.now_s
    hop = world.hops[index]
    beat = hop.heartbeat
    num_sent = 0
    if now_s >= beat.next_ping_at_s:
        heartbeat.on_ping(beat, hop.estimate, now_s)
        up = get_way_up(world, index)
        event = schedule(world, PING, index, NO_REQUEST, tcp_model.send_control(up.line, up.trace, get_rates(world, up), now_s))
        event.time_s = now_s
        event.was_alone = not world.hops[hop.owner].num_transfers
        charge_traffic(world, index, accounts.HEARTBEAT_BYTES)
        num_sent = 1
        if event.was_alone and heartbeat.take_probe(beat, hop.estimate, now_s):
            send_probe(world, index)
            num_sent = 2
    if not beat.is_reachable:
        _forget_transfers(world, index)
    return num_sent


def _forget_transfers(world: World, index: int) -> None:
    owner = world.hops[index].owner
    transfers = world.transfers[owner]
    num_kept = 0
    for place in range(world.hops[owner].num_transfers):
        if transfers[place].hop != index:
            transfers[num_kept] = transfers[place]
            num_kept += 1
    world.hops[owner].num_transfers = num_kept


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
        _forget_transfers(world, index)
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


def on_ack(world: World, index: int, number: int) -> None:
    """Remove the transfer with this number, and update the link estimates. A number without a transfer, such as -1, has no effect."""
    hop = world.hops[index]
    owner = world.hops[hop.owner]
    transfers = world.transfers[hop.owner]
    for place in range(owner.num_transfers):
        if transfers[place].number == number:
            link_estimate.on_ack(hop.estimate, transfers[place], world.env.now_s)
            owner.num_transfers -= 1
            for later in range(place, owner.num_transfers):
                transfers[later] = transfers[later + 1]
            for other in list_node_hops(world, hop.lower):
                if other != index and world.hops[other].owner == hop.owner:
                    link_estimate.share_rate(hop.estimate, world.hops[other].estimate)
            return


def on_report(world: World, hop: Hop, event: ScheduledEvent, is_pong: bool) -> None:
    """Store the report that an Ack or a Pong carries."""
    copy_queue(event.queue, hop.queue)
    hop.queue_at_s = event.at_s
    if not is_pong:
        return
    hop.pong_at_s = event.at_s
    hop.above.mean_jobs = event.above.mean_jobs
    hop.above.others_share = event.above.others_share
    hop.above.others_load = event.above.others_load
    hop.above.num_others = event.above.num_others
    if world.nodes[hop.upper].tier == EDGE:
        _copy_above(event.above, hop.above)
    # Only the Pong of a recent ping without a payload measures the round trip. Its `time_s` is when the ping was sent.
    if event.transfer < 0 and event.time_s >= max(hop.pings_from_s, event.at_s - LONGEST_ROUND_TRIP_S):
        link_estimate.on_pong(hop.estimate, event.at_s - event.time_s, event.was_alone)


def copy_queue(source: QueueReport, target: QueueReport) -> None:
    """Copy a report."""
    target.backlog_s = source.backlog_s
    target.num_waiting = source.num_waiting


def _copy_above(source: AboveReport, target: AboveReport) -> None:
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
