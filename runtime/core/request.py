"""A request on one node, and its attempts.

Times are on the node's own clock, and 0 for steps that were not reached.
"""

from __future__ import annotations

import math
from typing import Literal

import msgspec

from drlctl.runtime.core.events import Inspected
from drlctl.runtime.core.latency import Estimate
from drlctl.runtime.core.node_spec import DEVICE, HostedModel, Plan
from drlctl.runtime.core.streams import Place, StreamFrame
from drlctl.runtime.messages import Span, Status, Tier
from drlctl.runtime.messages.common import OmittedOutputs, Reused, WantsObjects
from drlctl.runtime.messages.video import VideoFault
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload

# The tuning constants are judgements, and do not come from measurements.
PATIENT_FACTOR = 2.0
"""A request may overtake another whose deadline is more than this many times as long.

Overtaking is for different kinds of work, such as a camera beside a batch job. Requests with
similar deadlines are served well by the earliest deadline first.
"""
LONGEST_S = 1e9
"""Longer deadlines are cut to this, so that sums of times stay finite."""


class Response(msgspec.Struct, frozen=True):
    """The outputs of an exit: computed here or upstream, or reused."""

    outputs: Payload
    exit: int
    reused: Reused = "no"
    reused_at: Tier | None = None


class Failed(msgspec.Struct, frozen=True):
    """Why an attempt or a request has no response."""

    status: Status
    message: str
    outputs: Payload = NO_PAYLOAD
    """Outputs that are well-formed, but not finite."""
    video_fault: VideoFault = ""


class Request(msgspec.Struct, eq=False, kw_only=True):
    """An unfinished request."""

    request_id: int
    """Its local id (runtime/messages/common.py)."""
    hosted: HostedModel
    payload: Payload
    stage: int = 0
    """The partition point whose tensors are in `payload`."""
    input_bytes: int = 0
    is_file: bool = False
    """Whether `payload` is an image file, which the node with the first stage decodes."""
    scale: float = 1.0
    """Size of the input relative to the model's typical one."""
    tenant: str = ""
    fresh: bool = False
    """Whether caches and filters are skipped."""
    wants_objects: WantsObjects = False
    """Whether it wants a detector's objects in place of the output tensors."""
    wants_map: bool = False
    """The same for a segmenter's class for each pixel."""
    omitted: OmittedOutputs = ()
    video: StreamFrame | None = None
    """On a device: its place in a stream, if the video codecs can take its input."""
    decoding_s: float = 0.0
    """On a server: the time from its arrival until its packets were decoded."""

    sender: bytes
    """The client or node that gets the response; empty if the node itself has made the request."""
    member: str = ""
    """On a server: the name of the key with which its sender has authenticated.

    It is empty without keys.
    """

    arrived_at_s: float
    deadline_s: float = 0.0
    """The time that its client has given it; 0 if that is unknown."""
    due_at_s: float
    """The deadline by which it is scheduled. For late work, this is the timeout."""
    expires_at_s: float
    """The timeout. It equals `due_at_s` if the deadline is hard."""
    is_late: bool = False
    """Whether it cannot meet its SLO any more, and so gives way to all other work."""
    is_lent: bool = False
    """Whether a device computes it for a neighbour. It is then late work too (device/lender.py)."""
    keeps_place: bool = False
    """Whether requests with earlier deadlines may not overtake it in a queue."""

    inspected: Inspected | None = None
    """The fingerprint and thumbnail of its input, if a hook has asked for them."""
    reuse_s: float = 0.0
    """Time from its arrival until that inspection had ended."""
    attempts: list[Attempt] = msgspec.field(default_factory=list)
    """The attempts that have started. A server makes only one."""

    def overtakes(self, other: Request) -> bool:
        """Whether it is so much more urgent than another request that it need not wait for it."""
        is_more_urgent = 0 < PATIENT_FACTOR * self.deadline_s < other.deadline_s
        if not is_more_urgent or self.is_late or other.keeps_place:
            return False
        return self.tenant == other.tenant and self.member == other.member

    @property
    def yields_to_lent(self) -> bool:
        """Whether it is late work that the node itself has made, such as an audit that can wait."""
        return self.is_late and not self.sender

    @property
    def has_failed_on_device(self) -> bool:
        """Whether the device has failed to compute it.

        If a server fails too, the input is to blame.
        """
        return any(attempt.has_failed_on_device for attempt in self.attempts)

    @property
    def has_typical_input(self) -> bool:
        """Whether the input is an image file, or has the model's usual shapes.

        Sketches and thumbnails are calibrated for such inputs.
        """
        if self.is_file:
            return True
        return self.stage == 0 and self.payload.specs == self.hosted.manifest.inputs


class Attempt(msgspec.Struct, eq=False):
    """One way to compute a request: a decision and a route."""

    request: Request
    plan: Plan
    route: bytes | None = None
    """Address of the first server.

    None stands for the home edge, or the cloud of an edge, whichever that is at the time.
    """
    state: Literal["new", "queued", "computing", "encoding", "upstream", "ended"] = "new"
    end: Response | Failed | None = None
    """Its result. None until it has ended, and if it was cancelled."""
    estimate: Estimate = msgspec.field(default_factory=Estimate)
    is_first_step: bool = False
    """Whether it is the cheap step of a cascade."""

    queued_at_s: float = 0.0
    started_at_s: float = 0.0
    computed_at_s: float = 0.0
    codec_s: float = 0.0
    """Part of the computation that was spent on decoding and encoding."""
    inner_wait_s: float = 0.0
    """The time for which its worker waited inside an accelerator or a backend.

    It counts as queueing.
    """
    batch: int = 0
    """Size of the batch that it was computed in here; 0 if nothing was computed."""
    wasted_s: float = 0.0
    """Its share of the workers' time in jobs that were preempted or have failed, and ran again."""
    num_preempted: int = 0
    """How often urgent requests have preempted it."""
    is_suspect: bool = False
    """Whether its job was stuck, or its batch has failed.

    It then joins no batch, and goes behind other late work.
    """

    video: Place | None = None
    """On a device: its place in the chain of a video codec."""
    num_resent: int = 0
    """How often it was sent again, because its server had no frame for it."""

    sent_at_s: float = 0.0
    sent_to: str = ""
    is_on_neighbour: bool = False
    """Whether `sent_to` is another device."""
    sent_bytes: int = 0
    sending_joules: float = 0.0
    """On a device: the marginal radio energy of sending it (runtime/energy/radio.py)."""
    acknowledged_at_s: float = math.inf
    """When an immediate acknowledgement of its Work would have arrived.

    Later reports of the server include the attempt.
    """
    answered_at_s: float = 0.0
    ended_at_s: float = 0.0
    returned_bytes: int = 0
    upstream_spans: tuple[Span, ...] = ()

    @property
    def has_failed_on_device(self) -> bool:
        """Whether the device has tried to compute all of it, and failed.

        A refusal does not count.
        """
        return isinstance(self.end, Failed) and self.computed_at_s > 0 and self.plan.top == DEVICE
