"""The state of a request on one node, and the breakdown of its latency."""

from __future__ import annotations

from dataclasses import dataclass

from drlctl.runtime.artifacts.segments import Segment
from drlctl.runtime.inference.cache import Fingerprint, Question
from drlctl.runtime.inference.filter import FilterResult
from drlctl.runtime.messages import Breakdown, DecidedBy, Decision, Observation, Reused, Span, Tier
from drlctl.runtime.protocol.reuse.streams import StreamName
from drlctl.runtime.transport.codecs.payload import Payload

NOTHING = Payload()


@dataclass(slots=True)
class Handover:
    """A request's transfer to a neighbour. Times are those of the clock of the node that offloaded it."""

    neighbour: bytes
    begun_at_s: float
    sent_bytes: int
    ended_at_s: float = 0.0
    """When the answer arrived or the work was taken back; 0 before that."""
    returned_bytes: int = 0
    span: Span | None = None
    """The neighbour's durations; None if the work was taken back."""

    @property
    def link_s(self) -> float:
        """Time on the link in both directions, or until the work was taken back."""
        return max(0.0, self.ended_at_s - self.begun_at_s - (self.span.dwell_s if self.span is not None else 0.0))


@dataclass(slots=True)
class Task:
    """An unfinished request on this node. Times are those of the node's own clock."""

    request_id: int
    """Its local id."""
    peer: bytes
    arrived_at_s: float
    expires_at_s: float
    payload: Payload = NOTHING
    decision: Decision | None = None
    started_at_s: float = 0.0
    """When its computation started here; 0 before that."""
    rows: int = 1
    """Size of the batch that started."""
    computed_at_s: float = 0.0
    codec_s: float = 0.0
    """Part of the computation: decoding and encoding."""
    handed_at_s: float = 0.0
    """When the work was handed to the upward link; 0 before that."""
    handed_to: bytes = b""
    """Name of the connection that got it. A device may have changed its edge since."""
    answered_at_s: float = 0.0
    """When the answer arrived from above."""
    ready_at_s: float = 0.0
    """When it was ready to be computed here: after its arrival, decision, inspection and loading."""
    sent_bytes: int = 0
    returned_bytes: int = 0
    sending_s: float = 0.0
    tenant: str = ""
    batch: int = 0
    """Size of the batch that it was computed in here; 0 if nothing was computed."""
    upstream_spans: tuple[Span, ...] = ()
    fresh: bool = False
    """Whether caches and filters are skipped for it."""
    inspected_at_s: float = 0.0
    """When the inspection of its input was done; 0 without one."""
    inspect_s: float = 0.0
    """Duration of the inspection itself."""
    fingerprint: Fingerprint | None = None
    question: Question | None = None
    """The question that was looked up in the cache; None without a look-up."""
    reused: Reused = "no"
    reused_at: Tier | None = None
    segments: tuple[Segment, ...] = ()
    """Segments that must stay in memory for it; empty before loading, after computing, and on nodes with all models in memory."""
    wanted_at_s: float = 0.0
    """When it started to wait for segments; 0 if they were in memory."""
    loaded_at_s: float = 0.0
    """When they were in memory."""
    handed_over: bool = False
    """Whether it came from a neighbour. It is then not offloaded again."""
    client: int = 0
    """The peer's number of the client whose request it is."""
    handover: Handover | None = None
    """Its transfer to a neighbour, at most one."""

    @property
    def beside(self) -> bool:
        """Whether a neighbour has it now."""
        return self.handover is not None and not self.handover.ended_at_s

    @property
    def reuse_s(self) -> float:
        """Inspection of the input, waiting for it included."""
        return self.inspected_at_s - self.arrived_at_s if self.inspected_at_s else 0.0

    @property
    def load_s(self) -> float:
        """Waiting for segments to be in memory. Loading takes host time, also on emulated tiers."""
        return self.loaded_at_s - self.wanted_at_s if self.loaded_at_s else 0.0

    @property
    def queue_s(self) -> float:
        """Waiting for the worker."""
        return max(0.0, self.started_at_s - self.ready_at_s) if self.started_at_s else 0.0

    @property
    def compute_s(self) -> float:
        """Computation, emulated slowness included."""
        return max(0.0, self.computed_at_s - self.started_at_s - self.codec_s) if self.computed_at_s else 0.0

    @property
    def upstream_s(self) -> float:
        """From handing the work to the upward link until the answer was back."""
        return self.answered_at_s - self.handed_at_s if self.answered_at_s else 0.0

    def whereabouts(self, tier: Tier) -> str:
        """Its current place on a node of this tier, for error messages."""
        if self.beside:
            return f"while a neighbour of the {tier} computed it"
        if self.handed_at_s:
            return f"while the nodes above the {tier} computed it"
        if self.started_at_s:
            return f"on the {tier}"
        return f"while it waited on the {tier}" + (" for its model" if self.wanted_at_s and not self.loaded_at_s else "")

    def span(self, at_s: float) -> Span:
        """The durations on this node if it answers now, with those of a neighbour that computed the request."""
        own = Span(
            queue_s=self.queue_s,
            compute_s=self.compute_s,
            codec_s=self.codec_s,
            dwell_s=at_s - self.arrived_at_s,
            upstream_s=self.upstream_s,
            sent_bytes=self.sent_bytes,
            returned_bytes=self.returned_bytes,
            reuse_s=self.reuse_s,
            batch=self.batch,
            load_s=self.load_s,
        )
        return own if self.handover is None else joined(own, self.handover)


def joined(own: Span, handover: Handover) -> Span:
    """The span of a tier in which two nodes handled a request. Its parts still add up to the first node's dwell."""
    theirs = handover.span if handover.span is not None else Span()
    return Span(
        queue_s=own.queue_s + theirs.queue_s,
        compute_s=own.compute_s + theirs.compute_s,
        codec_s=own.codec_s + theirs.codec_s,
        dwell_s=own.dwell_s,
        upstream_s=own.upstream_s + theirs.upstream_s,
        sent_bytes=own.sent_bytes + theirs.sent_bytes,
        returned_bytes=own.returned_bytes + theirs.returned_bytes,
        reuse_s=own.reuse_s + theirs.reuse_s,
        batch=own.batch + theirs.batch,  # one of them is 0
        load_s=own.load_s + theirs.load_s,
        handover_s=handover.link_s,
        handover_bytes=(handover.sent_bytes, handover.returned_bytes),
        handed_over=handover.span is not None,
    )


@dataclass(slots=True)
class DeviceTask(Task):
    """An unfinished request on the device, with its origin and its decision."""

    model: str = ""
    waited_s: float = 0.0
    """Its delay at arrival, relative to the intended time."""
    deadline_s: float = 0.0
    observation: Observation | None = None
    """The observation for its first decision; None if the client decides."""
    asked_at_s: float = 0.0
    decided_at_s: float = 0.0
    decided_by: DecidedBy = "nobody"
    exit: int | None = None
    """Exit that answered."""
    uplink_bytes: int = 0
    """Expected size of the message on the uplink; 0 if there is none."""
    wan_bytes: int = 0
    computes_on: tuple[bool, bool, bool] = (False, False, False)
    """Per tier, whether its decision gives the tier something to compute."""
    above_s: tuple[float, ...] = ()
    """Expected time of its computations on edge and cloud; empty if it does not leave the device."""
    file_bytes: int = 0
    """Size of the input if it is a picture file; 0 if it is tensors."""
    max_similarity: float = 1.0
    """As in Observation; the smaller of the limits of the request and of its tenant."""
    input: Payload = NOTHING
    """Its input, if the device may decide it again after the loss of a tier."""
    num_losses: int = 0
    """How often it was lost with a tier above."""
    client_decision: Decision | None = None
    """The client's own decision."""
    with_output: bool = False
    """Whether the client wants the exit's output tensor."""
    stream: StreamName | None = None
    """Set if the input is a frame of a stream."""
    filter_result: FilterResult | None = None
    """FilterResult of the frame filter."""
    difficulty: tuple[float, ...] = ()
    """As in Observation."""
    radio_joules: float = 0.0
    """Marginal energy of its transfers (runtime/energy/radio.py), and of computations for a decision that a lost tier ended."""

    def begin_again(self) -> None:
        """Forget the present decision and what was done for it."""
        self.payload, self.decision, self.upstream_spans, self.segments, self.above_s = self.input, None, (), (), ()
        self.started_at_s = self.computed_at_s = self.codec_s = self.handed_at_s = self.answered_at_s = 0.0
        self.wanted_at_s = self.loaded_at_s = 0.0
        self.rows, self.batch = 1, 0


def breakdown_of(task: DeviceTask, at_s: float) -> Breakdown:
    """Divide the latency of a request into parts that do not overlap.

    Other hosts report only durations. The time on a link is the wait for the answer minus the dwell of the node that answered.
    For a failed request, parts that it did not reach are 0.
    """
    edge = task.upstream_spans[0] if task.upstream_spans else Span()
    cloud = task.upstream_spans[1] if len(task.upstream_spans) > 1 else Span()
    marks = _device_marks(task, at_s)
    return Breakdown(
        client_s=task.waited_s,
        preprocess_s=marks["preprocess"],
        decision_s=marks["decision"],
        queue_s=(marks["queue"], edge.queue_s, cloud.queue_s),
        compute_s=(max(0.0, marks["compute"] - task.codec_s), edge.compute_s, cloud.compute_s),
        codec_s=(task.codec_s, edge.codec_s, cloud.codec_s),
        serialise_s=(
            marks["serialise"],
            _rest_s(edge),
            _rest_s(cloud),
        ),
        transfer_s=(marks["upstream"] - edge.dwell_s, edge.upstream_s - cloud.dwell_s),
        postprocess_s=marks["postprocess"],
        reuse_s=(task.reuse_s, edge.reuse_s, cloud.reuse_s),
        handover_s=edge.handover_s,
        load_s=(marks["load"], edge.load_s, cloud.load_s),
    )


def _rest_s(span: Span) -> float:
    """The part of a node's dwell outside all other parts: handling messages."""
    known_s = span.queue_s + span.compute_s + span.codec_s + span.upstream_s + span.reuse_s + span.load_s + span.handover_s
    return span.dwell_s - known_s


def _device_marks(task: DeviceTask, at_s: float) -> dict[str, float]:
    """The device's own intervals in order. Each ends where the next one begins."""
    instants = [("reuse", task.inspected_at_s)] if task.inspected_at_s else []
    instants += [("preprocess", task.asked_at_s), ("decision", task.decided_at_s)]
    if task.wanted_at_s:
        instants.append(("load", task.loaded_at_s))
    if task.started_at_s:
        instants += [("queue", task.started_at_s), ("compute", task.computed_at_s)]
    elif not task.handed_at_s and (task.loaded_at_s or not task.wanted_at_s):
        instants.append(("queue", 0.0))  # it ended while it waited
    if task.handed_at_s:
        instants += [("serialise", task.handed_at_s), ("upstream", task.answered_at_s)]
    instants.append(("postprocess", at_s))
    marks = dict.fromkeys(("reuse", "preprocess", "decision", "load", "queue", "compute", "serialise", "upstream", "postprocess"), 0.0)
    previous_s = task.arrived_at_s
    for name, instant_s in instants:
        end_s = instant_s if instant_s else at_s  # the request ended within this part
        marks[name] = end_s - previous_s
        previous_s = end_s
    return marks
