"""Messages about nodes and links: heartbeats, episodes, measurements and status.

Nodes form a chain from the device over the edge to the cloud, and "above" means nearer to the
cloud. There are four exchanges:

    Ping -> Pong                       a node learns that the upstream node is alive, and gets its
                                       telemetry
    StartEpisode -> EpisodeStarted     a client begins an episode: a seeded sequence of requests,
                                       for training or for an evaluation
    StatusQuery -> StatusReport        a node tells its state; the controller, which manages the
                                       site's nodes, sends a ControllerReport
    FrigateReport -> Ack               a device learns of frames that it has not answered
"""

from __future__ import annotations

import msgspec

from drlctl.runtime.messages.common import (
    Count,
    DecidedBy,
    Fraction,
    Name,
    NotNegative,
    Software,
    Status,
    Tagged,
    Tier,
)
from drlctl.runtime.messages.feedback import Drift
from drlctl.runtime.messages.goals import GoalSummary, GoalViews
from drlctl.runtime.messages.health import Condition, Problem
from drlctl.runtime.messages.releases import PolicyView, ReleaseView, RolloutView
from drlctl.runtime.messages.requests import Receipt
from drlctl.runtime.messages.route_map import RouteMap, RouteReports
from drlctl.runtime.messages.telemetry import LinkView, NodeTelemetry
from drlctl.runtime.messages.verdict import SloVerdicts, VerdictSummary


class Ping(Tagged, kw_only=True, omit_defaults=True):
    """Heartbeat to the upstream node, every `telemetry_period_s`.

    A ping with a tensor is a probe: the sender measures the link's rate with it.
    """

    sequence: int
    sender: Name | None = None
    """The sender's name, if the topology has named nodes.

    The receiver emulates the link of that name.
    """
    echo: bool = False
    """For a probe: whether the Pong should have a tensor too, which measures the way back."""


class Pong(Tagged, kw_only=True):
    """The reply to Ping, with telemetry of the node and of its upstream nodes and links.

    The nearest comes first.
    """

    sequence: int
    nodes: tuple[NodeTelemetry, ...]
    links: tuple[LinkView, ...] = ()
    others_load: NotNegative = 0.0
    """The seconds of work per second that nodes other than the receiver have offered.

    It covers the time since the receiver's last heartbeat.
    """
    others_shares: tuple[Fraction, ...] = ()
    """For each of `nodes`, the share of its recent requests that other nodes have sent it.

    See runtime/core/peers/contention.py.
    """
    num_others: Count = 0
    """The number of downstream nodes, other than the receiver, with a recent heartbeat."""
    receipt: Receipt | None = None
    serves_others: bool = False
    """Whether it has lately answered a request of another node on time."""


class Leaving(Tagged, kw_only=True):
    """A stopping node to the downstream nodes: send no further work.

    They send it back once they have no work left on that node.

    A device also sends it to an edge that it has left for another one.
    """


class StartEpisode(Tagged, kw_only=True, omit_defaults=True):
    """Start of a client's episode: sent to the device, which passes it on to the upstream nodes.

    Nodes drop this client's unfinished requests and restart its emulated links from `seed`.
    Requests of other clients continue. Each node answers with EpisodeStarted once all upstream
    nodes have answered.
    """

    seed: int
    starts_in_s: NotNegative
    """Time until the episode's time zero.

    The message skips emulated delays, so that all nodes have the same time zero.
    """
    decides: bool = False
    """Whether the client decides in place of the device's policy.

    It then receives each Observation, and replies with Decided on the same connection.
    """
    is_guest: bool = False
    """The nodes keep the caches that clients share, even if no other client is present."""
    client: int = 0
    """The number that the sender has given the client."""


class ResumeEpisode(Tagged, kw_only=True, omit_defaults=True):
    """Resumes a client's episode after a pause.

    Its emulated links go back to that time of their traces. The client sends it when it has no
    unfinished requests. It takes the same path as StartEpisode, and has no reply.
    """

    seed: int
    elapsed_s: NotNegative
    """Time since the episode's time zero, without the pauses."""
    client: int = 0
    """The number that the sender has given the client."""


class EpisodeStarted(Tagged, kw_only=True, omit_defaults=True):
    """The reply to StartEpisode: this node and all upstream nodes have started the episode."""

    seed: int
    client: int = 0
    """The client number of the StartEpisode that this replies to."""


class FrigateReport(Tagged, kw_only=True):
    """`drlctl frigate` to its device: counts of frames since the last report.

    It is repeated until the device replies with Ack.
    """

    request_id: int
    num_lost: Count = 0
    """Frames that have failed, and so looked empty to Frigate."""
    num_local: Count = 0
    """Frames that the sender has computed itself."""


class StatusQuery(Tagged, kw_only=True):
    """Request for a node's StatusReport."""

    request_id: int


class DecisionCount(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """How many requests with one kind of decision have ended in one way."""

    model: str
    variant: str
    exit: int
    """Exit of the decision. After an early exit, a lower one answered."""
    place: str
    """The tiers that compute, such as `device+edge`."""
    decided_by: DecidedBy
    status: Status
    num_requests: Count


class LatencyCounts(msgspec.Struct, frozen=True, kw_only=True):
    """Latencies of the answered requests, as a histogram."""

    numbers: tuple[Count, ...]
    """Requests in each bucket of `LATENCY_BOUNDS_S`, then those above the last bound."""
    total_s: NotNegative
    """Sum of the latencies."""


LATENCY_BOUNDS_S = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0)
"""Largest latency of each bucket."""


class EdgeView(msgspec.Struct, frozen=True, kw_only=True):
    """An edge that a device knows."""

    address: str
    name: str
    """Empty until the edge has answered."""
    state: str
    """`in use`, `ready`, or why the device does not use it."""


class StatusReport(Tagged, kw_only=True):
    """The reply to StatusQuery. `counters` are totals since the node started."""

    request_id: int
    name: str
    tier: Tier
    pid: int
    emulated: bool
    telemetry: tuple[NodeTelemetry, ...]
    links: tuple[LinkView, ...]
    counters: dict[str, int]
    models: tuple[str, ...]
    host: str = ""
    """Name of the node's host."""
    processor: str = ""
    """Its processor, and the cores that the node may use."""
    providers: dict[str, tuple[str, ...]] = {}
    """For each `model/variant`, the execution providers that compute its loaded segments.

    These are ONNX Runtime's providers, such as `cuda` and `cpu`.
    """
    stopping: bool = False
    """Whether the node only finishes the requests that it has accepted."""
    decisions: tuple[DecisionCount, ...] = ()
    """Device only: the ended requests that had a decision."""
    latencies: LatencyCounts | None = None
    """Device only: the histogram of the latencies of answered requests."""
    drift: tuple[Drift, ...] = ()
    """Device only: measured times against those of its policy's cost model, or of its fallback's.
    """
    policy: PolicyView | None = None
    """Device only: how the device gets its decisions."""
    edges: tuple[EdgeView, ...] = ()
    """Device only: the edges that it knows."""
    moved_to: str | None = None
    """Edge only: address of the edge to which its service has moved."""
    software: Software = ""
    upgrades: tuple[str, ...] = ()
    """For each peer with an incompatible version, a sentence that says which side to upgrade."""
    release: ReleaseView = ReleaseView()
    routes: RouteReports = ()
    """Device only: a report on each edge that the device knows."""
    deadline_s: NotNegative = 0.0
    """Of a device: `workload.deadline_s` of its site; 0 if it has none."""
    goals: GoalViews = ()
    condition: Condition = Condition()
    timeout_s: NotNegative = 0.0
    """Of a device: the timeout that goes with `deadline_s`."""
    verdicts: SloVerdicts = ()
    """Of a device with an SLO: whether it can meet it with each model."""
    neighbours: RouteReports = ()
    """Of a device: those with which it shares."""


class ControllerReport(Tagged, kw_only=True):
    """A controller's reply to StatusQuery."""

    request_id: int
    pid: int
    stopping: bool
    decisions: dict[str, int] = {}
    """For each `by/reason`, the number of decisions that devices have reported.

    The metric `drlctl_decisions_total` counts them in the same way.
    """
    problems: tuple[Problem, ...] = ()
    """The site's problems, limited to the first few of each kind."""
    unconfirmed: dict[Tier, list[str]] = {}
    """The first few machines of each tier that have not confirmed the last removal."""
    page: str = ""
    """Address of the dashboard; empty for none."""
    software: Software = ""
    device_software: dict[str, Software] = {}
    """The drlctl versions that differ from the controller's, for the first few devices by name."""
    device_gaps: dict[str, str] = {}
    """`NodeTelemetry.list_gaps` as one text, by name for the first few devices that have gaps."""
    num_with_gaps: Count = 0
    rollout: RolloutView = RolloutView()
    num_devices: Count = 0
    """Number of devices that the controller follows."""
    routes: RouteMap = RouteMap()
    """The routes of all the controller's devices, with their recent requests."""
    goals: tuple[GoalSummary, ...] = ()
    verdicts: tuple[VerdictSummary, ...] = ()
