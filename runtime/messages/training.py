"""Messages of a training job, from its start to its end.

    session ──FitStart──► every node ──FitReady──► session
        the job's configuration and the node's role
    client ──Join──► aggregator
        a heartbeat
    aggregator ──Call──► client ──Reply──► aggregator
        for example a Round with weights, and a Contribution with an update
    session ──FitInvite──► edge ──► devices ──Enrolment──► session
        for devices that the session cannot reach
    session ──FitQuery──► server ──FitReport──► session
        progress

Split and centralised training have further calls (raw_training_data.py), and large weights travel
in parts (weights.py). The session is the process that starts and follows the job, such as
`drlctl fit`. In shapes, P is the number of values that each round sends, and F that of the frozen
ones.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from drlctl.runtime.messages.common import (
    AtLeastOne,
    Count,
    Finite,
    Fraction,
    Name,
    NotNegative,
    Positive,
    Tagged,
)
from drlctl.runtime.messages.computation_aware import AirCost
from drlctl.runtime.messages.raw_training_data import SplitStep, Upload, Wanted
from drlctl.runtime.messages.secure_aggregation import (
    KeyBook,
    KeyShares,
    Masking,
    MaskKeys,
    Revealed,
    Survivors,
)
from drlctl.runtime.messages.training_job import FitJob
from drlctl.runtime.messages.weights import PartTaken, TensorPart, Weights, WeightsQuery

Role = Literal["root", "aggregator", "relay", "server", "client", "observer", "peer"]
"""A node's role in a job.

`root`: the server above all clients. `aggregator`: an edge that averages its clients' updates.
`relay`: a node that forwards messages. `server`: an edge that computes the stages behind the cut in
split training. Jobs without a server have `peer`s that train and an `observer` that evaluates them.
"""

MAX_DIGEST_CHARS = 64
"""Length of a SHA-256 in hexadecimal digits."""
Digest = Annotated[str, msgspec.Meta(max_length=MAX_DIGEST_CHARS)]
FitPhase = Literal["joining", "training", "done", "failed"]
Scoring = Literal["no", "first", "only", "compare"]
"""Whether a client evaluates a round's weights on its held-out data.

It does so before its local steps (`first`), or in their place (`only`). `compare` ends a job: the
round has the job's first weights, and the client compares them with those that it has measured
last.
"""
Outcomes = tuple[Count, Count, Count, Count]
"""The numbers of held-out examples, by the versions that predict them correctly.

The order is: neither version, only the new one, only the old one, both.
"""


# ---------------------------------------------------------------- session and nodes


class FitStart(Tagged, kw_only=True):
    """Session to node: take part in this job, also after a restart.

    A node that takes part already only answers.
    """

    request_id: int
    job: FitJob
    role: Role
    clients: tuple[str, ...] = ()
    """The names of the clients whose updates a `root` or an `aggregator` waits for.

    For a `client`, these are the clients whose tasks it may repeat.
    """
    client: int = -1
    """Index of a client's part of the data."""


class FitReady(Tagged, kw_only=True):
    """The reply to FitStart: the network is built and the data are loaded."""

    request_id: int
    num_examples: int
    num_parameters: int
    resumed_round: int = 0
    """The number of rounds that the job has already completed.

    They ran before this start, or in an earlier run whose state the node has saved.
    """
    num_held_back: Count = 0
    """Number of examples that a client with its own data holds back to measure accuracy."""
    classes: bytes = b""
    """One bit for each class of the job, set if a client trains on its own data of that class."""
    hardware: Annotated[str, msgspec.Meta(max_length=100)] = ""
    """The client's training hardware: `4 cores`, or the name of a GPU."""
    left_out: list[str] = []
    """Lines about the files and folders of its own data that a client does not read."""


class FitInvite(Tagged, kw_only=True):
    """A trainer's invitation to these devices to train on their own data.

    It goes from the session to an edge, and from the edge to its devices.

    The edge answers with each Enrolment that it has, and then with a FitReport. The session repeats
    it, so devices may come at any time.
    """

    request_id: int
    job: str
    terms: bytes
    """The job, its clients and the time, as the trainer has signed them.

    See runtime/training/common/invitations.py.
    """
    key: Annotated[str, msgspec.Meta(max_length=64)] = ""
    signature: Annotated[str, msgspec.Meta(max_length=128)] = ""


class Enrolment(Tagged, kw_only=True):
    """A device's reply to FitInvite. Without `ready` and `error`, it is still loading."""

    request_id: int = 0
    job: str
    client: Name
    ready: FitReady | None = None
    error: str = ""

    @property
    def is_final(self) -> bool:
        """Whether the device is ready, or has refused."""
        return self.ready is not None or bool(self.error)


class FitQuery(Tagged, kw_only=True):
    """Session to node: request for a FitReport."""

    request_id: int
    job: str
    since_round: int = 0
    """Send only records from this round on."""


class MaskingCost(msgspec.Struct, frozen=True, kw_only=True):
    """Cost of secure aggregation in one round, without the masked updates."""

    up_bytes: int
    """Keys, shares and revealed secrets."""
    down_bytes: int
    exchange_s: float
    """Time of the key exchange, before the local steps."""
    reveal_s: float
    """Time from the last update until enough clients had revealed their shares."""


class Tally(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """How well some weights do on one client's held-out examples."""

    num_correct: Count = msgspec.field(name="num_right")
    num_examples: Annotated[int, msgspec.Meta(ge=1, lt=1 << 40)]
    loss: NotNegative
    """Mean cross entropy."""

    def __post_init__(self) -> None:
        if self.num_correct > self.num_examples:
            raise ValueError(
                f"expected at most {self.num_examples} correct predictions, got {self.num_correct}"
            )


class VersionOutcomes(msgspec.Struct, frozen=True):
    """How an old and a new version answer the same held-out examples."""

    by_class: list[Outcomes]
    """In the order of the job's classes, over all clients.

    Zeros if too few have answered for secure aggregation.
    """
    by_client: dict[str, Outcomes] = {}
    worst_without: list[tuple[Count, Outcomes]] | None = None
    """For each client, the class that does worst at all other clients.

    An entry has the index of the class, and its outcomes there. The clients are those of
    `by_client`, sorted by name. It is None if the server has only the sums of the classes.
    """
    scarce: bytes = b""
    """One bit for each class: whether it has too few examples without some client."""
    silent: list[Name] = []
    """The clients, or whole edges, that have sent no valid outcomes."""


class RoundRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The record of one global round, measured by the server. Energy is modelled."""

    round: int
    tau: int
    at_s: float
    """When the new weights were ready, since the start of the job, interruptions excluded.

    Their evaluation follows during the next
    round.
    """
    clients: tuple[str, ...]
    """Clients whose updates were aggregated."""
    missing: tuple[str, ...] = ()
    """Drawn clients that did not answer in time."""
    loss: float
    """Training loss of the clients' minibatches, weighted by examples."""
    accuracy: float | None = None
    """The accuracy of the new weights on the test split, or on all of `held_back`.

    For `local`, it is the mean over the clients' weights. It is None without an evaluation.
    """
    test_loss: float | None = None
    compute_s: float
    """Computation of the slowest client, emulated slowness included."""
    transfer_s: float
    """Transfer of weights and update for the slowest client, waiting for links included."""
    waiting_s: float
    """The rest of the time until the last update or the deadline.

    It is spent waiting for missing clients, and on the key exchange of secure aggregation.
    Aggregation and evaluation are in none of the three durations, only in `at_s`.
    """
    up_bytes: tuple[int, int] = (0, 0)
    """Received over the uplinks and over the wan, headers included."""
    down_bytes: tuple[int, int] = (0, 0)
    device_joules: float = 0.0
    """Energy of all devices: compute above idle, and radio.

    The radio's energy for an update is in the next record, because a client
    reports it after sending. The last update's is in none.
    """
    refused: dict[str, int] = {}
    """Reason -> number of updates refused in this round."""
    raw_bytes: int = 0
    """Bytes of training examples that left their owners in this round."""
    masking: MaskingCost | None = None
    """Cost of secure aggregation, if used. Its bytes are also in `up_bytes` and `down_bytes`."""
    consensus_distance: float | None = None
    """The weighted RMS distance of the peers' weights from their mean, in jobs without a server."""
    epsilon: float | None = None
    """Privacy budget spent so far, with rounds that a crash undid.

    It is None without privacy accounting.
    """
    drift: float | None = None
    """Client drift of the round, 0..1 (runtime/training/aggregation/drift.py).

    It is None if the server sees no single updates.
    """
    surface: tuple[float, float, float] | None = None
    """Estimates of (rho, beta, delta) for adaptive tau (runtime/training/tau/adaptive.py).

    It is None if clients did not measure them.
    """
    air: AirCost | None = None
    """The MODELLED upload over the air, if the job has one.

    The measured times and bytes are those of the messages on the links.
    """
    held_back: dict[str, Tally] = {}
    """The result of the new weights on each client's held-out data, in a job on their own data."""
    comparison: VersionOutcomes | None = None
    """Compares the first and the last weights of a job on the clients' own data.

    Only the last round has it.
    """
    left_out: dict[str, str] = {}
    """Client, or attempt at this round -> why it does not count.

    Those in `missing` that were just silent are not repeated here.
    """
    tau_by: Literal["", "configuration", "adaptive", "policy"] = ""
    """Who chose `tau`. Empty in records of older versions."""
    serving_s: float | None = None
    """The p95 latency of the responses during the round, on the client where it was highest.

    It is None without responses.
    """
    used_rounds: float = 1.0
    """The part of the job's `rounds` that it has used up, if a policy has changed its epochs."""


class FitReport(Tagged, kw_only=True):
    """The reply to FitQuery. Only the server reports more than the phase."""

    request_id: int
    job: str
    phase: FitPhase
    round: int
    """Completed global rounds."""
    tau: int = 0
    """Local steps of the current round."""
    joined: tuple[str, ...] = ()
    records: tuple[RoundRecord, ...] = ()
    message: str = ""
    """Why the job failed."""
    initial_loss: float | None = None
    """Test loss of the untrained network, from a server with a test split."""


class FitStop(Tagged, kw_only=True):
    """Session to node: leave the job. An edge passes it on to the devices that it has invited."""

    request_id: int
    job: str
    erase: bool = False
    """Whether to remove the job's state from the disk."""


class SetTau(Tagged, kw_only=True):
    """Sets the local steps of the coming rounds, in jobs whose tau rule is `decided`.

    Nodes pass it up to the server.

    The server limits it to the job's max_tau. Round records have the value that was used.
    """

    job: str
    tau: AtLeastOne


# ---------------------------------------------------------------- aggregators and clients


class Routed(Tagged, kw_only=True, omit_defaults=True):
    """A message between a client and the upstream nodes, which relays forward."""

    job: str
    client: Name
    """The client that sends it, or that a Call is for."""
    request_id: int = 0
    """With tensors: the id of the transfer, which its Ack repeats.

    Each node on the path assigns its own.
    """


class Join(Routed, kw_only=True):
    """Client or edge to the aggregator above: a heartbeat."""

    num_examples: Count
    base: Digest = ""
    """Digest of the base network that the client holds.

    A client that needs another one receives it with its next Round.
    """
    is_busy: bool = False
    """Whether the client works on a call, or tensors are in transit."""
    progress: Count = 0
    """A counter that rises while the client's work advances."""


class Round(Tagged, kw_only=True, omit_defaults=True):
    """Aggregator to client: train from these weights.

    They follow as a float32 tensor [P], and for a client that lacks the base network
    its weights as another, float32 [F].
    """

    round: Count
    """Number of the attempt. A repeated round gets a new one."""
    tau: AtLeastOne
    compare: bool = False
    """Whether the client compares its own weights with these (adaptive tau)."""
    num_rounds: Count = 0
    """Global aggregations that led to these weights."""
    loss: Finite | None = None
    """Test loss of these weights, or of the last evaluated ones.

    It is None without an evaluation or a finite loss.
    """
    drift: Fraction | None = None
    """Client drift of the previous round; None if the server does not measure it."""
    scoring: Scoring = "no"
    sealed: dict[int, bytes] = {}
    """With secure aggregation: the shares that the other clients have sealed for this one.

    It masks its update with them.
    """
    copy: Count = 0
    """With backup copies, the part of the data to train on.

    0 is the client's own part, 1 that of the next client, and so on. Only 0 comes with weights.
    """
    length: Annotated[float, msgspec.Meta(gt=0, le=100)] = 1.0
    """In a job of epochs, the factor on their steps (runtime/training/tau/flexible_epochs.py)."""
    overhead_steps: NotNegative = 0.0
    """As in JobView."""

    @property
    def trains(self) -> bool:
        """Whether the client takes local steps, and does not only evaluate."""
        return self.scoring in {"no", "first"}


class Scores(msgspec.Struct):
    """How well a round's weights do on the held-out examples of one or more devices."""

    tallies: dict[Name, Tally] = {}
    by_class: list[Outcomes] = []
    """In place of `tallies` if the round compares versions.

    With secure aggregation, a device sends only the sum over its classes.
    """
    by_client: dict[Name, Outcomes] = {}


class UpdateHeader(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """Header of an update. The update's array follows as a raw frame.

    Encoded without field names, which would be a twentieth of a compressed update.
    """

    client: Name
    round: Count
    """Round whose weights the client started from."""
    num_examples: AtLeastOne
    """Number of the client's examples, its weight in the mean."""
    num_local_steps: Count = 1
    metrics: dict[str, float] = {}
    """Measurements of the client by name: `loss`, `compute_s`, ...

    They do not affect the aggregation.
    """


class Contribution(Tagged, kw_only=True, omit_defaults=True):
    """Client to aggregator: its update.

    The compressor's frames follow as tensors of bytes, and then the gradient of `estimate`, if any.

    If the round compares versions, an edge sends one tensor instead: int64 [K, C, 4], with the
    outcomes of each class at each device of `scores.by_client`, sorted by name.
    """

    header: UpdateHeader | None = None
    """None if the round only evaluates."""
    parameters: bytes = b""
    """Header of the compressor, a runtime.transport.codecs.raw.TensorHeader in msgpack."""
    estimate: tuple[float, float] | None = None
    """(rho, beta) for adaptive tau.

    The gradient at the global weights follows as the last tensor, float32 [T].
    """
    scores: Scores | None = None
    left_out: dict[Name, str] = {}
    """From an edge: device -> why the update lacks it."""


class Gossip(Routed, kw_only=True):
    """Peer to peer: the weights of the sender, float32 [P], and half of its gossip weight."""

    target: str
    weight: Annotated[float, msgspec.Meta(gt=0, le=1)]
    """The weights of all peers add up to 1."""


class PeerState(Routed, kw_only=True):
    """Peer to observer: its weights after a round, one float32 tensor [P].

    These bytes do not count for the job.
    """

    header: UpdateHeader
    weight: Positive


CallId = tuple[Annotated[bytes, msgspec.Meta(max_length=8)], int]
"""Random bytes that change when the caller restarts, and a number that rises with each call."""


class Call(Routed, kw_only=True):
    """Aggregator to client: a remote call (runtime/training/common/calls.py).

    A client accepts only the bodies of its job.
    """

    id: CallId
    within_s: Annotated[float, msgspec.Meta(ge=0)]
    """Time for which the caller waits, which may be infinite. The client stops by then."""
    body: Round | Masking | KeyBook | Survivors | SplitStep | Wanted


class Reply(Routed, kw_only=True):
    """The reply to Call: a body, or an error."""

    id: CallId
    body: Contribution | MaskKeys | KeyShares | Revealed | SplitStep | Upload | PeerState | None = (
        None
    )
    error: str = ""
    dwell_s: NotNegative = 0.0
    """Time since the call arrived."""


TrainingMessage = (
    FitStart
    | FitReady
    | FitInvite
    | Enrolment
    | FitQuery
    | FitReport
    | FitStop
    | SetTau
    | Join
    | Call
    | Reply
    | Gossip
    | PeerState
    | WeightsQuery
    | Weights
    | TensorPart
    | PartTaken
)
