"""Messages: every value that crosses a process boundary, as an immutable typed struct.

Start reading here.

For each request, the device builds an observation from the telemetry of the nodes. Its policy or
the client gives a decision, and the request ends in an outcome.

New fields are appended and have defaults. The decoder checks the ranges that field types declare;
structs that users build also check themselves in `__post_init__`. Names that end in `_at_s` are
instants on the monotonic clock of the node that reports them. Only durations are compared across
hosts.

    common.py               tiers, statuses, value ranges, request ids, tensor specifications
    requests.py             one request, from submission to outcome
    telemetry.py            reports of nodes and links; the observation that a policy decides on
    feedback.py             ended requests for the controller, and drift
    goals.py                the owner's goals, and how well a device meets each
    health.py               the problems of a site, and the condition of a node
    route_map.py            which devices use which edges
    releases.py             the models and policies that a controller gives to its nodes
    control.py              heartbeats, episodes, measurements, status
    artifacts.py            distribution of model files
    edges.py                a device's choice of its edge; the move of a service
    site.py                 how a machine joins a site
    training_job.py, learning_task.py, computation_aware.py    configuration of a training job
    training.py             start, rounds and end of a training job
    weights.py              first and last weights of a job, and large tensors in parts
    raw_training_data.py    split and centralised training
    secure_aggregation.py   key exchange and unmasking
"""

# Every name that is imported here is exported.
# mypy: implicit-reexport
# ruff: noqa: F401

from __future__ import annotations

from drlctl.runtime.messages.artifacts import (
    CHUNK_BYTES,
    MAX_FILE_BYTES,
    Chunk,
    ChunkQuery,
    FileMessage,
    ManifestFound,
    ManifestQuery,
    NotHere,
)
from drlctl.runtime.messages.common import (
    ANSWERED,
    MAX_NAME_CHARS,
    NOBODY,
    NUM_REQUEST_IDS,
    TIERS,
    WIRE_VERSION,
    DecidedBy,
    DType,
    Reason,
    Reused,
    Status,
    TensorSpec,
    Tier,
    extract_client,
    extract_request_id,
    make_local_id,
)
from drlctl.runtime.messages.computation_aware import AirCost, AirSpec, StragglerSpec
from drlctl.runtime.messages.control import (
    LATENCY_BOUNDS_S,
    ControllerReport,
    DecisionCount,
    EdgeView,
    EpisodeStarted,
    FrigateReport,
    LatencyCounts,
    Leaving,
    Ping,
    Pong,
    ResumeEpisode,
    StartEpisode,
    StatusQuery,
    StatusReport,
)
from drlctl.runtime.messages.edges import (
    DevicesQuery,
    DevicesReport,
    EdgeMessage,
    Offer,
    OfferQuery,
    ServiceQuery,
)
from drlctl.runtime.messages.feedback import (
    IDLE_PERIOD_S,
    PARTS,
    PATH,
    DecisionOrigin,
    DeviceReport,
    Drift,
    Ended,
    Part,
)
from drlctl.runtime.messages.learning_task import DataSpec, ModelFacts, NetworkSpec
from drlctl.runtime.messages.raw_training_data import Leg, SplitStep, Upload, Wanted
from drlctl.runtime.messages.releases import (
    CanaryTurn,
    NodeReport,
    PolicyView,
    ReleaseMessage,
    ReleaseRef,
    ReleaseView,
    Rollout,
    RolloutView,
)
from drlctl.runtime.messages.requests import (
    Ack,
    Breakdown,
    Cancel,
    Confirmation,
    Decided,
    Decision,
    Failure,
    Outcome,
    Pin,
    Receipt,
    Refused,
    Result,
    Span,
    Submit,
    Work,
)
from drlctl.runtime.messages.secure_aggregation import (
    KeyBook,
    KeyPair,
    KeyShares,
    Masking,
    MaskKeys,
    Revealed,
    Survivors,
)
from drlctl.runtime.messages.site import (
    DeviceCall,
    DeviceReply,
    JoinQuery,
    Membership,
    MembershipQuery,
    Place,
    ServerPlace,
    SiteMessage,
)
from drlctl.runtime.messages.telemetry import (
    JobView,
    LinkView,
    NodeTelemetry,
    NodeView,
    Observation,
    RouteView,
    Speed,
    TenantBacklog,
    Trends,
)
from drlctl.runtime.messages.training import (
    Call,
    CallId,
    Contribution,
    Enrolment,
    FitInvite,
    FitPhase,
    FitQuery,
    FitReady,
    FitReport,
    FitStart,
    FitStop,
    Gossip,
    Join,
    MaskingCost,
    Outcomes,
    PeerState,
    Reply,
    Role,
    Round,
    RoundRecord,
    Routed,
    Scores,
    Scoring,
    SetTau,
    Tally,
    TrainingMessage,
    UpdateHeader,
    VersionOutcomes,
)
from drlctl.runtime.messages.training_job import (
    MIN_HIDDEN,
    Architecture,
    FitJob,
    LocalSpec,
    PrivacyConfig,
    TauSpec,
)
from drlctl.runtime.messages.weights import PartTaken, TensorPart, Weights, WeightsQuery

Message = (
    Submit
    | Observation
    | Decided
    | Refused
    | Work
    | Cancel
    | Confirmation
    | Ack
    | Result
    | Failure
    | Outcome
    | DeviceReport
    | ReleaseMessage
    | Ping
    | Pong
    | Leaving
    | StartEpisode
    | ResumeEpisode
    | EpisodeStarted
    | FrigateReport
    | StatusQuery
    | StatusReport
    | ControllerReport
    | FileMessage
    | EdgeMessage
    | SiteMessage
    | TrainingMessage
)
