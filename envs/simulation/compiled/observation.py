"""The device's observation of a request, in the compiled simulator. Live devices use runtime/node/device/observer.py.

An observation is a list of numbers, `raw`. `World` is here the state of one environment (state.py). A hop is the link from a node to
one above, with what the lower node knows: `estimate` of the link, `queue` of the upper node, and `above`, the rest of its last report.
"""

from __future__ import annotations

from collections.abc import MutableSequence

from drlctl.envs.observation_batch import RAW_FIELDS
from drlctl.envs.simulation.compiled import device, hops, routing, workers
from drlctl.envs.simulation.compiled.state import (
    CLOUD,
    DEVICE,
    EDGE,
    NO_REQUEST,
    TRAINER,
    UPLINK,
    DeviceTrends,
    Hop,
    SimulatedRequest,
    World,
)
from drlctl.runtime import accounts
from drlctl.runtime.energy.radio import LONGEST_IDLE_S
from drlctl.runtime.protocol.peers import link_estimate
from drlctl.runtime.protocol.peers.contention import compute_contention
from drlctl.runtime.protocol.peers.link_estimate import UNKNOWN_AGE_S
from drlctl.runtime.protocol.reports.trends import advance_averages

(
    DEVICE_BACKLOG, ARRIVAL_RATE, UPLINK_ANSWER, WAN_ANSWER,
    UPLINK_DELAY, WAN_DELAY, CLOUD_BACKLOG, EDGE_BACKLOG, CLOUD_AGE, EDGE_AGE, WAN_BYTES, UPLINK_BYTES,
    UPLINK_RATE, WAN_RATE, EDGE_REACHABLE, CLOUD_REACHABLE, DEADLINE, UPLINK_AGE, WAN_AGE, NUM_IN_FLIGHT, DEVICE_OWN, EDGE_OWN, CLOUD_OWN,
    EDGE_WAITING, CLOUD_WAITING, UPLINK_OVERDUE, RADIO_IDLE, NEIGHBOURS_LOAD, MEAN_NEIGHBOURS_LOAD, MEAN_EDGE_BACKLOG, UPLINK_SPREAD,
    MEAN_UPLINK_RATE, MEAN_GAP, RECENT_GAP,
) = range(len(RAW_FIELDS))  # fmt: skip
"""Row indices of an observation, in the order of RAW_FIELDS."""
CONTENTION, MACHINES, PRICES, MAY_SEND, OF_JOB, SIZE = (len(RAW_FIELDS) + before for before in (0, 5, 9, 12, 13, 15))
"""The first rows of the groups that follow RAW_FIELDS, and the number of all rows.

    CONTENTION   other devices' jobs on edge, wan and cloud; the number of other devices; this device's requests so far
    MACHINES     the time factors of edge and device, then their cores
    PRICES       the prices that the goals put on a miss, a byte and a joule
    MAY_SEND     1 unless the traffic budget is used up
    OF_JOB       of a training job: the seconds of local steps that are left in this round, and the unacknowledged bytes of the update
"""


def observe(world: World, request: SimulatedRequest, raw: MutableSequence[float]) -> None:
    """Write the observation of a request into `raw`, which is SIZE zeros."""
    env = world.env
    node = request.nodes[DEVICE]
    state = world.devices[node]
    hop = request.hops[UPLINK]
    raw[DEADLINE] = request.expires_at_s[DEVICE] - env.now_s
    raw[ARRIVAL_RATE] = state.arrivals_per_s
    raw[DEVICE_BACKLOG] = workers.compute_backlog_s(world.nodes[node], env.now_s)
    raw[NUM_IN_FLIGHT] = state.num_open - request.is_open  # without this request
    if env.constants.radio_has_memory:
        raw[RADIO_IDLE] = min(max(0.0, env.now_s - state.radio_free_at_s), LONGEST_IDLE_S)
    # The order matters: servers reset the counts of unreachable nodes, and trends and contention read earlier rows.
    _observe_requests(world, state.first_open, hop, raw)
    _observe_links(world, hop, raw)
    reaches_edge = routing.is_usable(world, hop, request)
    _observe_servers(world, request, reaches_edge, raw)
    gap_s = env.now_s - state.observed_at_s if state.trends.num_requests else env.constants.deadline_s
    state.observed_at_s = env.now_s
    _observe_trends(state.trends, gap_s, raw)
    _observe_contention(world.hops[hop], state.trends, raw)
    _observe_machines(world, request, reaches_edge, raw)
    raw[PRICES], raw[PRICES + 1], raw[PRICES + 2] = accounts.compute_prices(state.balance)
    raw[MAY_SEND] = not accounts.is_used_up(state.balance.traffic)
    raw[OF_JOB] = workers.compute_steps_left_s(env)
    raw[OF_JOB + 1] = _count_update_bytes(world)


def _observe_contention(uplink: Hop, trends: DeviceTrends, raw: MutableSequence[float]) -> None:
    report = uplink.above
    waiting = int(raw[EDGE_WAITING]), int(raw[CLOUD_WAITING])
    jobs = compute_contention(report.others_share, report.cloud_share, report.mean_jobs, report.wan_jobs, report.cloud_jobs, *waiting)
    for row in range(len(jobs)):
        raw[CONTENTION + row] = jobs[row]
    raw[CONTENTION + len(jobs)] = report.num_others
    raw[CONTENTION + len(jobs) + 1] = trends.num_requests


def _observe_machines(world: World, request: SimulatedRequest, reaches_edge: bool, raw: MutableSequence[float]) -> None:
    own = world.nodes[request.nodes[DEVICE]]
    raw[MACHINES] = routing.get_time_factor(world, request.nodes[EDGE]) if reaches_edge else 1.0
    raw[MACHINES + 1] = own.time_factor
    raw[MACHINES + 2] = world.nodes[request.nodes[EDGE]].cores if reaches_edge else 0
    raw[MACHINES + 3] = own.cores


def _observe_requests(world: World, place: int, hop: int, raw: MutableSequence[float]) -> None:
    """Count what the device's open requests need of each tier and of the wan. They are a linked list that begins at `place`."""
    while place != NO_REQUEST:
        other = world.requests[place]
        place = other.following
        if device.follows_decision(other):
            raw[DEVICE_OWN] += other.demand.has_stages[DEVICE]
            if other.hops[UPLINK] == hop:
                raw[EDGE_OWN] += other.demand.has_stages[EDGE]
                raw[CLOUD_OWN] += other.demand.has_stages[CLOUD]
                raw[WAN_BYTES] += hops.get_sent_bytes(other, EDGE)
        elif other.is_decided:  # the device computes its backup
            raw[DEVICE_OWN] += 1


def _observe_trends(trends: DeviceTrends, gap_s: float, raw: MutableSequence[float]) -> None:
    averages = advance_averages(trends, gap_s, raw[UPLINK_RATE], raw[EDGE_BACKLOG], raw[NEIGHBOURS_LOAD])
    trends.num_requests += 1
    raw[MEAN_GAP] = trends.gap_s = averages[0]
    raw[RECENT_GAP] = trends.recent_gap_s = averages[1]
    raw[MEAN_UPLINK_RATE] = trends.uplink_bytes_per_s = averages[2]
    raw[UPLINK_SPREAD] = trends.uplink_spread = averages[3]
    raw[MEAN_EDGE_BACKLOG] = trends.edge_backlog_s = averages[4]
    raw[MEAN_NEIGHBOURS_LOAD] = trends.neighbours_load = averages[5]


def _observe_links(world: World, index: int, raw: MutableSequence[float]) -> None:
    now_s = world.env.now_s
    uplink = world.hops[index]
    raw[UPLINK_BYTES] = routing.count_outstanding_bytes(world, index)
    raw[UPLINK_RATE] = uplink.estimate.rate_bytes_per_s
    raw[UPLINK_DELAY] = uplink.estimate.delay_s
    raw[UPLINK_AGE] = link_estimate.compute_age_s(uplink.estimate, now_s)
    # A training job's update counts in full in UPLINK_BYTES until it is acknowledged, so its lateness is not added.
    raw[UPLINK_OVERDUE] = (
        0.0 if _count_update_bytes(world) else link_estimate.compute_overdue_s(uplink.estimate, hops.get_transfers(world, index), now_s)
    )
    raw[UPLINK_ANSWER] = link_estimate.get_recent_answer_s(uplink.estimate, now_s)
    raw[WAN_ANSWER] = uplink.above.wan_answer_s
    raw[WAN_RATE] = uplink.above.wan_bytes_per_s
    raw[WAN_DELAY] = uplink.above.wan_delay_s
    raw[WAN_AGE] = uplink.above.wan_age_s + hops.compute_report_age_s(uplink, uplink.pong_at_s, now_s)
    raw[NEIGHBOURS_LOAD] = uplink.above.others_load


def _observe_servers(world: World, request: SimulatedRequest, reaches_edge: bool, raw: MutableSequence[float]) -> None:
    now_s = world.env.now_s
    uplink = world.hops[request.hops[UPLINK]]
    edge_s, cloud_s = device.expect_backlogs(world, request.hops[UPLINK], request)
    if reaches_edge:
        raw[EDGE_REACHABLE] = 1.0
        raw[EDGE_BACKLOG] = edge_s
        raw[EDGE_WAITING] = uplink.queue.num_waiting
        raw[EDGE_AGE] = hops.compute_report_age_s(uplink, uplink.queue_at_s, now_s)
    else:
        raw[EDGE_OWN] = 0.0
        raw[EDGE_AGE] = UNKNOWN_AGE_S
    if reaches_edge and uplink.above.reaches_cloud:
        raw[CLOUD_REACHABLE] = 1.0
        raw[CLOUD_BACKLOG] = cloud_s
        raw[CLOUD_WAITING] = uplink.above.cloud.num_waiting
        raw[CLOUD_AGE] = uplink.above.cloud_age_s + hops.compute_report_age_s(uplink, uplink.pong_at_s, now_s)
    else:
        raw[CLOUD_OWN] = 0.0
        raw[CLOUD_AGE] = UNKNOWN_AGE_S


def _count_update_bytes(world: World) -> int:
    """Bytes of the training job's update that are not acknowledged."""
    for transfer in hops.get_transfers(world, TRAINER):
        if transfer.number == world.env.steps.transfer:
            return transfer.num_bytes
    return 0
