"""The state of a simulated environment.

Each class becomes a record in an array, so that a copy of the arrays is a copy of the state.

Tiers are numbered from the device on: 0, 1, 2. Nodes are numbered tier by tier, so the devices come
first. A hop is the connection from a node to one above. Hops are numbered in the order of their
lower nodes, the home edge of a device first. Times are on the same virtual clock as in the
event-driven simulator: an episode starts at `Environment.zero_s`.

Start reading at `SimState`, which holds all records of one environment.
"""

from __future__ import annotations

import math
from collections.abc import MutableSequence, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Annotated, Any, NamedTuple, get_args, get_origin, get_type_hints

import numpy as np

from drlctl.runtime.core.accounts import Accounts
from drlctl.runtime.core.device.late_throttle import LateThrottle
from drlctl.runtime.core.latency import Estimate
from drlctl.runtime.core.peers.contention import NodeCount, RecentJobs
from drlctl.runtime.core.peers.heartbeat import Heartbeat
from drlctl.runtime.core.peers.link_estimate import (
    UNKNOWN_AGE_S,
    UNKNOWN_RATE_BYTES_PER_S,
    LinkEstimate,
    Transfer,
)
from drlctl.runtime.core.reports.track_record import TrackRecord
from drlctl.runtime.core.reserve import Claim, NetState, Rung
from drlctl.runtime.core.routes import Route, Router
from drlctl.runtime.energy.model import NO_STATES, RadioStates
from drlctl.runtime.energy.thermal import Heat
from drlctl.runtime.transport.tcp_model import Line, RateTrace

DEVICE, EDGE, CLOUD = range(3)
UPLINK, WAN = range(2)
"""The hops of a request, numbered like their lower tiers."""
NONE = -1
"""In place of an index: no request, attempt or exit path."""
TRAINER = 0
"""The device that takes part in a training job, and its hop."""
(
    WORK,
    CANCEL,
    PING,
    PROBE,
    PONG,
    RESULT,
    REFUSAL,
    LOSS,
    DECIDED,
    START,
    UPDATE_ACK,
    AGGREGATION,
    WEIGHTS,
) = range(13)
"""Kinds of events.

Those up to LOSS are messages on a hop, and from PONG on they go down. LOSS is the Failure
`peer_lost`.
"""
CHAINS_PER_TIER = 5
"""One for each video codec, and one for a camera's overtaken frames (video.py)."""
NEW, WAITING, LOCAL, UPSTREAM, ENDING, ENDED = range(6)
"""States of an attempt.

WAITING: for a credit. LOCAL: queued or computing on its node. ENDING: its node has yet to handle
its end.
"""


@dataclass(slots=True)
class Constants:
    """The constants of a simulation, from the scenario and the profile."""

    deadline_s: float
    grace_s: float
    """Time from a request's deadline to its timeout; 0 if deadlines are hard."""
    requests_per_device: int
    base_s: float
    """Time from an observation to its decision."""
    max_in_flight: int
    most_routes: int
    """Largest number of routes of one device."""
    idle_after_s: float
    """Time without use after which a device is idle, and sends only rare heartbeats."""
    has_prices: bool
    """Whether goals add prices to the cost, so that devices keep accounts."""
    hedge: bool
    rechecks_links: bool
    may_degrade: bool
    """Whether devices insure their requests, and wait for better responses."""
    is_pinned: bool
    """Whether all decisions have a `Pin`, which turns off failover."""
    pin_timeout_s: float
    """When the pin's backup starts, which is then the only backup; infinite if it has none."""
    has_cloud: bool
    result_bytes: int
    speed_step_s: float
    background_s: float
    """Duration of a background job."""
    first_backup: int
    """The exit path of the first backup decision. The others follow it."""
    cloud_time_factor: float
    """The time of a computation in the cloud, over that on the usual edge."""
    decode_s: Annotated[list[float], 3]
    """Time for each tier to decode an image file of mean size."""
    decode_s_per_byte: Annotated[list[float], 3]
    computing_watts: float
    sending_watts: float
    sending_joules_per_byte: float
    radio_has_memory: bool
    radio: RadioStates = NO_STATES
    input_bytes: int = 0
    key_every: int = 0
    """This and the next are the fields of `VideoConfig` (envs/inputs.py); 0 without a video."""
    key_bytes: int = 0
    frame_bytes: int = 0
    encoded_key_bytes: int = 0
    encoded_frame_bytes: int = 0


@dataclass(slots=True)
class Demand:
    """What an exit path needs of each tier and hop.

    Nodes know only the fields from `top` on, which describe its decision.
    """

    exit_tier: int
    has_job: Annotated[list[bool], 3]
    """Whether a worker of the tier computes or encodes."""
    work_s: Annotated[list[float], 3]
    sent_bytes: Annotated[list[float], 2]
    work_s_per_byte: Annotated[list[float], 3]
    sent_bytes_per_byte: Annotated[list[float], 2]
    """The change of `work_s` and `sent_bytes` per byte by which an image file exceeds the mean."""
    edge_path: int
    cloud_path: int
    """The same exit path with all offloaded stages on the edge, and in the cloud.

    Each is NONE if the profile has no times for it.
    """

    top: int
    has_stages: Annotated[list[bool], 3]
    reference_s: Annotated[list[float], 3]
    """These three are fields of `Plan` (runtime/core/node_spec.py)."""
    is_lossy: bool
    agreement: float
    """The result of `rate_decision` (runtime/core/device/backups.py)."""
    gets_file: Annotated[list[bool], 3]
    expected_bytes: Annotated[list[float], 2]
    size_key: Annotated[list[int], 2]
    """For a compressed payload, its column in `SimState.size_errors`; else NONE."""
    video_codec: int
    """An index into VIDEO_CODECS, or NONE."""


@dataclass(slots=True)
class SampledArrival:
    """A request of the workload."""

    at_s: float
    """Time since the start of the episode."""
    id: int
    """The request's id in its episode (envs/workload.py)."""
    example: int
    more_bytes: float
    """Bytes by which the request's image file is larger than the mean."""


@dataclass(slots=True)
class SimulatedRequest:
    """A request, from its arrival until no node has it.

    Events and attempts refer to it by its `place` in `SimState.requests`.
    """

    place: int
    following: int
    """The place of the next entry in this request's linked list.

    That list has its device's open requests, the ended ones, or the free places.
    """
    num_users: int
    """The request's reference count.

    It counts the events, servers and receipts that refer to the request, plus 1 until the caller
    has its outcome.
    """
    number: int
    """The request's index among those of its device."""
    node: int
    hop: int
    """Its device, and the first hop of the route that it was observed with."""
    arrival: int
    """The request's index in `SimState.arrivals`."""
    arrival_s: float
    gap_s: float
    """Time since the previous arrival on its device."""
    more_bytes: float
    due_at_s: float
    expires_at_s: float
    is_late: bool
    """These three are fields of `Request` (runtime/core/request.py)."""
    is_counted: bool
    """Whether the device's accounts have it as a miss, although it has not ended."""
    step_path: int
    """The exit path of its step's decision, which its late work follows too."""
    exit_path: int
    """The same on its route; NONE until the agent has decided."""
    first_attempt: int
    """The attempt that follows the decision; NONE until the device has the decision."""
    oldest_attempt: int
    """It differs from `first_attempt` once the request has begun again as late work."""
    newest_attempt: int
    last_attempt: int
    """The attempt that has answered, or else the one that has started last."""
    is_open: bool
    """Whether the device has admitted the request, and it has not ended."""
    is_queued: bool
    is_asked: bool
    """Whether the device waits for the agent's decision."""
    timer_at_s: float
    risk_at_s: float
    is_insured: bool
    claim: Claim
    """Its part of the device's reserve, while it is insured."""
    kept: int
    """The attempt with its best response so far, while a better one may be on time; else NONE."""
    uplink_bytes: int
    is_answered: bool
    duration_s: float
    """Time from the request's arrival to its outcome."""
    joules: float
    heartbeat_joules: float
    """The part of `joules` that is from earlier heartbeats."""


@dataclass(slots=True)
class SimulatedAttempt:
    """One way to compute a request, on one node. attempts.py describes the lists."""

    place: int
    following: int
    """The next entry of its list: its hop's attempts, the ending ones, or the free places."""
    sibling: int
    upstream: int
    downstream: int
    """On a server, the attempt of the sender."""
    request: int
    node: int
    tier: int
    path: int
    hop: int
    state: int
    end: int
    """RESULT, REFUSAL, LOSS, or NONE."""
    has_started: bool
    has_reply: bool
    more_bytes: float
    due_at_s: float
    expires_at_s: float
    is_late: bool
    """These three are those of its request, as its own node knows them."""
    was_sent_late: bool
    """Whether its Work is late work."""
    next_late: int
    """The next attempt whose job waits as late work on its node."""
    busy_s: float
    """Time that a worker has spent on it."""
    wasted_s: float
    """The same for its earlier jobs, which were preempted."""
    acknowledged_at_s: float
    """When an immediate acknowledgement of its Work would have arrived.

    It is infinite until a receipt tells that.
    """
    arrived_at_s: float
    next_arrival: int
    """On a server, when its Work arrived, and the next attempt in the same receipt."""
    video_bytes: int
    chain: int
    """With a video codec: the size of its Work once that is known, and its chain or NONE."""
    estimate: Estimate


@dataclass(slots=True)
class EndedRequest:
    """The outcome of a request, from which quantities.py computes its cost."""

    env: int
    id: int
    """The request's id in its episode (envs/workload.py)."""
    example: int
    decided_path: int
    final_path: int
    """The exit path of its last attempt, or else the decided one."""
    duration_s: float
    latency_s: float
    """`duration_s`, but at least the deadline if the request was not answered."""
    miss: float
    joules: float
    uplink_bytes: float
    wan_bytes: float
    is_answered: bool
    is_decided: bool
    has_computed: bool
    """Whether the device has computed any of it."""


@dataclass(slots=True)
class QueuedJob:
    """A computation that waits or runs."""

    attempt: int
    """NONE for a request of another user."""
    work_s: float
    """The job's duration if it is alone on its node."""
    expected_s: float
    accepted_s: float
    """`expected_s` at the slowdown that the node had when it accepted the job."""
    expires_at_s: float
    due_at_s: float
    """The deadline, less the time that the request needs after this job."""
    late_at_s: float
    """When it becomes late work if it runs; infinite with a hard deadline."""
    updates_slowdown: bool
    is_stopping: bool
    """Whether it ends now, being cancelled or preempted. A preempted job has an attempt."""
    gives_way: bool
    """Whether it stops as soon as another job needs its worker."""
    started_at_s: float
    done_at_s: float


@dataclass(slots=True)
class NodeWorkers:
    """The workers of a node.

    Its jobs are a ring in `SimState.jobs`: those that run are before `first`, and those that wait
    from there on. Late work waits apart, and is in the ring only while it runs.
    """

    tier: int
    first_hop: int
    num_hops: int
    time_factor: float
    cores: int
    speedup: float
    """A job that does not start alone takes this many times its `work_s`.

    That is because it lacks the other cores.
    """
    max_waiting: int
    heat: Heat
    jobs: RecentJobs
    downstream: NodeCount
    """The count of the downstream nodes that have recently sent a heartbeat."""
    first_step: int = 0
    """Its index into `SimState.time_factors` at time 0."""
    first: int = 0
    num_running: int = 0
    num_waiting: int = 0
    num_wanted: int = 0
    """Jobs that wait or run, also as late work, and are not cancelled."""
    first_late: int = NONE
    """The attempts whose jobs wait as late work, linked by `next_late`."""
    late_at_s: float = math.inf
    """When the next running job becomes late work."""
    waiting_s: float = 0.0
    """The expected duration of the jobs that wait."""
    slowdown: float = 1.0
    latest_slowdown: float = 1.0
    measured_at_s: float = -math.inf
    """The state of `SlowdownEstimate` (runtime/core/admission.py)."""
    expires_at_s: float = math.inf
    """On a server, no request times out before this."""
    done_at_s: float = math.inf
    """When the next job ends."""
    offered_s: float = 0.0
    """All work so far that other nodes and users have offered, for each core."""
    served_hop: int = NONE
    served_at_s: float = -math.inf
    """The hop of a server's last response that was on time, and when. NONE is another user."""
    other_served_at_s: float = -math.inf
    """When it last answered any other sender on time."""


@dataclass(slots=True)
class NodeTimer:
    """The next thing that a node does by itself."""

    at_s: float = math.inf
    what: int = 0
    """The kind of the timer, such as `_TICK` in loop.py."""
    node: int = 0


@dataclass(slots=True)
class QueueReport:
    """A node's queue, as a report describes it."""

    backlog_s: float = 0.0
    num_waiting: int = 0
    slowdown: float = 1.0


@dataclass(slots=True)
class UpstreamReport:
    """The contents of a Pong besides the node's own queue.

    A Pong from the cloud has only the first four fields.
    """

    mean_jobs: float = 0.0
    others_share: float = 0.0
    others_load: float = 0.0
    num_others: int = 0
    cloud_jobs: float = 0.0
    cloud_share: float = 0.0
    wan_jobs: float = 0.0
    reaches_cloud: bool = False
    cloud: QueueReport = field(default_factory=QueueReport)
    cloud_age_s: float = 0.0
    wan_bytes_per_s: float = UNKNOWN_RATE_BYTES_PER_S
    wan_delay_s: float = 0.0
    wan_age_s: float = UNKNOWN_AGE_S
    wan_response_s: float = 0.0


@dataclass(slots=True)
class ScheduledEvent:
    """A message on its way, or a timer."""

    at_s: float
    order: int
    kind: int
    hop: int
    request: int
    attempt: int
    """For a Work, its Cancel and its reply: the attempt of the lower node."""
    transfer: int
    """The number of the probe or update that the message carries or acknowledges, or NONE."""
    time_s: float
    """For work, when its response must leave. For a ping or pong, when the ping was sent."""
    was_alone: bool
    """For a ping or pong: whether the ping left with no unacknowledged payload on the link.

    Only the payloads of its sender count.
    """
    serves_others: bool
    """For a pong: whether the server has lately answered another sender on time."""
    is_echoed: bool
    """For a probe: whether its pong carries a payload too."""
    down_bytes: int
    """For a message that goes down: its size if it has a payload, or else 0."""
    sent_at_s: float
    first_arrival: int
    queue: QueueReport
    """These three are the receipt of a message that goes down."""
    upstream_report: UpstreamReport


@dataclass(slots=True)
class NumberedTransfer(Transfer):
    """A payload in `SimState.transfers`."""

    number: int = 0
    """For Work, its request's `arrival`. Other payloads count downwards from NONE."""
    hop: int = 0


@dataclass(slots=True)
class Direction:
    """One direction of a hop. Its rates are a part of `SimState.rates`."""

    line: Line
    trace: RateTrace
    first_rate: int
    num_rates: int


@dataclass(slots=True)
class Hop:
    """A link, and what its lower node knows about it and about the upstream nodes."""

    lower: int
    upper: int
    link: int
    """The hop whose `up` direction this hop uses. Hops over the same link share it."""
    owner: int
    """The first hop of its lower node over that link. It keeps the transfers of all of them."""
    up: Direction
    down: Direction
    overhead_s: float
    heartbeat: Heartbeat
    jobs: RecentJobs
    """Recent requests that an edge has tried to send over this hop, if it is a wan."""
    upstream_jobs: RecentJobs
    """Recent jobs of the upper node that came over this hop."""
    estimate: LinkEstimate = field(default_factory=LinkEstimate)
    leads_to_cloud: bool = False
    first_attempt: int = NONE
    """The lower node's unfinished attempts that use this hop, linked by `following`."""
    first_arrival: int = NONE
    last_arrival: int = NONE
    """The upper node's attempts that its next receipt acknowledges, linked by `next_arrival`."""
    num_sent: int = 0
    num_transfers: int = 0
    pings_from_s: float = 0.0
    """Pings that were sent before this time do not count for the link estimate."""
    queue: QueueReport = field(default_factory=QueueReport)
    queue_at_s: float = 0.0
    """When the report in `queue` arrived."""
    upstream_report: UpstreamReport = field(default_factory=UpstreamReport)
    pong_at_s: float = 0.0
    contended_at_s: float = -math.inf
    """When a ping last waited behind other senders, while the server answered others on time."""

    route: Route = field(default_factory=Route)
    """For a device's hop, the state of its route at the device's last choice of a route."""

    counted_s: float = 0.0
    """The part of the upper node's `offered_s` that came over this hop, or before `counted_at_s`.
    """
    counted_at_s: float = -math.inf
    others_load: float = 0.0
    window: int = -1
    """The window of the upper node's NodeCount in which the last heartbeat came."""

    chain_used_at_s: Annotated[list[float], 2 * CHAINS_PER_TIER] = field(
        default_factory=lambda: [-math.inf] * 2 * CHAINS_PER_TIER
    )
    chain_first: Annotated[list[int], 2 * CHAINS_PER_TIER] = field(
        default_factory=lambda: [0] * 2 * CHAINS_PER_TIER
    )
    chain_end: Annotated[list[int], 2 * CHAINS_PER_TIER] = field(
        default_factory=lambda: [0] * 2 * CHAINS_PER_TIER
    )
    """The video chains to edge and cloud: their last use, and the frames that they have sent."""


@dataclass(slots=True)
class LocalSteps:
    """The first device's part of a training job."""

    down: Direction
    """The downlink for the weights, which has its own queue."""
    up_bytes: int = 0
    down_bytes: int = 0
    aggregation_s: float = 0.0
    has_begun: bool = False
    last_s: float = -math.inf
    """When the job ends."""
    work_s: float = 0.0
    """Duration of the next round's local steps."""
    left_s: float = 0.0
    """Duration of this round's local steps that are left at `resumes_at_s`."""
    resumes_at_s: float = 0.0
    done_at_s: float = math.inf
    transfer: int = NONE
    """The payload number of the last update."""
    is_aggregated: bool = False
    """Whether the loop waits for the caller to set `work_s`."""
    lands_at_s: float = 0.0
    """When the latest weights reach the device."""
    others_at_s: float = -math.inf
    """When the edge has the updates of the other clients."""


@dataclass(slots=True)
class DeviceTrends:
    """The fields of `Trends` (runtime/messages/telemetry.py)."""

    num_requests: int = 0
    gap_s: float = 0.0
    recent_gap_s: float = 0.0
    uplink_bytes_per_s: float = 0.0
    uplink_spread: float = 0.0
    edge_backlog_s: float = 0.0
    neighbours_load: float = 0.0


@dataclass(slots=True)
class DeviceState:
    """The state of a device, apart from its workers and its hops."""

    router: Router
    balance: Accounts
    """The accounts of the device's goals."""
    counted_at_s: float = 0.0
    """When `balance` was last brought up to date."""
    busy_until_s: float = math.inf
    """Until then, its recent requests keep the device from resting."""
    num_arrived: int = 0
    num_open: int = 0
    first_open: int = NONE
    """The place of the oldest open request. `SimulatedRequest.following` leads to the others."""
    num_queued: int = 0
    num_queued_late: int = 0
    """The part of `num_queued` that is late work."""
    throttle: LateThrottle = field(default_factory=LateThrottle)
    num_questions: int = 0
    retry_at_s: float = math.inf
    """When a link will have room for a waiting attempt."""
    num_insured: int = 0
    backup_at_s: float = math.inf
    """While requests are insured, when the first needs its backup."""
    net: NetState = field(default_factory=NetState)
    num_uncharged: int = 0
    """Heartbeats of the present event whose radio energy is not charged yet."""
    arrivals_per_s: float = 0.0
    arrived_at_s: float = -math.inf
    used_at_s: float = math.inf
    radio_free_at_s: float = -math.inf
    heartbeat_joules: float = 0.0
    """Radio energy of heartbeats and probes, which the next admitted request pays for."""
    trends: DeviceTrends = field(default_factory=DeviceTrends)
    record: TrackRecord = field(default_factory=TrackRecord)
    camera_bytes: float = 0.0
    key_bytes: float = 0.0
    frame_bytes: float = 0.0
    encoded_at_s: float = -math.inf
    video_hop: int = NONE
    video_tier: int = NONE
    """These are fields of `Stream` (runtime/core/streams.py); the last two are its destination."""


@dataclass(slots=True)
class Environment:
    """The state of an environment that belongs to no single node, hop or request."""

    constants: Constants
    zero_s: float
    steps: LocalSteps
    now_s: float = 0.0
    num_events: int = 0
    num_scheduled: int = 0
    """All events so far, which gives each its `order`.

    `num_events` counts only those in the heap.
    """
    next_background: int = 0
    """Index into `SimState.background_s`, where each episode ends with an infinite time."""
    next_arrival: int = 0
    """Index into `SimState.arrivals`, where each episode also ends with an infinite time."""

    num_open: int = 0
    num_observed: int = 0
    asked: int = NONE
    """The request for which a device asks the agent. The loop stops until it is decided."""
    first_ended: int = NONE
    first_free: int = NONE
    num_places: int = 0
    """Places of `SimState.requests` that have been used."""
    first_free_attempt: int = NONE
    num_attempts: int = 0
    """The same for `SimState.attempts`."""
    settling: int = NONE
    """The node that has had an event, until it has done all that follows from it."""
    first_signal: int = NONE
    """That node's attempts in the state ENDING."""

    most_open: int = 0
    """Peak number of open requests on one device.

    With `most_jobs` and `most_transfers`, it tells when the lists must grow.
    """
    most_jobs: int = 0
    most_transfers: int = 0


class SimState(NamedTuple):
    """One environment with its lists and tables."""

    env: Environment
    devices: list[DeviceState]
    nodes: list[NodeWorkers]
    hops: list[Hop]
    timers: list[NodeTimer]
    """A tree from index 1 on.

    Its second half has the timers of the nodes, and each parent is the earlier of its two children.
    """
    requests: list[SimulatedRequest]
    attempts: list[SimulatedAttempt]
    events: list[ScheduledEvent]
    """A binary heap from index 1 on. Index 0 has the event that is being handled."""
    jobs: list[list[QueuedJob]]
    """For each node, the ring buffer of its jobs."""
    transfers: list[list[NumberedTransfer]]
    """For each hop, the unacknowledged payloads, the oldest first."""
    size_errors: list[MutableSequence[float]]
    """For each device, by how much it has found compressed payloads to exceed their expected size.

    The values are bytes above `Demand.expected_bytes`.
    """
    encodings_s: list[MutableSequence[float]]
    """For each device and each such payload, the time of the last job that has only encoded it."""
    rates: Sequence[float]
    demands: Sequence[Demand]
    arrivals: Sequence[SampledArrival]
    background_s: Sequence[float]
    backups_s: Sequence[float]
    """The usual device's time for each backup decision, from the most accurate to the fastest."""
    rungs: Sequence[Rung]
    """The same backups, with their times for one request. safety_net.py overwrites those."""
    claims: MutableSequence[Claim]
    """Room for the claims of one device, which safety_net.py overwrites."""
    time_factors: Sequence[Sequence[float]]
    """Those of the profile's `speed_trace`."""


class SimStates(NamedTuple):
    """The fields of `SimState` for N environments.

    The fields in STATE are arrays [N, ...].
    """

    envs: Any
    devices: Any
    nodes: Any
    hops: Any
    timers: Any
    requests: Any
    attempts: Any
    events: Any
    jobs: Any
    transfers: Any
    size_errors: Any
    encodings_s: Any
    rates: Any
    demands: Any
    arrivals: Any
    background_s: Any
    backups_s: Any
    rungs: Any
    claims: Any
    time_factors: Any


class Turn(NamedTuple):
    """The input and output arrays of the loop's run between two observations of N environments."""

    num_decided: int
    """Number of decided requests in each environment, including this decision."""
    exit_paths: Any
    """[N] the exit paths of the decisions, as indices into `SimStates.demands`."""
    asked: Any
    """[N] output: the observed requests, as indices into `SimStates.arrivals`."""
    at_s: Any
    """[N] output: the times of the observations, since the start of the episode."""
    observed: Any
    """[N, observation.SIZE] zeros, into which the loop writes the next requests' observations."""


STATE = SimStates._fields[: SimStates._fields.index("rates")]


@cache
def make_dtype(kind: Any) -> np.dtype[Any]:
    """The numpy record dtype of a class with annotated fields."""
    if get_origin(kind) is Annotated:
        inner, size = get_args(kind)[:2]
        if get_origin(inner) is not list:
            return make_dtype(inner)
        (item,) = get_args(inner)
        # numba has no arrays of bool in records.
        return np.dtype((np.uint8 if item is bool else make_dtype(item), size))
    if kind in (bool, int, float):
        return np.dtype({bool: np.bool_, int: np.int64, float: np.float64}[kind])

    return np.dtype(
        [
            (name, make_dtype(hint))
            for name, hint in get_type_hints(kind, include_extras=True).items()
        ],
        align=True,
    )


def pack_records(values: Sequence[Any]) -> np.ndarray:
    """An array of records with these objects of one class."""
    dtype = make_dtype(values[0].__class__)
    return np.array([_convert_value(value, dtype) for value in values], dtype)


def _convert_value(value: Any, dtype: np.dtype[Any]) -> Any:
    if dtype.base.names is None:  # a number, or a list of them
        return value
    if dtype.subdtype is not None:
        return [_convert_value(each, dtype.base) for each in value]
    return tuple([_convert_value(getattr(value, name), dtype[name]) for name in dtype.base.names])
