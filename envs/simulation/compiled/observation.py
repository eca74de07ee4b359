"""The device's observation of a request, in the compiled simulator.

Live devices use runtime/core/device/observer.py.

An observation is a list of numbers, `raw`. `SimState` is the state of one environment (state.py).
A hop is the link from a node to one upstream, with what the lower node knows: `estimate` of the
link, `queue` of the upper node, and `upstream_report`, the rest of its last report.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import MutableSequence

from drlctl.envs.observation_batch import RAW_FIELDS, VIDEO_ROW
from drlctl.envs.simulation.compiled import dispatcher, hops, routing, safety_net, video, workers
from drlctl.envs.simulation.compiled.estimator import HopLoad
from drlctl.envs.simulation.compiled.state import (
    NONE,
    TRAINER,
    DeviceTrends,
    Hop,
    SimState,
    SimulatedRequest,
)
from drlctl.runtime.core import accounts
from drlctl.runtime.core.peers import link_estimate
from drlctl.runtime.core.peers.contention import compute_contention
from drlctl.runtime.core.peers.link_estimate import UNKNOWN_AGE_S
from drlctl.runtime.core.reports import track_record
from drlctl.runtime.core.reports.trends import advance_averages
from drlctl.runtime.energy.radio import LONGEST_IDLE_S

(
    DEVICE_BACKLOG, ARRIVAL_RATE, UPLINK_RESPONSE, WAN_RESPONSE,
    UPLINK_DELAY, WAN_DELAY, CLOUD_BACKLOG, EDGE_BACKLOG, CLOUD_AGE, EDGE_AGE, WAN_BYTES,
    UPLINK_BYTES, UPLINK_RATE, WAN_RATE, EDGE_REACHABLE, CLOUD_REACHABLE, DEADLINE, UPLINK_AGE,
    WAN_AGE, NUM_IN_FLIGHT, DEVICE_OWN, EDGE_OWN, CLOUD_OWN, EDGE_WAITING, CLOUD_WAITING,
    UPLINK_OVERDUE, WAITED, RADIO_IDLE, GRACE, MISS_SHARE, DEVICE_EXCESS, DEVICE_NOISE,
    OFFLOAD_EXCESS, OFFLOAD_NOISE, NEIGHBOURS_LOAD, MEAN_NEIGHBOURS_LOAD, MEAN_EDGE_BACKLOG,
    UPLINK_SPREAD, MEAN_UPLINK_RATE, MEAN_GAP, RECENT_GAP,
) = range(len(RAW_FIELDS))  # fmt: skip
"""Row indices of an observation, in the order of RAW_FIELDS."""
CONTENTION, MACHINES, PRICES, MAY_SEND, RESERVE, VIDEO, OF_JOB, SIZE = itertools.accumulate(
    (len(RAW_FIELDS), 5, 4, 3, 1, 2, len(VIDEO_ROW), 2)
)
"""The first rows of the groups that follow RAW_FIELDS, and the number of all rows.

    CONTENTION   other devices' jobs on edge, wan and cloud; the number of other devices; this
                 device's requests so far
    MACHINES     the time factors of edge and device, then their cores
    PRICES       the prices that the goals put on a miss, a byte and a joule
    MAY_SEND     1 unless the traffic budget is used up
    RESERVE      `reserve_s` and `spare_s` of an insured request
    VIDEO        the offered bytes of each video codec
    OF_JOB       of a training job: the seconds of local steps that are left in this round, and the
                 unacknowledged bytes of the update
"""


def observe(sim: SimState, request: SimulatedRequest, raw: MutableSequence[float]) -> None:
    """Write the observation of a request into `raw`, which is SIZE zeros."""
    env = sim.env
    node = request.node
    state = sim.devices[node]
    hop = sim.hops[request.hop]
    raw[DEADLINE] = request.due_at_s - env.now_s
    raw[WAITED] = max(0.0, env.constants.deadline_s - raw[DEADLINE])
    raw[GRACE] = env.constants.grace_s
    for offset, value in enumerate(track_record.summarise(state.record)):
        raw[MISS_SHARE + offset] = value
    raw[ARRIVAL_RATE] = state.arrivals_per_s
    raw[DEVICE_BACKLOG] = dispatcher.estimate_device_wait_s(sim, request)
    raw[DEVICE_OWN] = sim.nodes[node].num_wanted
    raw[NUM_IN_FLIGHT] = state.num_open - request.is_open  # without this request
    if env.constants.radio_has_memory:
        raw[RADIO_IDLE] = min(max(0.0, env.now_s - state.radio_free_at_s), LONGEST_IDLE_S)

    load, raw[UPLINK_BYTES], overdue_s = routing.describe_load(sim, request.hop, request)
    raw[WAN_BYTES] = load.wan_bytes
    update_bytes = _count_update_bytes(sim)

    # A training job's update counts in full in UPLINK_BYTES until it is acknowledged, so its
    # lateness is not added.
    raw[UPLINK_OVERDUE] = 0.0 if update_bytes else overdue_s

    # The order matters: trends and contention read earlier rows.
    _observe_links(hop, env.now_s, raw)
    _observe_servers(hop, load, env.now_s, raw)
    has_gap = state.trends.num_requests > 0 and request.gap_s < math.inf
    _observe_trends(state.trends, request.gap_s if has_gap else env.constants.deadline_s, raw)
    _observe_contention(hop, state.trends, raw)
    _observe_machines(sim, hop, raw)
    raw[PRICES], raw[PRICES + 1], raw[PRICES + 2] = accounts.compute_prices(
        hops.update_accounts(sim, node)
    )
    raw[MAY_SEND] = not accounts.is_used_up(state.balance.traffic)
    if request.is_insured:
        raw[RESERVE] = request.claim.reserve_s
        raw[RESERVE + 1] = safety_net.find_spare_s(sim, request)
    if env.constants.key_every:
        left_s = raw[DEADLINE] - 2 * raw[UPLINK_DELAY]
        sendable_bytes = left_s * raw[UPLINK_RATE] - raw[UPLINK_BYTES]
        link_bytes = sendable_bytes, raw[MEAN_GAP] * raw[UPLINK_RATE]
        video.write_offers(sim, request, link_bytes, raw, VIDEO)
    raw[OF_JOB] = workers.compute_steps_left_s(env)
    raw[OF_JOB + 1] = update_bytes


def _observe_contention(uplink: Hop, trends: DeviceTrends, raw: MutableSequence[float]) -> None:
    report = uplink.upstream_report
    waiting = int(raw[EDGE_WAITING]), int(raw[CLOUD_WAITING])
    jobs = compute_contention(
        report.others_share,
        report.cloud_share,
        report.mean_jobs,
        report.wan_jobs,
        report.cloud_jobs,
        *waiting,
    )
    for row in range(len(jobs)):
        raw[CONTENTION + row] = jobs[row]

    raw[CONTENTION + len(jobs)] = report.num_others
    raw[CONTENTION + len(jobs) + 1] = trends.num_requests


def _observe_machines(sim: SimState, uplink: Hop, raw: MutableSequence[float]) -> None:
    own = sim.nodes[uplink.lower]
    reaches_edge = uplink.heartbeat.is_reachable
    raw[MACHINES] = routing.get_time_factor(sim, uplink) if reaches_edge else 1.0
    raw[MACHINES + 1] = own.time_factor
    raw[MACHINES + 2] = sim.nodes[uplink.upper].cores if reaches_edge else 0
    raw[MACHINES + 3] = own.cores


def _observe_trends(trends: DeviceTrends, gap_s: float, raw: MutableSequence[float]) -> None:
    averages = advance_averages(
        trends, gap_s, raw[UPLINK_RATE], raw[EDGE_BACKLOG], raw[NEIGHBOURS_LOAD]
    )
    trends.num_requests += 1
    raw[MEAN_GAP] = trends.gap_s = averages[0]
    raw[RECENT_GAP] = trends.recent_gap_s = averages[1]
    raw[MEAN_UPLINK_RATE] = trends.uplink_bytes_per_s = averages[2]
    raw[UPLINK_SPREAD] = trends.uplink_spread = averages[3]
    raw[MEAN_EDGE_BACKLOG] = trends.edge_backlog_s = averages[4]
    raw[MEAN_NEIGHBOURS_LOAD] = trends.neighbours_load = averages[5]


def _observe_links(uplink: Hop, now_s: float, raw: MutableSequence[float]) -> None:
    raw[UPLINK_RATE] = uplink.estimate.rate_bytes_per_s
    raw[UPLINK_DELAY] = uplink.estimate.delay_s
    raw[UPLINK_AGE] = link_estimate.compute_age_s(uplink.estimate, now_s)
    raw[UPLINK_RESPONSE] = link_estimate.get_recent_response_s(uplink.estimate, now_s)
    raw[WAN_RESPONSE] = uplink.upstream_report.wan_response_s
    raw[WAN_RATE] = uplink.upstream_report.wan_bytes_per_s
    raw[WAN_DELAY] = uplink.upstream_report.wan_delay_s
    raw[WAN_AGE] = uplink.upstream_report.wan_age_s + hops.compute_report_age_s(
        uplink, uplink.pong_at_s, now_s
    )
    raw[NEIGHBOURS_LOAD] = uplink.upstream_report.others_load


def _observe_servers(uplink: Hop, load: HopLoad, now_s: float, raw: MutableSequence[float]) -> None:
    reaches_edge = uplink.heartbeat.is_reachable
    if reaches_edge:
        raw[EDGE_REACHABLE] = 1.0
        raw[EDGE_BACKLOG] = load.edge_s
        raw[EDGE_OWN] = load.num_on_edge
        raw[EDGE_WAITING] = uplink.queue.num_waiting
        raw[EDGE_AGE] = hops.compute_report_age_s(uplink, uplink.queue_at_s, now_s)
    else:
        raw[EDGE_AGE] = UNKNOWN_AGE_S
    if reaches_edge and uplink.upstream_report.reaches_cloud:
        raw[CLOUD_REACHABLE] = 1.0
        raw[CLOUD_BACKLOG] = load.cloud_s
        raw[CLOUD_OWN] = load.num_in_cloud
        raw[CLOUD_WAITING] = uplink.upstream_report.cloud.num_waiting
        raw[CLOUD_AGE] = uplink.upstream_report.cloud_age_s + hops.compute_report_age_s(
            uplink, uplink.pong_at_s, now_s
        )
    else:
        raw[CLOUD_AGE] = UNKNOWN_AGE_S


def _count_update_bytes(sim: SimState) -> int:
    """Bytes of the training job's update that are not acknowledged."""
    place = hops.find_transfer(sim, TRAINER, sim.env.steps.transfer)
    return 0 if place == NONE else sim.env.steps.up_bytes
