"""One example of every message type."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.keys.keyring import Holder
from drlctl.runtime.messages import (
    Ack,
    Breakdown,
    Call,
    CanaryTurn,
    Cancel,
    Chunk,
    ChunkQuery,
    Confirmation,
    Contribution,
    ControllerReport,
    Decided,
    Decision,
    DeviceCall,
    DeviceReply,
    DeviceReport,
    DevicesQuery,
    DevicesReport,
    Enrolment,
    EpisodeStarted,
    Failure,
    FitInvite,
    FitJob,
    FitQuery,
    FitReady,
    FitReport,
    FitStart,
    FitStop,
    FrigateReport,
    Gossip,
    JobView,
    Join,
    JoinQuery,
    KeyBook,
    KeyPair,
    KeyShares,
    Leaving,
    LinkView,
    ManifestFound,
    ManifestQuery,
    Masking,
    MaskKeys,
    Membership,
    MembershipQuery,
    Message,
    NetworkSpec,
    NodeReport,
    NodeTelemetry,
    NodeView,
    NotHere,
    Observation,
    Offer,
    OfferQuery,
    Outcome,
    PartTaken,
    PeerState,
    Ping,
    Place,
    Pong,
    Receipt,
    Refused,
    ReleaseRef,
    ReleaseView,
    Reply,
    Result,
    ResumeEpisode,
    Revealed,
    Rollout,
    Round,
    RoundRecord,
    Scores,
    ServerPlace,
    SetTau,
    Span,
    SplitStep,
    StartEpisode,
    StatusQuery,
    StatusReport,
    Submit,
    Survivors,
    Tally,
    TauSpec,
    TenantBacklog,
    TensorPart,
    TensorSpec,
    UpdateHeader,
    Upload,
    Wanted,
    Weights,
    WeightsQuery,
    Work,
)
from drlctl.runtime.messages.verdict import DeviceTime, ServerTime, SloVerdict, VerdictSummary
from drlctl.runtime.node.features.reports import summarise_outcome

DECISION = Decision(model="m", variant="int8", cuts=(1, 3), exit=1)
NODE = NodeView(backlog_s=0.1, num_waiting=1, num_own=2, age_s=0.05)
LINK = LinkView(rate_bytes_per_s=1e6, delay_s=0.01, outstanding_bytes=10.0, age_s=0.2)
VIEW = JobView(
    num_rounds=3,
    tau=5,
    num_steps=4,
    since_s=0.6,
    last_round_s=0.9,
    loss=1.0,
    loss_drop=0.25,
    outstanding_bytes=7.0,
    tau_due=True,
)
IMAGE = np.arange(16, dtype=np.uint8).reshape(1, 1, 4, 4)
FLOATS = np.linspace(-1, 1, 6, dtype=np.float32).reshape(2, 3)
JOB = FitJob(
    name="j",
    network=NetworkSpec(factory="m:f", arguments={"width": 3}),
    tau=TauSpec(rule="adaptive"),
)
ROUND = RoundRecord(
    round=1, tau=5, at_s=1.0, clients=("a",), loss=0.5, compute_s=0.1, transfer_s=0.2, waiting_s=0.3
)
KEYS = KeyPair(seal=bytes(32), mask=bytes(range(32)))
HEADER = UpdateHeader(client="a", round=2, num_examples=10, metrics={"loss": 0.1})


def call(body: object) -> Call:
    return Call(job="j", client="a", id=(b"1234", 2), within_s=10.0, body=body)


def reply(body: object) -> Reply:
    return Reply(job="j", client="a", id=(b"1234", 2), body=body, dwell_s=0.1)


VERDICT = SloVerdict(
    model="tiny",
    slo_s=0.5,
    is_emulated=False,
    input_bytes=40_000,
    is_input_assumed=False,
    rate_per_s=2.0,
    uplink_bytes_per_s=1e6,
    full_model=DeviceTime("", 0.6, 1.7),
    servers=(ServerTime("edge", "usable", 0.08, 1e5),),
    outage="variant",
    fallback=DeviceTime("int8", 0.3, 3.3, 0.95),
)
CASES: list[tuple[Message, list[np.ndarray]]] = [
    (Submit(request_id=1, model="m", deadline_s=0.3), [IMAGE]),
    (Submit(request_id=1, model="m", deadline_s=0.3, decision=DECISION, waited_s=0.001), [IMAGE]),
    (
        Observation(
            request_id=1,
            model="m",
            at_s=1.0,
            deadline_s=0.3,
            num_in_flight=2,
            arrival_rate_per_s=9.0,
            nodes=(NODE, NODE, NODE),
            links=(LINK, LINK),
            job=VIEW,
        ),
        [],
    ),
    (Decided(request_id=1, decision=DECISION), []),
    (Refused(request_id=1, message="draining"), []),
    (Work(request_id=1, decision=DECISION, stage=1, budget_s=0.2), [FLOATS, IMAGE]),
    (Work(request_id=1, decision=DECISION, stage=1, budget_s=0.2, tenant="quiet"), [FLOATS]),
    (
        Pong(
            sequence=5,
            nodes=(
                NodeTelemetry(
                    tier="edge", tenants=(TenantBacklog(tenant="a", num_waiting=1, backlog_s=0.1),)
                ),
            ),
        ),
        [],
    ),
    (Ack(request_id=1), []),
    (Cancel(request_id=1, client=2), []),
    (Confirmation(request_id=1, latency_s=0.2), []),
    (Submit(request_id=1, model="m", deadline_s=0.3, confirms=True, clock=7, sent_at_s=9.5), []),
    (
        Result(request_id=1, exit=1, spans=(), receipt=Receipt(-1.0, 0.1, 2, 1.5, ((1, 0.2),))),
        [FLOATS],
    ),
    (ManifestQuery(request_id=1, model="m"), []),
    (ManifestFound(request_id=1), []),
    (FrigateReport(request_id=1, num_lost=3, num_local=20), []),
    (ChunkQuery(sha256="0a" * 32, offset=65536), []),
    (Chunk(sha256="0a" * 32, offset=65536, num_bytes=65552), [IMAGE.reshape(16)]),
    (NotHere(sha256="0a" * 32), []),
    (Result(request_id=1, exit=1, spans=(Span(queue_s=0.1), Span(dwell_s=0.2, batch=2))), [FLOATS]),
    (Failure(request_id=1, status="overload", message="full"), []),
    (
        Outcome(
            request_id=1,
            status="ok",
            decision=DECISION,
            breakdown=Breakdown(decision_s=0.1),
            latency_s=0.1,
        ),
        [],
    ),
    (
        DeviceReport(
            name="d",
            emulated=False,
            nodes=(),
            links=(LINK,),
            ended=(summarise_outcome(1, Outcome(request_id=1, status="ok")),),
        ),
        [],
    ),
    (
        Rollout(
            present=ReleaseRef(number=1, sha256="0a" * 32, num_bytes=9, max_drift=2.0),
            turn=CanaryTurn(number=1, is_candidates=True),
        ),
        [],
    ),
    (NodeReport(name="edge", tier="edge", release=ReleaseView(present=1, held=(1, 2))), []),
    (JoinQuery(request_id=1, name="pi", key="0a" * 32, proof="0b" * 64), []),
    (
        DeviceCall(request_id=1, device="pi", caller=7, has_more=True),
        [np.arange(4, dtype=np.uint8)],
    ),
    (DeviceReply(request_id=1, error="it has lost the episode"), []),
    (MembershipQuery(request_id=1, place=Place(hosts=("10.0.0.2",), port=7000), is_exact=True), []),
    (
        Membership(
            name="pi",
            tier="device",
            allowed=(Holder(name="box", key="0a" * 32, roles=("edge",)),),
            upstreams=(ServerPlace(key="0a" * 32, place=Place(port=7000)),),
        ),
        [],
    ),
    (Ping(sequence=5), []),
    (Ping(sequence=5, sender="device"), []),
    (Pong(sequence=5, nodes=(NodeTelemetry(tier="edge", backlog_s=0.1),), links=(LINK,)), []),
    (Pong(sequence=5, nodes=(NodeTelemetry(tier="edge", is_sick=True),)), []),
    (ResumeEpisode(seed=3, elapsed_s=2.5, client=1), []),
    (StartEpisode(seed=3, starts_in_s=0.5, decides=True), []),
    (EpisodeStarted(seed=3), []),
    (StatusQuery(request_id=1), []),
    (
        StatusReport(
            request_id=1,
            name="e",
            tier="edge",
            pid=1,
            emulated=True,
            telemetry=(),
            links=(LINK,),
            counters={"x": 1},
            models=("m",),
        ),
        [],
    ),
    (
        ControllerReport(
            request_id=1,
            pid=1,
            stopping=False,
            decisions={"policy/policy": 1},
            verdicts=(VerdictSummary("d", VERDICT, 2),),
        ),
        [],
    ),
    (FitStart(request_id=1, job=JOB, role="root", clients=("a", "b")), []),
    (FitReady(request_id=1, num_examples=10, num_parameters=1000), []),
    (FitQuery(request_id=1, job="j", since_round=3), []),
    (
        FitReport(
            request_id=1, job="j", phase="training", round=1, tau=5, joined=("a",), records=(ROUND,)
        ),
        [],
    ),
    (FitStop(request_id=1, job="j"), []),
    (SetTau(job="j", tau=5), []),
    (Join(job="j", client="a", num_examples=10), []),
    (call(Round(round=2, tau=5, num_rounds=1, loss=0.5, sealed={1: b""})), [FLOATS]),
    (reply(Contribution(header=HEADER, parameters=b"\x92", estimate=(0.1, 0.2))), [IMAGE, FLOATS]),
    (Gossip(request_id=1, job="j", client="a", target="b", weight=0.5), [FLOATS]),
    (PeerState(request_id=1, job="j", client="a", weight=0.5, header=HEADER), [FLOATS]),
    (Reply(job="j", client="a", id=(b"1234", 2), error="out of memory"), []),
    (FitInvite(request_id=1, job="j", terms=b"\x80", key="ab", signature="cd"), []),
    (
        Enrolment(
            job="j",
            client="a",
            ready=FitReady(request_id=0, num_examples=3, num_parameters=2, classes=b"\xa0"),
        ),
        [],
    ),
    (reply(Contribution(scores=Scores({"a": Tally(num_correct=1, num_examples=4, loss=0.5)}))), []),
    (WeightsQuery(request_id=1, job="j"), []),
    (Weights(request_id=1, job="j"), [FLOATS, FLOATS]),
    (
        TensorPart(
            job="j", transfer=1, number=0, tensors=(TensorSpec(shape=(9,), dtype="float32"),)
        ),
        [np.arange(4, dtype=np.uint8)],
    ),
    (PartTaken(job="j", transfer=1), []),
    (Leaving(), []),
    (OfferQuery(request_id=1, used_by="a"), []),
    (
        Offer(
            request_id=1,
            name="e",
            instance="1",
            models={"m": "v"},
            load=Pong(sequence=0, nodes=()),
            moved_to="tcp://b:1",
        ),
        [],
    ),
    (DevicesQuery(request_id=1), []),
    (DevicesReport(request_id=1, num_devices=1, devices=("a",)), []),
    (call(Wanted(first=300)), []),
    (reply(Upload(joules=0.5)), [IMAGE, np.arange(2)]),
    (reply(SplitStep(round=2, step=3, leg="logit_gradients", tau=5, loss=0.5)), [FLOATS]),
    (call(Masking(round=2, number=1, num_clients=3, threshold=3, weight=1.0)), []),
    (reply(MaskKeys(keys=KEYS)), []),
    (call(KeyBook(round=2, keys={1: KEYS, 3: KEYS})), []),
    (reply(KeyShares(sealed={3: b"\x01\xff"})), []),
    (call(Survivors(round=2, numbers=(1, 3))), []),
    (reply(Revealed(mask_keys={3: b"\x00"}, own_seeds={1: b"\x07"})), []),
]
