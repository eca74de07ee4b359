"""Messages of one request, from submission to outcome."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec.structs import replace

from drlctl.runtime.errors import InvalidDecision
from drlctl.runtime.messages.common import (
    INF,
    MAX_NAME_CHARS,
    Count,
    DecidedBy,
    Finite,
    Fraction,
    NotNegative,
    OmittedOutputs,
    RequestId,
    Reused,
    Status,
    Tagged,
    Tier,
    Version,
    WantsObjects,
    check_not_negative,
)
from drlctl.runtime.messages.telemetry import CapacityReport
from drlctl.runtime.messages.video import SubmittedFrame, VideoFault

MAX_LABEL_CHARS = 1000
"""The longest label that a client may send. It is ample for a class name, and bounds a Submit."""
MAX_CARRY_CREDITS = 300
"""The most frames that a stream may carry without a further outcome: 3 s of a very fast camera."""


class Pin(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Turns off drlctl's failover for a decision, as in an application without drlctl."""

    backup: tuple[Annotated[str, msgspec.Meta(max_length=MAX_NAME_CHARS)], Count] | None = None
    """The variant and the exit of the application's own fallback on the device; None for none."""
    timeout_s: NotNegative = 0.0
    """The time from the request's arrival until that backup starts. A failure starts it at once."""


class Decision(Tagged, kw_only=True, omit_defaults=True):
    """Where and how one request runs.

    `cuts` has the partition points (p, q), with 0 <= p <= q <= end, where `end` is the number of
    stages that `exit` needs. Stages [0, p) run on the device, [p, q) on the edge, and [q, end) in
    the cloud.

    Impossible partition points raise InvalidDecision. `Manifest.check` checks a decision against a
    model.
    """

    model: str
    variant: str
    cuts: tuple[int, int]
    exit: int
    """Index of the exit; the last one is that of the full model."""
    early_exit: bool = False
    """Whether to stop at the first confident exit up to `exit`.

    An exit is confident if its normalised entropy is below the variant's calibrated threshold.
    """
    codec: str = "identity"
    """Codec of the tensors on the links (runtime/transport/codecs)."""
    tau: int | None = None
    """The aggregation frequency (local steps per round) of a training job beside the inference.

    None leaves it as it is.
    """
    route: str = ""
    """The name of the server to which the request goes first.

    Empty stands for the one that the device has chosen, which is in the observation. If that server
    is lost, the request may take another route.
    """
    first: tuple[str, int] | None = None
    """The variant and the exit of a cheap first step, which make the decision a cascade.

    The device computes that step, and answers if its risk of disagreeing with the full model is low
    enough. Otherwise the request escalates to the other fields, which must be exact.
    """
    pin: Pin | None = None
    """Set by the baselines that stand for serving without drlctl, which get no failover."""

    def __post_init__(self) -> None:
        p, q = self.cuts
        if not 0 <= p <= q:
            raise InvalidDecision(f"partition points must satisfy 0 <= p <= q, got p={p}, q={q}")
        if self.exit < 0:
            raise InvalidDecision(f"exit must be >= 0, got {self.exit}")
        num_chars = max(len(self.model), len(self.variant), len(self.codec), len(self.route))
        if num_chars > MAX_NAME_CHARS:
            raise InvalidDecision(
                f"model, variant, codec and route names are at most {MAX_NAME_CHARS} characters"
                " long"
            )
        if self.first is not None and (self.first[1] < 0 or len(self.first[0]) > MAX_NAME_CHARS):
            raise InvalidDecision(
                f"a cascade begins with a variant of at most {MAX_NAME_CHARS} characters, and an"
                " exit >= 0"
            )
        if self.tau is not None and self.tau < 1:
            raise InvalidDecision(f"tau must be >= 1, got {self.tau}")

    def to_candidate(self) -> Decision:
        """This decision without tau, route and pin, which is the form that cost models use."""
        if self.tau is None and not self.route and self.pin is None:
            return self
        return replace(self, tau=None, route="", pin=None)

    def label(self) -> str:
        """A short text such as `int8 x1 d2-e5`: the variant, the exit and the partition points.

        `x<1` means that it may stop before exit 1. A codec other than identity comes last. A
        cascade begins with its first step: `int8 x0 then fp32 x1 d0-e5`.
        """
        p, q = self.cuts
        early = "<" if self.early_exit else ""
        codec = "" if self.codec == "identity" else f" {self.codec}"
        first = "" if self.first is None else f"{self.first[0]} x{self.first[1]} then "
        return f"{first}{self.variant} x{early}{self.exit} d{p}-e{q}{codec}"


class Submit(Tagged, kw_only=True):
    """Client to device: a new request. The tensors of its input follow."""

    request_id: RequestId
    model: str
    deadline_s: float
    decision: Decision | None = None
    """The client's own decision; None: the device's policy decides."""
    waited_s: float = 0.0
    """Time since the intended arrival, for open-loop clients that are late."""
    tenant: str = ""
    """The tenant that the request is accounted to (runtime/inference/tenancy.py).

    Empty stands for the nodes' first tenant.
    """
    stream: str = ""
    """Name of the camera or other stream whose next frame this input is; empty: none."""
    fresh: bool = False
    """Always compute the response: no node uses or fills a cache or filter for this request."""
    max_similarity: Fraction = 1.0
    """The privacy limit, as a structural similarity (SSIM).

    It limits how similar to the image a reconstruction from the data that leave the device may be.
    """
    with_output: bool = False
    """Whether the exit's output follows the Outcome as a tensor.

    That is a classifier's logits, for example, or a generator's image.
    """
    version: Version = ""
    """The version of the model for which the client prepares the input and reads the response.

    A device without that version refuses the request. Empty stands for any version.
    """
    frame_at_s: NotNegative | None = None
    """Time of the frame in its stream, for the frame filter; None: the time of its arrival."""
    label: Annotated[str, msgspec.Meta(max_length=MAX_LABEL_CHARS)] = ""
    """Name of the correct class, if the client knows it.

    The device only compares the prediction with it, and sends it nowhere.
    """
    wants_objects: WantsObjects = False
    """Whether to return a detector's objects in one image, in place of the network's tensors.

    The output is then float32 [N, 6], as from `find_objects`.
    """
    grace_s: NotNegative = 0.0
    """Time from the deadline to the timeout. 0 makes the deadline hard.

    Otherwise it is an SLO, and a later response has status `late`.
    """
    is_second_choice: bool = False
    """Whether the input did not fit the version that the device had asked for.

    `version` is then another one.
    """
    exact: bool = False
    """Use no lossy technique, whatever the owner allows. It implies `fresh`."""
    omitted: OmittedOutputs = ()
    """The outputs that the client does not need."""
    confirms: bool = False
    """Whether the client sends a Confirmation if the outcome asks for one."""
    clock: int = 0
    """The identity of the client's clock (runtime/host/clock.py); 0 if it is unknown."""
    sent_at_s: Finite = 0.0
    """The end of `waited_s` on that clock. A device with the same clock adds the time since."""
    num_carried: Annotated[int, msgspec.Meta(ge=0, le=MAX_CARRY_CREDITS)] | None = None
    """The frames of the stream that the client has carried, and not reported yet.

    They count as degraded responses. None for a client that does not carry.
    """
    video: SubmittedFrame | None = None
    """The packets of a video's frame. Only a device with `has_video` takes them."""
    wants_map: bool = False
    """Whether to return a segmenter's class for each pixel, in place of the network's tensors.

    An older node sends the tensors all the same.
    """

    def __post_init__(self) -> None:
        # The fast comparison runs for every message. The slower call only names the wrong field.
        if not (
            0.0 <= self.deadline_s < INF
            and 0.0 <= self.waited_s < INF
            and 0.0 <= self.grace_s < INF
        ):
            check_not_negative(self, "deadline_s", "waited_s", "grace_s")

        num_chars = max(len(self.tenant), len(self.stream))
        if num_chars > MAX_NAME_CHARS:
            raise ValueError(
                f"the name of a tenant or stream must have at most {MAX_NAME_CHARS} characters, got"
                f" {num_chars}"
            )

    @property
    def timeout_s(self) -> float:
        """Time after which the request fails."""
        return self.deadline_s + self.grace_s


class Cancel(Tagged, kw_only=True, omit_defaults=True):
    """Nobody waits for this Submit or Work any more.

    The receiver stops working on it, tells its upstream nodes, and does not reply.
    """

    request_id: RequestId
    client: int = 0
    """The client number of the Work; 0 for a Submit."""


class Confirmation(Tagged, kw_only=True):
    """Client to device: a response has arrived whose outcome has `awaits_confirmation`."""

    request_id: RequestId
    latency_s: NotNegative
    """The latency that the client has seen."""


class Decided(Tagged, kw_only=True):
    """The client of an episode to its device: the decision for an Observation."""

    request_id: int
    decision: Decision


class Refused(Tagged, kw_only=True):
    """The reply to a message that its receiver does not accept."""

    request_id: int
    message: str


class Work(Tagged, kw_only=True, omit_defaults=True):
    """A node to the upstream node: continue this request at `stage`.

    The tensors at that partition point follow.
    """

    request_id: RequestId
    decision: Decision
    stage: int
    budget_s: NotNegative
    """The time from this message's arrival until the response must leave to be on time."""
    tenant: Annotated[str, msgspec.Meta(max_length=MAX_NAME_CHARS)] = ""
    """Tenant that the request is accounted to; empty: the node's first tenant."""
    fresh: bool = False
    """Always compute the response: no node uses or fills a cache or filter for this request."""
    client: int = 0
    """The sender's number of the client whose request it is.

    Sender, client and request id together identify a request. Replies repeat the last two.
    """
    version: Version = ""
    """The sender's version of the model.

    A node with another refuses. Only generators of load leave it empty.
    """
    attempt: int = 0
    """How often the sender has given up on work with this id.

    Replies repeat it, so that a late one matches no later request.
    """
    wants_objects: WantsObjects = False
    """Whether to return a detector's objects in place of its tensors.

    The node that computes the last stage finds them.
    """
    grace_s: NotNegative = 0.0
    """Time after the budget for which a response is still wanted, as late work.

    It is 0 for a hard deadline.
    """
    is_late: bool = False
    """Whether the request cannot meet its SLO any more.

    It then gives way to all other work, and the budget ends at its timeout.
    """
    keeps_place: bool = False
    """Whether requests with earlier deadlines may not overtake it.

    Emulated background load sets it.
    """
    deadline_s: NotNegative = 0.0
    """The time that the request had at first, which tells urgent requests from patient ones.

    It is 0 if it is unknown.
    """
    member: Annotated[str, msgspec.Meta(max_length=MAX_NAME_CHARS)] = ""
    """From an edge to its cloud: the device that the edge has authenticated.

    With it, each device gets a fair share of the cloud too.
    """
    due_at_s: Finite | None = None
    """The end of the budget on the receiver's clock, which the sender knows from receipts.

    It replaces `budget_s`, because it stays correct however long this message takes.
    """
    omitted: OmittedOutputs = ()
    """As in Submit."""
    wants_map: bool = False
    """As in Submit."""


class Ack(Tagged, kw_only=True):
    """A payload of a training job has arrived completely.

    The sender measures the link's rate with it.
    """

    request_id: int


class Receipt(msgspec.Struct, frozen=True, array_like=True):
    """A server's state, and its delayed acknowledgements of Work.

    Each Result, Failure and Pong to a node carries one.
    """

    at_s: Finite
    """The server's clock. Only differences between its values are used."""
    backlog_s: NotNegative
    num_waiting: Count
    slowdown: NotNegative = msgspec.field(name="pace")
    """As in NodeTelemetry, like the two fields before it."""
    arrivals: tuple[tuple[int, NotNegative], ...] = ()
    """For each Work since the last receipt: the sender's local id, and the time since it came."""
    capacities: dict[Version, CapacityReport] = {}


class Span(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Durations of one request on one node."""

    queue_s: NotNegative = 0.0
    compute_s: NotNegative = 0.0
    codec_s: NotNegative = 0.0
    dwell_s: NotNegative = 0.0
    """From the arrival of the Work until the response left."""
    upstream_s: NotNegative = 0.0
    """Part of the dwell: from handing the work to the upward link until the response was back."""
    sent_bytes: int = 0
    """Bytes sent up for this request."""
    returned_bytes: int = 0
    """Bytes received from upstream for this request."""
    reuse_s: NotNegative = 0.0
    """Part of the dwell: inspecting the input for cache and filter."""
    batch: int = 0
    """Size of the batch that this request was computed in; 0 if nothing was computed."""


class Result(Tagged, kw_only=True, omit_defaults=True):
    """The reply to Work with the result. The outputs of the exit follow, such as logits."""

    request_id: int
    exit: int
    """Exit that produced the logits."""
    spans: tuple[Span, ...]
    """One span per node: first the answering node's own, then those of the upstream nodes."""
    reused: Reused = "no"
    reused_at: Tier | None = None
    client: int = 0
    """The client number of the Work that this answers."""
    attempt: int = 0
    """The attempt number of the Work that this answers."""
    receipt: Receipt | None = None


class Failure(Tagged, kw_only=True, omit_defaults=True):
    """The reply to Work: the request ended without a result."""

    request_id: int
    status: Status
    message: str
    client: int = 0
    """The client number of the Work that this answers."""
    attempt: int = 0
    """The attempt number of the Work that this answers."""
    receipt: Receipt | None = None
    video_fault: VideoFault = ""
    """Why the packets gave no frame, if that is the reason. The device then sends it again."""


class Breakdown(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of a request's latency. They do not overlap, and `total_s()` is the latency."""

    client_s: float = 0.0
    """From the intended arrival until the client sends the request.

    The way to the device and back is added where it is known.
    """
    preprocess_s: float = 0.0
    """Checking the input before the decision."""
    decision_s: float = 0.0
    """The decision: the time of the device's policy, or the wait for the client."""
    queue_s: tuple[float, float, float] = (0.0, 0.0, 0.0)
    """Waiting for the compute worker, per tier."""
    compute_s: tuple[float, float, float] = (0.0, 0.0, 0.0)
    codec_s: tuple[float, float, float] = (0.0, 0.0, 0.0)
    """Decoding received tensors and encoding sent ones, per tier."""
    serialise_s: tuple[float, float, float] = (0.0, 0.0, 0.0)
    """Handling messages, per tier.

    That is the time from the end of the computation until the link has the message, and the time
    for handling the response.
    """
    transfer_s: tuple[float, float] = (0.0, 0.0)
    """On the uplink and on the wan, in both directions, waiting for the link included."""
    postprocess_s: float = 0.0
    """From logits to outcome, on the device."""
    reuse_s: tuple[float, float, float] = (0.0, 0.0, 0.0)
    """Inspecting the input for cache and filter, waiting for the inspection included, per tier."""

    def total_s(self) -> float:
        """Sum of all parts, seconds."""
        return (
            self.client_s
            + self.preprocess_s
            + self.decision_s
            + sum(self.queue_s)
            + sum(self.compute_s)
            + sum(self.codec_s)
            + sum(self.serialise_s)
            + sum(self.transfer_s)
            + self.postprocess_s
            + sum(self.reuse_s)
        )


class Outcome(Tagged, kw_only=True):
    """The result of one request, successful or not."""

    request_id: int
    status: Status
    message: str = ""
    """Reason for a status other than `ok`."""
    decision: Decision | None = None
    decided_by: DecidedBy = "nobody"
    latency_s: NotNegative = 0.0
    """From the intended arrival until the response or the failure.

    The way between client and device counts only as in `client_s`.
    """
    deadline_s: NotNegative = 0.0
    breakdown: Breakdown = Breakdown()
    exit: int | None = None
    """Exit taken; lower than the decision's after an early exit."""
    prediction: int | None = None
    confidence: float | None = None
    """Softmax probability of the prediction."""
    correct: bool | None = None
    """Whether the prediction is correct; None without a label."""
    energy_joules: NotNegative = 0.0
    """Modelled energy of the device: compute above idle, and radio (runtime/energy/model.py)."""
    link_bytes: tuple[int, int] = (0, 0)
    """Bytes sent up over the uplink and over the wan, headers included."""
    down_bytes: tuple[int, int] = (0, 0)
    """Bytes sent down over the uplink and over the wan, headers included."""
    leakage: float = 0.0
    """The privacy leakage of the data that left the device.

    It is 1 for the raw input and 0 for nothing. Other data have the value from the profile.
    """
    memory_bytes: tuple[int, int, int] = (0, 0, 0)
    """Latest reported peak resident set size per tier."""
    reused: Reused = "no"
    """Source of a reused response."""
    reused_at: Tier | None = None
    """Tier that had the response."""
    tenant: str = ""
    """The tenant that the request named; empty: the nodes' first tenant."""
    batch: tuple[int, int, int] = (0, 0, 0)
    """The size of the request's batch on each tier; 0 where nothing was computed."""
    first_decision: Decision | None = None
    """The decision that `decision` replaced, because its server was lost or overdue."""
    next_version: Version = ""
    """The version of the model for the client's next request.

    It is empty if the version stays the same.
    """
    route: str = ""
    """The edge or the neighbour to which `decision` sent the request; empty for none."""
    next_deadline_s: NotNegative = 0.0
    """The site's deadline for the client's next requests that name none; 0 if there is no site."""
    next_timeout_s: NotNegative = 0.0
    """The site's timeout for those requests."""
    losses: str = ""
    """The lossy techniques that produced the response; empty if it is exact.

    Examples are "int8, exit 0", "int8, cascade" and "cache-similar". In a cascade, `decision` is
    the step that has answered.
    """
    awaits_confirmation: bool = False
    """Whether the device waits for the client's own latency before it counts the request."""
    is_on_neighbour: bool = False
    """Whether `route` is another device. It then has the edge's stages and times."""
    carry_credits: Count | None = None
    """The number of further frames that the client may carry, under the cap on degraded responses.

    None if it has not given `num_carried`, if the request was refused, or without `--degrade`.
    """

    @property
    def second_place(self) -> str:
        """The word for the machine that has the stages between the two partition points."""
        return "neighbour" if self.is_on_neighbour else "edge"

    def extend_to(self, latency_s: float) -> Outcome:
        """The outcome as its client sees it after this time, which may make a response late."""
        added_s = latency_s - self.latency_s
        if added_s <= 0:
            return self

        has_become_late = self.status == "ok" and latency_s > self.deadline_s
        return replace(
            self,
            status="late" if has_become_late else self.status,
            latency_s=latency_s,
            breakdown=replace(self.breakdown, client_s=self.breakdown.client_s + added_s),
        )
