"""Messages on a hop and the link estimates, as in runtime/core/peers/connection.py.

A hop is a connection from a node to one upstream. A `SimState` is the whole state of one simulated
environment (state.py). Tiers are the numbers 0 to 2, from the device up. A parameter `request` of
type int is a place in `sim.requests`. A parameter `index` is the number of a hop in `sim.hops`. A
transfer is a payload that was sent up and is not yet acknowledged. Several hops of a node may share
one link. Their `owner` hop then keeps the transfers of all of them (`Hop` in state.py).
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
    PONG,
    PROBE,
    UPSTREAM,
    DeviceState,
    Direction,
    Environment,
    Hop,
    NumberedTransfer,
    QueueReport,
    ScheduledEvent,
    SimState,
    SimulatedRequest,
    UpstreamReport,
)
from drlctl.runtime.core import accounts
from drlctl.runtime.core.admission import ROUNDING_S
from drlctl.runtime.core.peers import congestion, heartbeat, link_estimate
from drlctl.runtime.core.peers.connection import LONGEST_ROUND_TRIP_S, PROBE_WIRE_BYTES, QUEUED_S
from drlctl.runtime.energy.radio import LONGEST_IDLE_S, compute_wake_cost
from drlctl.runtime.transport import tcp_model


def get_rates(sim: SimState, direction: Direction) -> Sequence[float]:
    """The rates of one direction of a hop."""
    return sim.rates[direction.first_rate : direction.first_rate + direction.num_rates]


def get_way_up(sim: SimState, index: int) -> Direction:
    """The upward direction of a hop's link, which other hops may share."""
    return sim.hops[sim.hops[index].link].up


def get_transfers(sim: SimState, index: int) -> Sequence[NumberedTransfer]:
    """The payloads of a hop's lower node on its link that are not acknowledged."""
    owner = sim.hops[index].owner
    return sim.transfers[owner][: sim.hops[owner].num_transfers]


def queue_payload(
    sim: SimState, direction: Direction, num_bytes: int, request: int, at_s: float
) -> float:
    """Queue a payload, and return when it arrives."""
    period_s = sim.hops[0].heartbeat.period_s  # the same for all hops
    number = sim.requests[request].number if request != NONE else -1
    return tcp_model.send_payload(
        direction.line,
        direction.trace,
        get_rates(sim, direction),
        float(num_bytes),
        number,
        period_s,
        at_s,
    )


# ---------------------------------------------------------------- up


def add_transfer(
    sim: SimState, index: int, number: int, num_bytes: int, reply_at_s: float
) -> NumberedTransfer:
    """Add the transfer of a payload that is sent up now."""
    owner = sim.hops[sim.hops[index].owner]
    transfer = sim.transfers[owner.owner][owner.num_transfers]
    transfer.num_bytes = num_bytes
    transfer.sent_at_s = sim.env.now_s
    transfer.num_in_flight = 0
    transfer.reply_at_s = reply_at_s
    transfer.number = number
    transfer.hop = index
    owner.num_transfers += 1
    sim.env.most_transfers = max(sim.env.most_transfers, owner.num_transfers)
    return transfer


def expect_ack(sim: SimState, index: int, num_bytes: int) -> int:
    """Add the transfer of a probe or an update, which is acknowledged at once.

    Returns its number, which the acknowledgement repeats.
    """
    hop = sim.hops[index]
    hop.num_sent += 1
    add_transfer(sim, index, NONE - hop.num_sent, num_bytes, 0.0)
    return NONE - hop.num_sent


def expect_queue(sim: SimState, index: int) -> tuple[float, float]:
    """The bytes still to leave over a hop's link, and how late the next acknowledgement is."""
    return link_estimate.expect_queue(
        sim.hops[index].estimate, get_transfers(sim, index), sim.env.now_s
    )


def send_up(sim: SimState, index: int, kind: int, request: int, num_bytes: int) -> ScheduledEvent:
    """Send a payload to the upper node of a hop."""
    charge_traffic(sim, index, tcp_model.estimate_traffic(num_bytes))
    at_s = queue_payload(
        sim, get_way_up(sim, index), num_bytes, request, sim.env.now_s + sim.hops[index].overhead_s
    )
    return schedule(sim, kind, index, request, at_s)


def send_control(sim: SimState, index: int, kind: int, request: int) -> ScheduledEvent:
    """Send a message without a payload to the upper node of a hop."""
    up = get_way_up(sim, index)
    return schedule(
        sim,
        kind,
        index,
        request,
        tcp_model.send_control(up.line, up.trace, get_rates(sim, up), sim.env.now_s),
    )


def charge_traffic(sim: SimState, index: int, num_bytes: float) -> None:
    """Charge the lower node of a hop, if it is a device."""
    node = sim.hops[index].lower
    # Devices have the lowest numbers among the nodes.
    if node < len(sim.devices):
        accounts.spend(update_accounts(sim, node).traffic, num_bytes)


def update_accounts(sim: SimState, node: int) -> accounts.Accounts:
    """Bring the accounts of a device to the present time, and return them."""
    device = sim.devices[node]
    if sim.env.constants.has_prices:
        accounts.advance(device.balance, sim.env.now_s - device.counted_at_s)
    device.counted_at_s = sim.env.now_s
    return device.balance


def transmit(env: Environment, device: DeviceState, duration_s: float) -> float:
    """The joules of the promotion and the tail that a transmission adds."""
    if not env.constants.radio_has_memory:
        return 0.0
    start_s = max(env.now_s, device.radio_free_at_s)
    promotion_s, joules = compute_wake_cost(
        env.constants.radio, min(start_s - device.radio_free_at_s, LONGEST_IDLE_S)
    )
    device.radio_free_at_s = start_s + promotion_s + duration_s
    return float(joules)


def send_probe(sim: SimState, index: int) -> None:
    """Send a ping with a payload to measure the rate."""
    number = expect_ack(sim, index, PROBE_WIRE_BYTES)
    probe = send_up(sim, index, PROBE, NONE, PROBE_WIRE_BYTES)
    probe.transfer = number
    probe.is_echoed = link_estimate.wants_echo(sim.hops[index].estimate, sim.env.now_s)


def tick(sim: SimState, index: int) -> int:
    """At a tick that is due: notice a silent upper node, ping and probe.

    Returns the number of messages.
    """
    now_s = sim.env.now_s
    hop = sim.hops[index]
    beat = hop.heartbeat
    is_waiting = beat.rest_s == 0
    for transfer in get_transfers(sim, index):
        is_waiting |= transfer.hop == index

    up = get_way_up(sim, index)
    # A slow transfer that makes progress counts as a sign of life.
    if (
        beat.is_reachable
        and is_waiting
        and tcp_model.is_moving(up.line, up.trace, get_rates(sim, up), beat.timeout_s, now_s)
    ):
        heartbeat.on_progress(beat, hop.estimate, now_s)
    if heartbeat.is_silent(beat, now_s):
        heartbeat.on_loss(beat, hop.estimate)
    if now_s < beat.next_ping_at_s:
        return 0

    heartbeat.on_ping(beat, hop.estimate, now_s)
    for transfer in get_transfers(sim, index):
        if transfer.hop == index:  # the Pong will acknowledge it
            transfer.reply_at_s = min(transfer.reply_at_s, now_s + 2 * hop.estimate.delay_s)

    ping = send_control(sim, index, PING, NONE)
    ping.time_s = now_s
    ping.was_alone = not sim.hops[hop.owner].num_transfers
    charge_traffic(sim, index, accounts.HEARTBEAT_BYTES)
    num_others = hop.upstream_report.num_others
    has_room = not link_estimate.has_to_wait(get_transfers(sim, index), num_others)
    if has_room and heartbeat.take_probe(beat, hop.estimate, num_others, now_s):
        send_probe(sim, index)
        return 2
    return 1


def forget_transfers(sim: SimState, index: int, before_s: float) -> None:
    """Stop waiting for the acknowledgements of a hop's payloads that were sent before this time."""
    transfers = get_transfers(sim, index)
    for place in range(len(transfers) - 1, -1, -1):
        if transfers[place].hop == index and transfers[place].sent_at_s < before_s:
            _remove_transfer(sim, index, place)


def forget_transfer(sim: SimState, index: int, number: int) -> None:
    """Stop waiting for the acknowledgement of one payload."""
    place = find_transfer(sim, index, number)
    if place != NONE:
        _remove_transfer(sim, index, place)


def find_transfer(sim: SimState, index: int, number: int) -> int:
    """The position of a hop's payload in `get_transfers`, or NONE."""
    for place, transfer in enumerate(get_transfers(sim, index)):
        if transfer.number == number and transfer.hop == index:
            return place
    return NONE


def _remove_transfer(sim: SimState, index: int, place: int) -> None:
    owner = sim.hops[index].owner
    transfers = sim.transfers[owner]
    sim.hops[owner].num_transfers -= 1
    for later in range(place, sim.hops[owner].num_transfers):
        transfers[later] = transfers[later + 1]


def count_attempts(sim: SimState, hop: Hop) -> int:
    """The number of attempts that hold a credit of a hop."""
    number = 0
    place = hop.first_attempt
    while place != NONE:
        number += 1
        place = sim.attempts[place].following
    return number


def note_timely_end(sim: SimState, request: SimulatedRequest) -> None:
    """Count a request that has met its SLO."""
    constants = sim.env.constants
    for index in list_node_hops(sim, request.node):
        hop = sim.hops[index]
        congestion.add_verdict(hop.estimate.congestion, is_miss=False)
        if constants.rechecks_links:
            was_sent = request.uplink_bytes > 0
            link_estimate.on_request_end(
                hop.estimate, constants.deadline_s, was_sent, sim.env.now_s
            )
            plan_recheck(sim, index)


def note_miss(sim: SimState, node: int) -> None:
    """Count a miss, after which the estimates of a device's unused links are in doubt."""
    for index in list_node_hops(sim, node):
        hop = sim.hops[index]
        congestion.add_verdict(hop.estimate.congestion, is_miss=True)
        if hop.first_attempt == NONE and not sim.hops[hop.owner].num_transfers:
            ping_at_s = sim.env.now_s + ROUNDING_S  # after all else that happens now
            heartbeat.retest(hop.heartbeat, hop.estimate, hop.queue.backlog_s, ping_at_s)


def plan_recheck(sim: SimState, index: int) -> None:
    """Ping early if requests avoid a hop's link, or small payloads contradict its rate."""
    hop = sim.hops[index]
    num_others = hop.upstream_report.num_others
    transfers = get_transfers(sim, index)
    heartbeat.plan_recheck(hop.heartbeat, hop.estimate, transfers, num_others, sim.env.now_s)


def has_server(hop: Hop, tier: int) -> bool:
    """Whether the last Pong on a hop has reported on the EDGE or the CLOUD."""
    if hop.leads_to_cloud:
        return tier != EDGE and hop.pong_at_s > 0
    return hop.pong_at_s > 0 if tier == EDGE else hop.upstream_report.reaches_cloud


def list_node_hops(sim: SimState, node: int) -> range:
    """The hops from a node upwards."""
    return range(sim.nodes[node].first_hop, sim.nodes[node].first_hop + sim.nodes[node].num_hops)


def restart(sim: SimState, node: int) -> None:
    """The episode starts: a node's links are empty, and their rates are measured again."""
    for index in list_node_hops(sim, node):
        _clear(get_way_up(sim, index).line)
        _clear(sim.hops[index].down.line)
    for index in list_node_hops(sim, node):
        hop = sim.hops[index]
        link_estimate.forget_rate(hop.estimate)
        forget_transfers(sim, index, math.inf)
        hop.pings_from_s = sim.env.now_s
        send_probe(sim, index)


def _clear(line: tcp_model.Line) -> None:
    line.free_at_s = line.arrives_at_s = line.overtakes_at_s = line.slow_until_s = -math.inf
    line.window_bytes = tcp_model.WARM_WINDOW_BYTES


# ---------------------------------------------------------------- down


def send_down(sim: SimState, index: int, kind: int, request: int, num_bytes: int) -> ScheduledEvent:
    """Send a message to the lower node of a hop. `num_bytes` is 0 if it has no payload."""
    env = sim.env
    hop = sim.hops[index]
    if num_bytes:
        at_s = queue_payload(sim, hop.down, num_bytes, request, env.now_s) + hop.overhead_s
    else:
        at_s = tcp_model.send_past_queue(hop.down.line, hop.down.trace, env.now_s)
    message = schedule(sim, kind, index, request, at_s)
    message.down_bytes = num_bytes
    return message


def note_message(hop: Hop, at_s: float) -> None:
    """Note that a message has arrived from the hop's upper node, which shows that it is alive."""
    # A lost node is back. Pings from before now must not count for the link's delay.
    if not hop.heartbeat.is_reachable and hop.pong_at_s > 0:
        hop.pings_from_s = at_s
    hop.heartbeat.is_unconfirmed = False
    heartbeat.on_progress(hop.heartbeat, hop.estimate, at_s)


def on_ack(sim: SimState, index: int, number: int, at_s: float) -> None:
    """Remove the transfer with this number, if there is one.

    `at_s`: when an immediate acknowledgement came, or would have come.
    """
    place = find_transfer(sim, index, number)
    if place == NONE:
        return

    hop = sim.hops[index]
    transfer = sim.transfers[hop.owner][place]
    if at_s >= transfer.sent_at_s:
        link_estimate.on_ack(hop.estimate, transfer, at_s)
        for other in list_node_hops(sim, hop.lower):
            if other != index and sim.hops[other].owner == hop.owner:
                link_estimate.share_rate(hop.estimate, sim.hops[other].estimate)
    _remove_transfer(sim, index, place)


def on_receipt(sim: SimState, event: ScheduledEvent) -> None:
    """Take in the delayed acknowledgements and the queue report of a reply or a Pong."""
    hop = sim.hops[event.hop]
    num_bytes = event.down_bytes
    empty_at_s = link_estimate.date_receipt(hop.estimate, event.sent_at_s, num_bytes, event.at_s)
    place = event.first_arrival
    while place != NONE:
        arrived = sim.attempts[place]
        place = arrived.next_arrival
        at_s = empty_at_s - (event.sent_at_s - arrived.arrived_at_s)
        on_ack(sim, event.hop, sim.requests[arrived.request].arrival, at_s)
        sent = arrived.downstream

        # A receipt names only the request, so it also counts for a later attempt on this hop.
        while sent != NONE:
            if (
                sim.attempts[sent].hop == event.hop
                and LOCAL <= sim.attempts[sent].state <= UPSTREAM
            ):
                sim.attempts[sent].acknowledged_at_s = at_s
            sent = sim.attempts[sent].sibling
        release(sim, arrived.request)

    if empty_at_s >= hop.queue_at_s:
        copy_queue(event.queue, hop.queue)
        hop.queue_at_s = empty_at_s
    if num_bytes:
        charge_traffic(sim, event.hop, tcp_model.estimate_traffic(num_bytes))
    if event.kind != PONG:
        link_estimate.on_response(hop.estimate, num_bytes, empty_at_s, event.at_s)
        plan_recheck(sim, event.hop)
    elif num_bytes:
        link_estimate.on_echo(hop.estimate, num_bytes, empty_at_s, event.at_s)


def on_pong(sim: SimState, event: ScheduledEvent) -> None:
    """Store the reports that only a Pong carries, and measure the link."""
    hop = sim.hops[event.hop]
    hop.pong_at_s = event.at_s - (hop.estimate.down_s if event.down_bytes else 0.0)
    hop.upstream_report.mean_jobs = event.upstream_report.mean_jobs
    hop.upstream_report.others_share = event.upstream_report.others_share
    hop.upstream_report.others_load = event.upstream_report.others_load
    hop.upstream_report.num_others = event.upstream_report.num_others
    if sim.nodes[hop.upper].tier == EDGE:
        _copy_upstream_report(event.upstream_report, hop.upstream_report)

    # Only the Pong of a recent ping without a payload measures the round trip. Its `time_s` is when
    # the ping was sent.
    if event.transfer != NONE:
        on_ack(sim, event.hop, event.transfer, hop.pong_at_s)
    elif event.time_s >= max(hop.pings_from_s, event.at_s - LONGEST_ROUND_TRIP_S):
        link_estimate.on_pong(hop.estimate, event.at_s - event.time_s, event.was_alone)
        has_queued = event.at_s - event.time_s > 4 * hop.estimate.delay_s + QUEUED_S
        if event.was_alone and has_queued and event.serves_others:
            hop.contended_at_s = event.at_s
        forget_transfers(sim, event.hop, event.time_s)
    plan_recheck(sim, event.hop)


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
    target.wan_response_s = source.wan_response_s


def compute_report_age_s(hop: Hop, received_at_s: float, at_s: float) -> float:
    """The age of a report of the hop's upper node."""
    return at_s - received_at_s + hop.estimate.delay_s
