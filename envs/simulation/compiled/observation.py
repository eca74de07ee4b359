"""The device's observation of a request, as in runtime/node/device/observer.py, without the trends."""

from __future__ import annotations

from collections.abc import MutableSequence

from drlctl.envs.observation_batch import RAW_FIELDS
from drlctl.envs.simulation.compiled import device, hops, workers
from drlctl.envs.simulation.compiled.events import request_of
from drlctl.envs.simulation.compiled.state import CLOUD, DEVICE, EDGE, UPLINK, WAN, SimulatedRequest, World
from drlctl.runtime.energy.radio import LONGEST_IDLE_S
from drlctl.runtime.node.device.observer import SAFETY
from drlctl.runtime.protocol.peers import heartbeat, link_estimate
from drlctl.runtime.protocol.peers.link_estimate import UNKNOWN_AGE_S

(
    DEVICE_BACKLOG, ARRIVAL_RATE, UPLINK_DELAY, WAN_DELAY, CLOUD_BACKLOG, EDGE_BACKLOG, CLOUD_AGE, EDGE_AGE, WAN_BYTES, UPLINK_BYTES,
    UPLINK_RATE, WAN_RATE, EDGE_REACHABLE, CLOUD_REACHABLE, DEADLINE, UPLINK_AGE, WAN_AGE, NUM_IN_FLIGHT, DEVICE_OWN, EDGE_OWN, CLOUD_OWN,
    EDGE_WAITING, CLOUD_WAITING, UPLINK_OVERDUE, RADIO_IDLE, NEIGHBOURS_LOAD,
) = range(RAW_FIELDS.index("mean_neighbours_load"))  # fmt: skip
"""The rows, in the order of RAW_FIELDS."""


def observe(world: World, request: SimulatedRequest, raw: MutableSequence[float]) -> None:
    """Write the observation of the request that has just arrived into a column of zeros."""
    env = world.env
    uplink = env.hops[UPLINK]
    raw[DEADLINE] = request.expires_at_s[DEVICE] - env.now_s
    raw[ARRIVAL_RATE] = env.arrivals_per_s
    raw[DEVICE_BACKLOG] = workers.backlog_s(env, DEVICE)
    raw[NUM_IN_FLIGHT] = env.num_open - request.is_open
    if env.constants.radio_has_memory:
        raw[RADIO_IDLE] = min(max(0.0, env.now_s - env.radio_free_at_s), LONGEST_IDLE_S)
    _observe_requests(world, raw)
    _observe_links(world, raw)
    spare_s = device.spare_s(env, request)
    is_avoided = uplink.heartbeat.is_unconfirmed and 0 <= spare_s < SAFETY * heartbeat.patience_s(uplink.heartbeat, uplink.estimate)
    _observe_servers(world, uplink.heartbeat.is_reachable and not is_avoided, raw)


def _observe_requests(world: World, raw: MutableSequence[float]) -> None:
    for number in range(world.env.first_open, world.env.num_arrived):
        other = request_of(world, number)
        if device.follows_decision(other):
            raw[DEVICE_OWN] += other.demand.has_stages[DEVICE]
            raw[EDGE_OWN] += other.demand.has_stages[EDGE]
            raw[CLOUD_OWN] += other.demand.has_stages[CLOUD]
            raw[UPLINK_BYTES] += 0 if other.was_sent else hops.bytes_of(other, UPLINK)
            raw[WAN_BYTES] += hops.bytes_of(other, WAN)
        elif other.is_open and other.is_decided:
            raw[DEVICE_OWN] += 1


def _observe_links(world: World, raw: MutableSequence[float]) -> None:
    now_s = world.env.now_s
    uplink = world.env.hops[UPLINK]
    transfers = hops.transfers_of(world, UPLINK)
    for transfer in transfers:
        raw[UPLINK_BYTES] += transfer.num_bytes
    raw[UPLINK_RATE] = uplink.estimate.rate_bytes_per_s
    raw[UPLINK_DELAY] = uplink.estimate.delay_s
    raw[UPLINK_AGE] = link_estimate.age_s(uplink.estimate, now_s)
    raw[UPLINK_OVERDUE] = 0.0 if update_bytes(world) else link_estimate.overdue_s(uplink.estimate, transfers, now_s)
    raw[WAN_RATE] = uplink.above.wan_bytes_per_s
    raw[WAN_DELAY] = uplink.above.wan_delay_s
    raw[WAN_AGE] = uplink.above.wan_age_s + hops.report_age_s(uplink, uplink.pong_at_s, now_s)
    raw[NEIGHBOURS_LOAD] = uplink.above.others_load


def _observe_servers(world: World, reaches_edge: bool, raw: MutableSequence[float]) -> None:
    now_s = world.env.now_s
    uplink = world.env.hops[UPLINK]
    if reaches_edge:
        raw[EDGE_REACHABLE] = 1.0
        raw[EDGE_BACKLOG] = uplink.queue.backlog_s
        raw[EDGE_WAITING] = uplink.queue.num_waiting
        raw[EDGE_AGE] = hops.report_age_s(uplink, uplink.queue_at_s, now_s)
    else:
        raw[EDGE_OWN] = 0.0
        raw[EDGE_AGE] = UNKNOWN_AGE_S
    if reaches_edge and uplink.above.reaches_cloud:
        raw[CLOUD_REACHABLE] = 1.0
        raw[CLOUD_BACKLOG] = uplink.above.cloud.backlog_s
        raw[CLOUD_WAITING] = uplink.above.cloud.num_waiting
        raw[CLOUD_AGE] = uplink.above.cloud_age_s + hops.report_age_s(uplink, uplink.pong_at_s, now_s)
    else:
        raw[CLOUD_OWN] = 0.0
        raw[CLOUD_AGE] = UNKNOWN_AGE_S


def update_bytes(world: World) -> int:
    """Bytes of the training job's update that are not acknowledged."""
    for transfer in hops.transfers_of(world, UPLINK):
        if transfer.number == world.env.steps.transfer:
            return transfer.num_bytes
    return 0
