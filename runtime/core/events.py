"""Events that a node's state machine handles, and the instructions that it returns.

The state machine does no input or output. Its process (runtime/node/process.py) or a simulator
passes it events, and performs its instructions. A slow instruction ends with an event: Run with
Computed, Inspect with Inspected, Encode and Decode with Coded, and LoadRelease with ReleaseLoaded.
"up" is towards the cloud, and "down" towards the clients. An event's `at_s` is its time on the
node's clock.

`request_id` is always a local id, unique among the requests of all clients of the node
(runtime/messages/common.py).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

import msgspec
import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.policy import DEFAULT_LIMITS, DevicePolicy, RequestLimits
from drlctl.runtime.errors import OtherVersion
from drlctl.runtime.inference.fingerprint import Fingerprint, Sketcher
from drlctl.runtime.media import images
from drlctl.runtime.messages import Message, ReleaseRef, Speed, Status, Submit
from drlctl.runtime.messages.common import OmittedOutputs, WantsObjects
from drlctl.runtime.messages.health import Condition
from drlctl.runtime.messages.video import Packets, VideoFault
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.frames import seal

Source = Literal["down", "up", "controller"]
"""Origin or target of a message."""


class Received(msgspec.Struct, frozen=True, kw_only=True):
    """A valid message arrived."""

    source: Source
    message: Message
    payload: Payload
    """Its tensors, still encoded."""
    num_bytes: int
    at_s: float
    peer: bytes = b""
    """Name of the downstream node or client that sent it; address of the peer or controller."""
    member: str = ""
    """From downstream: the name of the connection's authenticated key; empty without keys."""
    lag_s: float | None = None
    """The time for which a request has waited for the event loop; None if that is unknown."""
    is_from_neighbour: bool = False
    """Whether it has come to the port at which a device lends its spare capacity."""
    may_wait: bool = False
    """Whether it is a request whose job need not start before the next event.

    Its process then takes the other requests at hand, and passes on Drained after the last.
    """


class Drained(msgspec.Struct, frozen=True, kw_only=True):
    """No further request is at hand. The jobs of those that came together can form a batch."""

    at_s: float


class Revoked(msgspec.Struct, frozen=True, kw_only=True):
    """A member that has sent requests to this server is no longer part of the site."""

    member: str
    at_s: float


class FrontendFull(msgspec.Struct, frozen=True, kw_only=True):
    """A device's frontend has no connection left for a new request, unless an old one gives way."""

    peer: bytes
    at_s: float


class Shed(msgspec.Struct, frozen=True, kw_only=True):
    """A device's frontend has refused a request unread, on the advice of the device's Shedder."""

    peer: bytes
    submit: Submit
    lag_s: float
    at_s: float


class Rejected(msgspec.Struct, frozen=True, kw_only=True):
    """A message arrived that could not be decoded, or that its sender may not send."""

    at_s: float


class NotUnderstood(msgspec.Struct, frozen=True, kw_only=True):
    """A message arrived from an incompatible version of drlctl.

    Either this version cannot read that one, or that one cannot read this one.
    """

    source: Source
    sender: str
    """Address of the peer or controller. From downstream: its key's name; empty without keys."""
    error: OtherVersion
    at_s: float


class Computed(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The worker has finished a Run."""

    request_id: int
    payload: Payload
    """The encoded tensors of the next partition point, or the logits of `exit`."""
    exit: int | None
    started_at_s: float
    finished_at_s: float
    at_s: float
    codec_s: float = 0.0
    """Part of that time for decoding the input and encoding the output."""
    error: str = ""
    status: Status = "internal"
    """The kind of the error, if there is one.

    It is `bad_input` if the input has caused it, and `overload` if this machine has too little
    memory.
    """
    overran: bool = False
    """Whether the host took longer than the emulated tier would have.

    In a batch, it is set only on the first row.
    """
    batch: int = 1
    """Size of the batch that it was computed in; 0 if there was nothing to compute."""
    worker: int = 0


class ComputedBatch(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The worker has finished a RunBatch. All rows have the times of the whole batch."""

    rows: tuple[Computed, ...]
    at_s: float


class Inspected(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """An Inspect is done."""

    request_id: int
    payload: Payload
    """The inspected payload. It identifies the request, because ids may be used again."""
    started_at_s: float
    finished_at_s: float
    at_s: float
    fingerprint: Fingerprint | None = None
    thumbnail: np.ndarray | None = None
    error: str = ""
    """Why the input cannot be inspected. Its sender caused the error."""
    is_skipped: bool = False
    """Whether the machine has failed to inspect it, so that nothing is known about the input."""


class Coded(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """An Encode or a Decode is done."""

    ticket: int
    payload: Payload = NO_PAYLOAD
    """The packet, or the decoded input."""
    started_at_s: float
    finished_at_s: float
    at_s: float
    fault: VideoFault = ""
    error: str = ""


class TrainingTask(msgspec.Struct, frozen=True, kw_only=True):
    """A task for the training thread.

    Each architecture in runtime/training has its kinds in `tasks.py`.
    """

    number: int = 0
    """Rises with each task of a node. The result repeats it."""


class TrainingResult(msgspec.Struct, frozen=True, kw_only=True):
    """A result of the training thread."""

    number: int = 0
    error: str = ""
    """Reason if the task failed. The result is then of this base class."""


class TrainerDone(msgspec.Struct, frozen=True, kw_only=True):
    """The training thread has finished a task."""

    result: TrainingResult
    at_s: float


class Undelivered(msgspec.Struct, frozen=True, kw_only=True):
    """A socket refused a Send: there is no connection, or its queue is full."""

    target: Source
    request_id: int
    at_s: float


class ConnectionChanged(msgspec.Struct, frozen=True, kw_only=True):
    """A connection to a peer or a controller has opened, closed or made progress.

    It makes progress ("moving") while an incomplete message is being transferred.
    """

    source: Source
    change: Literal["opened", "closed", "moving"]
    at_s: float
    peer: bytes = b""
    """Address of the peer or controller."""


class Announced(msgspec.Struct, frozen=True, kw_only=True):
    """These edges are in the device's keyring, or announced on the local network now.

    The device need not trust them.
    """

    addresses: tuple[str, ...]
    at_s: float


class NeighboursNamed(msgspec.Struct, frozen=True, kw_only=True):
    """These devices are the device's neighbours from now on."""

    addresses: Mapping[str, str]
    """Name -> the address at which it lends."""
    at_s: float


class ModelCopied(msgspec.Struct, frozen=True, kw_only=True):
    """A model of a release, which the node has fetched and loaded."""

    key: str
    """Name of the model in jobs and engines (`HostedModel.key`)."""
    manifest: Manifest


class ReleaseLoaded(msgspec.Struct, frozen=True, kw_only=True):
    """A LoadRelease has succeeded or failed."""

    ref: ReleaseRef
    at_s: float
    models: tuple[ModelCopied, ...] = ()
    """Empty on a node with models of its own."""
    policies: dict[str, DevicePolicy] = {}
    """By model; empty on edges and clouds."""
    moved_to: str | None = None
    """Address of the edge that devices should use instead of this one.

    It is None if its service has not moved.
    """
    limits: RequestLimits = DEFAULT_LIMITS
    """The limits of a node that starts with this release."""
    settings: object = None
    """The node's configuration under this release; None if releases do not change it."""
    has_applied_settings: bool = False
    """Whether the node has that configuration now."""
    error: str = ""
    """Why the release has failed.

    A starting device gets the `models` and `policies` that have loaded nonetheless.
    """


class Stop(msgspec.Struct, frozen=True, kw_only=True):
    """The node's process will end: finish what was accepted."""

    at_s: float


class Tick(msgspec.Struct, frozen=True, kw_only=True):
    """Time has passed: carry out what is due."""

    at_s: float
    memory_bytes: int = 0
    """Peak resident set size; 0: not read again.

    The process reads it once a second, so nodes do their slow chores when it is set.
    """
    providers: dict[str, tuple[str, ...]] | None = None
    """`model/variant` -> its execution providers in ONNX Runtime; None: not read again."""
    speeds: dict[str, Speed] | None = None
    """Version of a model -> the node's measured speed; None: not read again."""
    traffic_bytes: int = 0
    """Total bytes exchanged with the upstream nodes and the controller; 0: not read again."""
    condition: Condition | None = None
    """The node's health, as far as the process knows it; None: not read again."""
    is_sick: bool | None = None
    """Whether the machine cannot compute; None: unchanged."""


Event = (
    Received
    | Drained
    | Revoked
    | NeighboursNamed
    | FrontendFull
    | Shed
    | Rejected
    | NotUnderstood
    | Computed
    | ComputedBatch
    | Inspected
    | Coded
    | TrainerDone
    | ReleaseLoaded
    | Undelivered
    | ConnectionChanged
    | Announced
    | Stop
    | Tick
)


class Send(msgspec.Struct, frozen=True, kw_only=True):
    """Send a message through a socket."""

    target: Source
    message: Message
    payload: Payload = NO_PAYLOAD
    peer: bytes = b""
    request_id: int = -1
    """Local id of the request or transfer that the message belongs to; -1 for none.

    Messages that are still on an emulated link are dropped when the client of their request starts
    an episode.
    """
    num_bytes: int = 0
    """Size of a payload for another node, on the wire."""
    sending_s: float = 0.0
    """Estimated transmission time of a payload for a peer."""

    @property
    def frames(self) -> list[Frame]:
        """The encoded message."""
        return seal(self.message, self.payload)


class Run(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Compute a segment: decode its input, run stages [start, stop), and encode the output.

    The range of stages may be empty.
    """

    request_id: int
    model: str
    """`HostedModel.key`."""
    variant: str
    start: int
    stop: int
    exit: int | None
    """Exit whose head follows, if the request ends with this segment."""
    early: tuple[int, ...] = ()
    """Earlier exits at which the request may stop (early exit)."""
    payload: Payload
    codec: str
    """Codec for the tensors of partition point `stop`. Logits are never encoded."""
    slowdown: float
    """The emulated slowdown: the multiple of the reference time that the job takes.

    It is more than 1 on emulated tiers.
    """
    worker: int = 0
    """Index of the worker that computes it."""
    is_alone: bool = True
    """Whether it has several cores to itself. Otherwise it computes with one thread."""
    wants_objects: WantsObjects = False
    """Whether to return a detector's objects in place of its output tensors."""
    wants_map: bool = False
    """The same for a segmenter's class for each pixel."""
    omitted: OmittedOutputs = ()
    has_waited: bool = False
    """Whether it was queued while all workers were busy."""
    scale: float = 1.0
    """Size of the input relative to the typical one (`Manifest.measure_scale`).

    It multiplies the reference time.
    """

    @property
    def rows(self) -> tuple[Run]:
        """The job as a batch of one."""
        return (self,)


class CancelRun(msgspec.Struct, frozen=True):
    """Stop a worker's Run early. It still ends with a Computed."""

    worker: int


class Inspect(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Inspect an input: compute its fingerprint and its thumbnail, as requested.

    With neither, read the header of its image file.
    """

    request_id: int
    payload: Payload
    digest: bool = False
    """Whether to compute a fingerprint."""
    framing: tuple[int, images.Frame] | None = None
    """`Manifest.framing` if the payload is an image file."""
    sketcher: Sketcher | None = None
    """Computes the fingerprint's sketch; None for an exact fingerprint only."""
    thumbnail_side: int = 0
    """Side length of the thumbnail in cells; 0 for no thumbnail."""
    slowdown: float = 1.0
    """The emulated slowdown, a factor on the inspection's time; more than 1 on emulated tiers."""


class CodingJob(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A job of a video codec. Those of one chain are performed in their order."""

    ticket: int
    """Its number, which the result repeats."""
    request_id: int
    chain: str
    """The name of the encoder or decoder."""
    payload: Payload
    slowdown: float = 1.0
    """The emulated slowdown, a factor on the job's time."""


class Encode(CodingJob, frozen=True, kw_only=True):
    """Encode an input as the next packet of a chain."""

    codec: str
    packets: Packets
    """The header of the result, without what only the encoder knows."""
    restarts: bool
    """Whether it must be a key frame."""


class Decode(CodingJob, frozen=True, kw_only=True):
    """Decode the next packets of a chain, and return the input that they stand for."""

    framing: tuple[int, images.Frame]
    """`Manifest.framing`."""


class RunBatch(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Compute two or more runs of one segment as a batch. They have no early exits."""

    rows: tuple[Run, ...]
    fixed_fraction: float
    """The share of one run's time that a batch takes only once (`estimate_batch_s`).

    Only emulated tiers use it.
    """


def fail_job(
    job: Run | RunBatch | Inspect | CodingJob, status: Status, error: str, at_s: float
) -> Computed | ComputedBatch | Inspected | Coded:
    """The result of a job that has failed.

    A request goes on without its inspection, unless its input is to blame.
    """
    times: dict[str, Any] = dict.fromkeys(("started_at_s", "finished_at_s", "at_s"), at_s)
    if isinstance(job, CodingJob):
        return Coded(ticket=job.ticket, fault="unusable", error=error, **times)
    if isinstance(job, Inspect):
        if status == "bad_input":
            return Inspected(request_id=job.request_id, payload=job.payload, error=error, **times)
        return Inspected(request_id=job.request_id, payload=job.payload, is_skipped=True, **times)

    rows = tuple(
        Computed(
            request_id=row.request_id,
            payload=NO_PAYLOAD,
            exit=None,
            error=error,
            status=status,
            worker=row.worker,
            **times,
        )
        for row in job.rows
    )
    return rows[0] if isinstance(job, Run) else ComputedBatch(rows=rows, at_s=at_s)


class LoadRelease(msgspec.Struct, frozen=True, kw_only=True):
    """Fetch a release from the controller, verify it, and make its models and its policy ready."""

    ref: ReleaseRef
    applies_settings: bool = False
    """Whether the node then takes the configuration of this release."""


class CancelLoad(msgspec.Struct, frozen=True, kw_only=True):
    """Ask the last LoadRelease to stop early."""


class KeepLimits(msgspec.Struct, frozen=True):
    """Keep the limits of a Rollout for the node's next start."""

    limits: bytes


class KeepRelease(msgspec.Struct, frozen=True, kw_only=True):
    """Keep a release for the node's next start."""

    ref: ReleaseRef


class DropModel(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Free the memory of the model version with this `HostedModel.key`."""

    key: str


class Connect(msgspec.Struct, frozen=True, kw_only=True):
    """Connect to the edges at these addresses, and disconnect from all others."""

    addresses: frozenset[bytes]
    are_neighbours: bool = False
    """Whether it concerns the neighbours in place of the edges."""


class RestartLinks(msgspec.Struct, frozen=True, kw_only=True):
    """A client starts an episode.

    Emulated links drop the messages of its requests, and follow the traces of the seed.
    """

    client: int
    seed: int
    zero_s: float
    downstream: bytes
    """The peer through which the client sends."""


class CutOff(msgspec.Struct, frozen=True, kw_only=True):
    """Close the connection of this downstream peer."""

    peer: bytes


class Note(msgspec.Struct, frozen=True, kw_only=True):
    """Write a line to the log: a change that the node's operator should know."""

    text: str
    """The event, as a fixed text without variable parts."""
    details: Mapping[str, str | float] = {}
    """The variable fields of the log line, such as the peer, the reason or a count."""
    level: Literal["info", "warning", "error"] = "info"


Instruction = (
    Send
    | RestartLinks
    | Run
    | RunBatch
    | CancelRun
    | Inspect
    | Encode
    | Decode
    | LoadRelease
    | CancelLoad
    | KeepLimits
    | KeepRelease
    | DropModel
    | Connect
    | TrainingTask
    | CutOff
    | Note
)
