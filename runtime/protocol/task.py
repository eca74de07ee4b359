"""A task, the state of one request on one node, and the ways in which it can end there."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import msgspec

from drlctl.runtime.inference.cache import Fingerprint, Question
from drlctl.runtime.messages import Decision, Reused, Span, Status, Tier
from drlctl.runtime.messages.common import WantsObjects
from drlctl.runtime.protocol.events import Instruction
from drlctl.runtime.protocol.identity import HostedModel
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload

State = Literal["ready", "inspecting", "deciding", "queued", "computing", "above", "overdue"]
"""What a task waits for. `ready`: nothing. `above`: the answer of the node above.
`overdue`: the answer from above is late, so the device computes the same request too (runtime/node/device/hedging.py)."""
_WHEREABOUTS: dict[State, str] = {
    "computing": "on the {}",
    "above": "while the nodes above the {} computed it",
}


@dataclass(slots=True)
class Task:
    """An unfinished request on this node. Times are those of the node's own clock, and 0 for steps that it has not reached."""

    request_id: int
    """Its local id."""
    hosted: HostedModel
    sender: bytes
    """The client or node that gets the answer."""
    arrived_at_s: float
    expires_at_s: float
    client: int = 0
    """The sender's number of the client whose request it is."""
    attempt: int = 0
    """The `attempt` of its Work message: how often the sender has abandoned a request with the same id."""
    tenant: str = ""
    fresh: bool = False
    """Whether caches and filters are skipped for it."""
    wants_objects: WantsObjects = False
    """Whether it wants a detector's objects in place of the output tensors."""
    payload: Payload = NO_PAYLOAD
    input_bytes: int = 0
    """Size of the payload with which it arrived."""
    decision: Decision | None = None
    """None on a device before the decision."""
    route: bytes | None = None
    """Address of the edge that a device has chosen for it; None: whichever node is above when it is sent."""
    state: State = "ready"

    inspected_at_s: float = 0.0
    inspect_s: float = 0.0
    """Duration of the inspection of its input, without waiting."""
    fingerprint: Fingerprint | None = None
    question: Question | None = None
    """The question that was looked up in the cache; None without a look-up."""
    reused: Reused = "no"
    reused_at: Tier | None = None

    ready_at_s: float = 0.0
    """When it was ready to be computed here: after its arrival, decision and inspection."""
    started_at_s: float = 0.0
    worker: int = 0
    """The worker on which it started."""
    rows: int = 1
    """Size of the batch that started."""
    computed_at_s: float = 0.0
    codec_s: float = 0.0
    """Seconds of the computation that were spent on decoding and encoding."""
    batch: int = 0
    """Size of the batch that it was computed in here; 0 if nothing was computed."""
    unsure: Payload | None = None
    """On a device: the logits of a cascade's first model, which are the answer if the next model gives none in time."""

    handed_at_s: float = 0.0
    """When the work was handed to the upward link."""
    sent_bytes: int = 0
    answered_at_s: float = 0.0
    """When the answer arrived from above."""
    returned_bytes: int = 0
    upstream_spans: tuple[Span, ...] = ()

    @property
    def model(self) -> str:
        """The name of its model."""
        return self.hosted.manifest.model

    @property
    def last_server(self) -> Tier:
        """The tier that answers if its decision sends it up."""
        assert self.decision is not None, "a task is sent after its decision"
        if self.decision.cuts[1] < self.hosted.manifest.end(self.decision):
            return "cloud"
        return "edge"

    @property
    def reuse_s(self) -> float:
        """Seconds from its arrival until its input was inspected, waiting included; 0 without an inspection."""
        if self.inspected_at_s:
            return self.inspected_at_s - self.arrived_at_s
        return 0.0

    def describe_place(self, tier: Tier) -> str:
        """Its current place on a node of this tier, for error messages."""
        return _WHEREABOUTS.get(self.state, "while it waited on the {}").format(tier)

    def make_span(self, at_s: float) -> Span:
        """The durations on this node if it answers now."""
        return Span(
            queue_s=max(0.0, self.started_at_s - self.ready_at_s) if self.started_at_s else 0.0,
            compute_s=max(0.0, self.computed_at_s - self.started_at_s - self.codec_s) if self.computed_at_s else 0.0,
            codec_s=self.codec_s,
            dwell_s=at_s - self.arrived_at_s,
            upstream_s=self.answered_at_s - self.handed_at_s if self.answered_at_s else 0.0,
            sent_bytes=self.sent_bytes,
            returned_bytes=self.returned_bytes,
            reuse_s=self.reuse_s,
            batch=self.batch,
        )

    def begin_again(self, payload: Payload) -> None:
        """Restart the task from this input, and forget the times of the lost decision."""
        self.payload = payload
        self.started_at_s = self.computed_at_s = self.codec_s = self.handed_at_s = self.answered_at_s = 0.0
        self.upstream_spans = ()
        self.reused = "no"
        self.reused_at = None
        self.rows = 1
        self.batch = 0


class Finished(msgspec.Struct, frozen=True):
    """A task has ended with the output of an exit: computed here or by a peer, or found in the cache."""

    task: Task
    logits: Payload
    exit: int


class Failed(msgspec.Struct, frozen=True):
    """A task has ended without a result."""

    task: Task
    status: Status
    message: str


class Lost(msgspec.Struct, frozen=True):
    """A peer, or a device's backup, will not compute the rest of a task. The task waits until its owner continues or ends it."""

    task: Task
    message: str
    status: Status = "peer_lost"
    """The status with which the task ends if no other node computes it."""


Effect = Instruction | Finished | Failed | Lost
"""What a node returns to its owner: instructions for the process, and what happened to tasks."""
