"""Reports of nodes and links, and the observation that a policy decides on.

A request can go from the device over the uplink to an edge server, and from there over the wan to
the cloud. Each node describes itself in a `NodeTelemetry`, and servers send it down with their
responses to heartbeats. The device combines these reports with its own measurements into views: a
`NodeView` for each node, a `LinkView` for each link, and a `RouteView` for each edge that it can
use. For each request, it puts the views into an `Observation`. Start reading there, at the end.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from drlctl.runtime.messages.common import (
    AtLeastOne,
    Count,
    Finite,
    Fraction,
    LossLevel,
    Name,
    NotNegative,
    Tagged,
    Tier,
    Version,
)
from drlctl.runtime.messages.offers import CodecOffer

MAX_MEASURED_VARIANTS = 16
NO_CONTENTION = NO_PRICES = (0.0, 0.0, 0.0)
"""The defaults of `Observation.contention` and `Observation.prices`.

Their orders are (edge, wan, cloud) and (miss, byte, joule).
"""
MAX_PRICE = 1e6
Price = Annotated[float, msgspec.Meta(ge=0.0, le=MAX_PRICE)]
MAX_SLOWDOWN = 1e5
Slowdown = Annotated[float, msgspec.Meta(ge=1 / MAX_SLOWDOWN, le=MAX_SLOWDOWN)]
"""A time divided by its reference time, which was measured on the host that built the model."""
MAX_STAGE_PERCENT = 10_000
StagePercents = Annotated[
    tuple[Annotated[int, msgspec.Meta(ge=1, le=MAX_STAGE_PERCENT)], ...],
    msgspec.Meta(max_length=256),
]


def limit_slowdown(slowdown: float) -> float:
    """The nearest value that a Speed may have."""
    return min(max(slowdown, 1 / MAX_SLOWDOWN), MAX_SLOWDOWN)


class Speed(msgspec.Struct, frozen=True, array_like=True):
    """The speed of a node for one version of a model, for a request that is alone there.

    The default is the reference.
    """

    slowdowns: Annotated[
        tuple[tuple[Name, Slowdown], ...], msgspec.Meta(max_length=MAX_MEASURED_VARIANTS)
    ] = ()
    """(variant, slowdown of its stages) for each variant that was measured, the full model first.
    """
    decoding: Slowdown = 1.0
    """Slowdown of decoding image files, which a GPU does not help with."""
    speedup: Annotated[float, msgspec.Meta(ge=1.0, le=MAX_SLOWDOWN)] = 1.0
    """Gain from several threads. Stages take this many times as long beside other requests."""
    stage_percents: Annotated[
        tuple[tuple[Name, StagePercents], ...], msgspec.Meta(max_length=MAX_MEASURED_VARIANTS)
    ] = ()
    """(variant, slowdown of each stage in percent of the variant's).

    They are whole numbers, so that heartbeats stay small.
    """
    parts_factor: Slowdown = 1.0
    """The extra slowdown of partial segments of the full model.

    It arises because a backend computes only the whole model.
    """
    max_batch: AtLeastOne = 1
    """The largest batch that is worth forming (runtime/inference/batch_cost.py)."""
    fixed_fraction: Fraction = 0.0
    """The share of the full model's time that a batch pays only once."""
    absent: Annotated[tuple[Name, ...], msgspec.Meta(max_length=256)] = ()
    """The variants that do not fit the node's memory.

    Without the full model, the first of `slowdowns` stands in for it.
    """

    @property
    def slowdown(self) -> float:
        """The slowdown of the full model."""
        if self.slowdowns:
            return self.slowdowns[0][1]
        return 1.0

    def get_slowdown(self, variant: str) -> float:
        """The slowdown of a variant.

        One that was not measured counts as the full model, and an absent one as hopelessly slow.
        """
        if variant in self.absent:
            return MAX_SLOWDOWN
        for name, slowdown in self.slowdowns:
            if name == variant:
                return slowdown
        return self.slowdown

    def find_parts_factor(self, variant: str, *, is_whole: bool) -> float:
        """The further factor on the time of a segment.

        `is_whole` says whether the segment has all stages, and no early exit.
        """
        if not is_whole and self.slowdowns and variant == self.slowdowns[0][0]:
            return self.parts_factor
        return 1.0

    def list_stage_slowdowns(self, variant: str, num_stages: int) -> list[float]:
        """The slowdown of each stage, and of the head that follows it.

        Stages that were not measured have that of the variant.
        """
        percents = dict(self.stage_percents).get(variant, ())
        if len(percents) != num_stages:
            percents = (100,) * num_stages
        slowdown = self.get_slowdown(variant)
        return [slowdown * percent / 100 for percent in percents]


class CapacityReport(msgspec.Struct, frozen=True, array_like=True):
    """A server's measured capacity for one version of a model (runtime/core/queue/capacity.py)."""

    slowdown: NotNegative = msgspec.field(name="pace")
    """Recent duration of a lone request, relative to its reference time; 0 if unknown."""
    busy_factor: Slowdown
    """How many times as long a request is computed at full load."""
    num_slots: AtLeastOne
    """The requests that are then computed at the same time, by all workers and in their batches."""
    pressure: Fraction = 0.0
    """Rises with each request that the server sheds, whoever has sent it, and then fades."""


class TenantBacklog(msgspec.Struct, frozen=True, kw_only=True):
    """One tenant's part of a node's queue."""

    tenant: str
    num_waiting: int
    backlog_s: NotNegative
    """Expected seconds of its waiting jobs, without the running one."""


class NodeTelemetry(msgspec.Struct, frozen=True, kw_only=True):
    """A node's report about itself."""

    tier: Tier
    backlog_s: NotNegative = 0.0
    """Expected seconds until a further job would start.

    With one core, that is when all accepted work is computed.
    """
    num_waiting: int = 0
    memory_bytes: int = 0
    """Peak resident set size of the process."""
    age_s: NotNegative = 0.0
    """The age of this report when it was sent.

    It is 0 from the node itself, and more from a node that passes it on.
    """
    num_overruns: int = 0
    """Emulated computations for which the host took longer than the emulated tier would have."""
    tenants: tuple[TenantBacklog, ...] = ()
    """The queue by tenant; empty on nodes with a single tenant."""
    slowdown: NotNegative = msgspec.field(name="pace", default=0.0)
    """Recent duration of computations relative to the expected one.

    It is 0 if unknown (runtime/core/admission.py).
    """
    versions: dict[str, Version] = {}
    """Model -> its version on this node."""
    cores: AtLeastOne = 1
    """Requests that it computes at the same time."""
    speeds: dict[Version, Speed] = {}
    """The node's speed for each version of a model, once it is measured.

    See runtime/node/workers/speed_meter.py.
    """
    other_versions: tuple[Version, ...] = ()
    """Model versions that the node holds during a rollout, in addition to `versions`."""
    mean_jobs: NotNegative = 0.0
    """The recent mean number of the downstream nodes' jobs that waited or ran there.

    See runtime/core/peers/contention.py.
    """
    time_factor: Slowdown = 1.0
    """The emulated slowdown of the node, relative to the usual machine of its tier.

    `speeds` describes that usual machine.
    """
    batch_gain: Slowdown = 1.0
    """Factor by which full batches raise its throughput."""
    max_batch: AtLeastOne = 1
    capacities: dict[Version, CapacityReport] = {}
    """Empty from a machine with fixed times.

    `slowdown`, `cores` and the batch fields describe the first model.
    """
    is_sick: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether it has failed its self-test. It computes nothing then, but still forwards work.

    A healthy node leaves it unset, which is false, so that its heartbeats stay as small.
    """
    has_video: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether it has the video codecs, which need PyAV."""
    has_compact: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether it reads the codec `compact`, and sends class maps. Older nodes do neither."""

    def get_capacity(self, version: str) -> CapacityReport:
        """The node's capacity for a version of a model."""
        if version in self.capacities:
            return self.capacities[version]
        return CapacityReport(
            self.slowdown, self.max_batch / self.batch_gain, self.cores * self.max_batch
        )

    def get_slowdown(self, version: str) -> float | None:
        """The slowdown of the full model in this version; None if it has not been measured."""
        if version in self.speeds:
            return self.speeds[version].slowdown
        return None

    def compute_time_factor(self, other: NodeTelemetry, version: str) -> float:
        """The slowdown of this node, relative to the usual machine that `other` reports."""
        own, usual = self.get_slowdown(version), other.get_slowdown(version)
        if own and usual:
            return self.time_factor * own / usual
        return self.time_factor

    def list_gaps(self) -> list[str]:
        """Describe what the node can run of each model that does not fit its memory completely."""
        gaps = []
        for model, version in self.versions.items():
            speed = self.speeds.get(version)
            if speed is not None and speed.absent:
                held = "/".join(
                    variant for variant, _ in speed.slowdowns if variant not in speed.absent
                )
                gaps.append(f"runs {model} only as {held}" if held else f"cannot run {model}")
        return gaps

    def lacks(self, model: str, version: str) -> bool:
        """Whether it has the model, but not in this version."""
        return self.versions.get(model, version) != version and version not in self.other_versions


class NodeView(msgspec.Struct, frozen=True, kw_only=True):
    """A node as the device sees it at a decision."""

    backlog_s: NotNegative
    """The reported backlog, plus this device's requests that will reach the node first.

    Those are on their way to the node, or will be sent there before this one.
    """
    num_waiting: int
    num_own: int
    """Unfinished requests of this device whose decisions give the node something to compute."""
    age_s: NotNegative
    """Age of the report, which comes with heartbeats and replies; 0 for the device itself."""
    reachable: bool = True
    time_factor: NotNegative = 1.0
    """Its computations take this many times as long as the policy's cost model says for its tier.
    """
    cores: Count = 0
    """Requests that it computes at the same time; 0: as in the cost model."""
    batch_gain: Slowdown = 1.0
    """Factor by which full batches raise the node's throughput."""


class LinkView(msgspec.Struct, frozen=True, kw_only=True):
    """A link as the device sees it, estimated from acknowledged transfers and pings."""

    rate_bytes_per_s: NotNegative
    """Upward rate, estimated from acknowledged payloads."""
    delay_s: NotNegative
    """Estimated one-way delay of a small message."""
    outstanding_bytes: NotNegative
    """Bytes that decisions send over this link and that have not left yet, by the estimated rate.
    """
    age_s: NotNegative
    """Time since the last measurement of the rate."""
    overdue_s: NotNegative = 0.0
    """How late the next acknowledgement is, by the estimated rate and delay.

    It is the first sign that the rate has dropped.
    """
    mean_jobs: NotNegative = 0.0
    """For a wan: recent mean number of requests that waited for the link or were being sent."""
    response_bytes: NotNegative = msgspec.field(name="answer_bytes", default=0.0)
    """Size of the recent large responses on the way down; 0 if there were none."""
    response_s: NotNegative = msgspec.field(name="answer_s", default=0.0)
    """The measured sending time of the recent large responses."""

    def expect_response_s(self, num_bytes: float) -> float:
        """The sending time of a response.

        It is at most twice the measured one, so that a much larger response is tried and measured.
        """
        return self.response_s * min(num_bytes / max(self.response_bytes, 1.0), 2.0)


class RouteView(msgspec.Struct, frozen=True, kw_only=True):
    """The way through one edge, as the device sees it at a decision."""

    name: str
    """The name of the edge."""
    edge: NodeView
    cloud: NodeView
    uplink: LinkView
    wan: LinkView
    neighbours_load: NotNegative = 0.0
    """Seconds of work per second and core that others offered to the edge between two heartbeats.
    """
    contention: tuple[NotNegative, NotNegative, NotNegative] = NO_CONTENTION
    num_other_devices: Count = 0


class Trends(msgspec.Struct, frozen=True, kw_only=True):
    """Moving averages over the device's last 32 or so requests, including this one.

    See runtime/core/reports/trends.py.
    """

    num_requests: Count = 0
    """Requests so far; 0 if the trends are unknown."""
    gap_s: NotNegative = 0.0
    """Time between two requests."""
    recent_gap_s: NotNegative = 0.0
    """Time between two requests, over the last four or so.

    It is shorter than `gap_s` when a burst begins.
    """
    uplink_bytes_per_s: NotNegative = 0.0
    uplink_spread: Fraction = 0.0
    """How much the uplink's rate varies: |rate - mean| / (rate + mean)."""
    edge_backlog_s: NotNegative = 0.0
    neighbours_load: NotNegative = 0.0
    """Seconds of work per second and core that others offered to the edge."""


class RecentOutcomes(msgspec.Struct, frozen=True, array_like=True):
    """Means over the device's last 32 or so requests that have ended.

    See runtime/core/reports/track_record.py.
    """

    miss_share: Fraction = 0.0
    device_excess: NotNegative = 0.0
    """How much longer the device has computed than at its usual speed, as a share of that time."""
    device_noise: NotNegative = 0.0
    """The standard deviation of that excess."""
    offload_excess_s: NotNegative = 0.0
    """How much later the servers' responses came than the device had estimated."""
    offload_noise_s: NotNegative = 0.0
    """The standard deviation of that excess."""


class JobView(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a training job, as seen by a device that is one of its clients."""

    num_rounds: Count
    """Aggregations so far."""
    tau: AtLeastOne
    """Local steps of the current round."""
    num_steps: Count
    """Local steps done in the current round."""
    since_s: NotNegative
    """Time since the device received the weights of the current round."""
    last_round_s: NotNegative
    """Duration of the previous round, from its weights to the current ones.

    It is 0 in the first round.
    """
    loss: Finite
    """Test loss of the current global weights."""
    loss_drop: Finite
    """Decrease of that loss since the previous weights; 0 in the first round."""
    drift: Fraction = 0.0
    """Client drift of the previous round, 0..1 (runtime/training/aggregation/drift.py).

    It is 0 if the server does not measure it.
    """
    outstanding_bytes: NotNegative
    """Bytes of the device's update that are not acknowledged yet.

    They count in the uplink's outstanding bytes too.
    """
    tau_due: bool
    """Whether a round has begun, or a second has passed, since the last decision that set tau.

    A new tau applies to the coming round.
    """
    overhead_steps: NotNegative = 0.0
    """The time that the previous round did not spend on local steps, divided by that of one step.

    It is 0 in the first round, and unless a policy decides the job's tau.
    """

    def __post_init__(self) -> None:
        if self.num_steps > self.tau:
            raise ValueError(
                f"num_steps must be at most tau, got {self.num_steps} steps of {self.tau}"
            )


class Observation(Tagged, kw_only=True):
    """Everything that a policy may use to decide one request.

    The device makes it when the request is due for a decision. It describes the request, and the
    nodes and links as the device knows them. envs/features turns it into the arrays that an agent
    sees.
    """

    request_id: int
    """The device's own id of the request, which Decided and Refused repeat."""
    model: str
    """The name of the requested model."""
    at_s: NotNegative
    """The time since the episode started."""
    deadline_s: NotNegative
    """The time left until the request's deadline."""
    num_in_flight: int
    """The number of other unfinished requests of this device."""
    arrival_rate_per_s: NotNegative
    """The rate at which requests arrive at the device.

    It is an exponentially weighted estimate, with the time constant `ARRIVAL_SMOOTHING_S`
    (runtime/core/reports/trends.py).
    """
    nodes: tuple[NodeView, NodeView, NodeView]
    """The states of the device, the edge and the cloud."""
    links: tuple[LinkView, LinkView]
    """The states of the uplink (device to edge) and the WAN (edge to cloud)."""
    neighbours_load: NotNegative = 0.0
    """The load that others offered to the edge between two heartbeats.

    It is in seconds of work per second and core. Above 1, the edge's queue grows.
    """
    radio_idle_s: NotNegative = 0.0
    """The time since the radio last transmitted a request or a response.

    It is 0 if the radio has neither promotion nor tail (runtime/energy/radio.py).
    """
    trends: Trends = Trends()
    """Moving averages over the device's recent requests."""
    file_bytes: Count = 0
    """The size of the input if it is an image file, or 0 if it is tensors."""
    max_similarity: Fraction = 1.0
    """The privacy limit, which decisions must not exceed.

    It is the largest allowed SSIM between the image and its reconstruction from the data that leave
    the device.
    """
    job: JobView | None = None
    """The training job that runs alongside inference, or None if there is none."""
    version: Version = ""
    """The device's version of the model."""
    tensor_bytes: Count = 0
    """The size of the input in two special cases, and otherwise 0.

    Either the input is packed, or it is tensors, such as a camera's pixels, for a model that takes
    image files too.
    """
    contention: tuple[NotNegative, NotNegative, NotNegative] = NO_CONTENTION
    """The jobs of other devices on edge, WAN and cloud (runtime/core/peers/contention.py)."""
    route: str = ""
    """The edge that the device's routing has chosen (runtime/core/routes.py).

    The fields above are those of this route.
    """
    routes: tuple[RouteView, ...] = ()
    """All routes, if the device has several. A decision may name any of them."""
    num_other_devices: Count = 0
    """The number of other devices that use the edge, and are not idle."""
    response_bytes: Count = msgspec.field(name="answer_bytes", default=0)
    """The expected size of a server's response."""
    prices: tuple[Price, Price, Price] = NO_PRICES
    """What the device's goals add to the cost of a deadline miss, a byte and a joule.

    The prices are in multiples of the cost of a miss (runtime/core/accounts.py).
    """
    input_scale: NotNegative = 1.0
    """The size of the input, relative to the model's typical one.

    Compute times and tensor sizes are assumed to be proportional to it.
    """
    waited_s: NotNegative = 0.0
    """The time since the request's arrival."""
    max_loss: LossLevel = LossLevel.DEGRADED
    """The highest level of loss that a decision may have.

    It is EXACT (0) if the caller demands an exact response, NAMED (1) while `lossy.max_share` is
    used up, and otherwise DEGRADED (2).
    """
    pressure: Fraction = 0.0
    """The highest `CapacityReport.pressure` of the route's servers, on a site that may degrade."""
    offers: tuple[CodecOffer, ...] = ()
    """The codecs that a decision may use for this input: `compact`, and those for video."""
    frame_gap_s: NotNegative = 0.0
    """With video codecs, the usual time between the device's requests; else 0.

    For a recording, it is that at the speed at which the recording was filmed.
    """
    reserve_s: NotNegative = 0.0
    """The time that the device keeps for this request's fastest variant; 0 if it is not insured.

    An insured request is on time even if its offload fails (runtime/core/reserve.py).
    """
    spare_s: NotNegative = 0.0
    """For an insured request, the time within which the device must have finished its part.

    After that, the device needs its workers for the backups of other requests.
    """
    is_late: bool = False
    """Whether the request can no longer meet its SLO. `deadline_s` then lasts until its timeout."""
    grace_s: NotNegative = 0.0
    """The time after the deadline in which a response is still delivered; 0 if it is hard."""
    outcomes: RecentOutcomes = RecentOutcomes()
    """How the device's recent requests have ended."""
