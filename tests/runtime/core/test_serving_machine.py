"""Tests of tenants and batching in the nodes' state machines."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import (
    ComputedBatch,
    Drained,
    Instruction,
    Received,
    Run,
    RunBatch,
    fail_job,
)
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.errors import MalformedMessage
from drlctl.runtime.inference.batching import BatchingConfig
from drlctl.runtime.inference.tenancy import ONE_TENANT, TenancyConfig, TenantConfig
from drlctl.runtime.messages import (
    Decision,
    Failure,
    LinkView,
    NodeTelemetry,
    Outcome,
    Pong,
    Result,
    Submit,
    TenantBacklog,
    Work,
)
from drlctl.runtime.node.build import Machine
from drlctl.runtime.transport.frames import from_frames, to_frames
from tests.support.core import machines as make
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    device_of,
    features,
    image,
    open_manifest,
    received,
    runs,
    sent,
    server_of,
    tick,
)

BATCHES = BatchingConfig(max_batch=3)
TWO = TenancyConfig(tenants=(TenantConfig(name="a"), TenantConfig(name="b", max_waiting=1)))


def make_edge(
    tenancy: TenancyConfig = ONE_TENANT,
    batching: BatchingConfig = BATCHES,
    manifest: Manifest | None = None,
) -> Machine:
    """An edge node with a cloud upstream."""
    spec = msgspec.structs.replace(
        make.make_spec("edge", max_waiting=8),
        tenancy=tenancy,
        batching=batching,
        fixed_fractions={"tiny": {"fp32": 0.5}},
        upstream_slowdowns=(1.0,),
    )
    up = Connection(period_s=0.1, timeout_s=1.0)
    edge = server_of(spec, HostedModels([manifest or open_manifest()]), up, Downstream())
    make.hear_from_upstream(edge, 0.6)
    return edge


def work(
    request_id: int,
    at_s: float = 1.0,
    *,
    tenant: str = "",
    given: Decision | None = None,
    budget_s: float = 1.0,
) -> Received:
    """A request for all stages, by default."""
    message = Work(
        request_id=request_id,
        decision=given or decision((0, 3)),
        stage=0,
        budget_s=budget_s,
        tenant=tenant,
    )
    return received(message, [image()], at_s=at_s, peer=b"device")


def batches(out: list[Instruction]) -> list[list[int]]:
    """Request ids of each started batch."""
    return [[row.request_id for row in item.rows] for item in out if isinstance(item, RunBatch)]


def together(request_ids: list[int], started_at_s: float, at_s: float) -> ComputedBatch:
    """The worker's result for a batch."""
    rows = tuple(
        msgspec.structs.replace(
            computed(request_id, started_at_s, at_s, [LOGITS]), batch=len(request_ids)
        )
        for request_id in request_ids
    )
    return ComputedBatch(rows=rows, at_s=at_s)


def failures(out: list[Instruction]) -> list[Failure]:
    """The failures among the sent messages."""
    return [message for message in sent(out, "down") if isinstance(message, Failure)]


def test_what_waits_for_the_same_segment_runs_together() -> None:
    """Requests that wait for the same segment run as a batch, up to the maximum size."""
    edge = make_edge()
    assert [run.request_id for run in runs(edge.handle(work(1)))] == [1]
    for request_id in (2, 3, 4, 5):
        edge.handle(work(request_id))

    assert batches(edge.handle(computed(1, 1.0, 1.1, [LOGITS]))) == [[2, 3, 4]]
    out = edge.handle(together([2, 3, 4], 1.1, 1.2))
    results = [message for message in sent(out, "down") if isinstance(message, Result)]
    assert [(result.request_id, result.spans[0].batch) for result in results] == [
        (2, 3),
        (3, 3),
        (4, 3),
    ]
    assert [result.spans[0].compute_s for result in results] == [pytest.approx(0.1)] * 3
    assert [run.request_id for run in runs(out)] == [5]
    assert (edge.node.counters["batches"], edge.node.counters["batched_requests"]) == (1, 3)


def test_the_rows_of_a_failed_batch_are_retried_alone() -> None:
    edge = make_edge()
    for request_id in (1, 2, 3):
        edge.handle(work(request_id))
    batch, *_ = edge.handle(computed(1, 1.0, 1.1, [LOGITS]))
    (second,) = runs(edge.handle(fail_job(batch, "internal", "NaN", 1.15)))
    out = edge.handle(fail_job(second, "bad_input", "NaN", 1.2))
    assert [(failure.request_id, failure.status) for failure in failures(out)] == [(2, "bad_input")]
    assert [run.request_id for run in runs(out)] == [3]


@pytest.mark.parametrize(
    ("given", "manifest"),
    [
        (Decision(model="tiny", variant="fp32", cuts=(0, 3), exit=1, early_exit=True), None),
        (decision((0, 3)), make.tiny_manifest()),
    ],
    ids=["early-exit", "fixed-axis"],
)
def test_some_never_run_together(given: Decision, manifest: Manifest | None) -> None:
    """Requests with early exits, and segments with a fixed batch axis, run alone."""
    edge = make_edge(manifest=manifest)
    for request_id in (1, 2, 3):
        edge.handle(work(request_id, given=given))
    out = edge.handle(computed(1, 1.0, 1.1, [LOGITS]))
    assert (batches(out), [run.request_id for run in runs(out)]) == ([], [2])


def test_a_held_job_wakes_the_node_by_itself() -> None:
    """A job that waits for a batch starts after its maximum waiting time."""
    edge = make_edge(batching=BatchingConfig(max_batch=3, max_hold_s=0.02))
    assert runs(edge.handle(work(1, 0.61))) == []
    assert edge.next_tick_at_s <= 0.63
    assert [run.request_id for run in runs(edge.handle(tick(0.63)))] == [1]


def test_one_tenant_takes_all() -> None:
    """By default, requests with any tenant name are served, and there are no reports by tenant."""
    edge = make_edge(batching=BatchingConfig())
    assert len(runs(edge.handle(work(1, tenant="anybody")))) == 1
    assert edge.node.collect_telemetry(1.0)[0].tenants == ()


def test_work_goes_up_with_its_tenant() -> None:
    """Work that goes upstream has the tenant's name."""
    edge = make_edge()
    edge.handle(work(1, tenant="a", given=decision((0, 1))))
    features = [np.zeros((1, 4), np.float32)]
    (up,) = sent(edge.handle(computed(1, 1.0, 1.1, features)), "up")
    assert isinstance(up, Work)
    assert up.tenant == "a"


def test_tenants_are_refused_and_reported_by_name() -> None:
    """A full tenant queue and an unknown tenant give different refusals, and reports have each
    tenant's queue.
    """
    edge = make_edge(TWO, BatchingConfig())
    edge.handle(work(1, tenant="b"))
    edge.handle(work(2, tenant="b"))
    assert [
        (failure.request_id, failure.status)
        for failure in failures(edge.handle(work(3, tenant="b")))
    ] == [(3, "overload")]
    assert [
        (failure.request_id, failure.status)
        for failure in failures(edge.handle(work(4, tenant="c")))
    ] == [(4, "bad_input")]
    assert (
        edge.node.counters["refused_tenant_full"],
        edge.node.counters["refused_unknown_tenant"],
    ) == (1, 1)
    lanes = edge.node.collect_telemetry(1.0)[0].tenants
    assert [(lane.tenant, lane.num_waiting) for lane in lanes] == [("a", 0), ("b", 1)]
    assert [lane.backlog_s for lane in lanes] == pytest.approx([0.0, 0.031])


def test_admission_includes_upstream_time() -> None:
    """Admission control includes the compute time of upstream nodes, as soon as they report it."""
    edge = make_edge(batching=BatchingConfig())
    assert failures(edge.handle(work(1, given=decision((0, 1)), budget_s=0.025))) == []
    edge.handle(
        received(
            Pong(sequence=0, nodes=(NodeTelemetry(tier="cloud", slowdown=1.0),)),
            at_s=1.0,
            source="up",
        )
    )
    edge.handle(computed(1, 1.0, 1.01, [features()]))
    assert [
        failure.status
        for failure in failures(edge.handle(work(2, 1.01, given=decision((0, 1)), budget_s=0.025)))
    ] == ["deadline"]


@pytest.mark.parametrize(
    ("cuts", "remainder_s"),
    [((1, 2), 1.5 * 0.01 + 2 * 0.011 + 0.05), ((0, 3), 1.5 * 0.031 + 0.01), ((3, 3), 0.0)],
)
def test_the_least_time_upstream_by_hand(cuts: tuple[int, int], remainder_s: float) -> None:
    """It consists of link delays in both directions and computing."""
    device = make.make_device(
        spec=msgspec.structs.replace(make.make_spec("device"), upstream_slowdowns=(1.0, 2.0))
    )
    nodes = (NodeTelemetry(tier="edge", slowdown=1.5), NodeTelemetry(tier="cloud", slowdown=1.0))
    wan = LinkView(rate_bytes_per_s=1e6, delay_s=0.02, outstanding_bytes=0.0, age_s=0.0)
    device.node.peers.up.resume(Pong(sequence=0, nodes=nodes, links=(wan,)), 0.01, 1.0)
    device.handle(make.submit(1, 1.0, decision(cuts)))
    assert device.requests[1].first.estimate.remainder_s == pytest.approx(remainder_s)


def test_telemetry_of_tenants_passes_through() -> None:
    """Reports by tenant are passed downstream."""
    edge = make_edge()
    lanes = (TenantBacklog(tenant="a", num_waiting=1, backlog_s=0.1),)
    edge.handle(
        received(
            Pong(sequence=0, nodes=(NodeTelemetry(tier="cloud", tenants=lanes),)),
            at_s=1.0,
            source="up",
        )
    )
    assert edge.node.collect_telemetry(1.0)[1].tenants == lanes


def make_sharing_device() -> DeviceMachine:
    """A device with two tenants, at most four requests in flight, and batches of up to three."""
    plain = make.make_device(upstream=False)
    spec = msgspec.structs.replace(
        plain.node.spec,
        tenancy=TenancyConfig(tenants=(TenantConfig(name="a"), TenantConfig(name="b"))),
        batching=BATCHES,
        fixed_fractions={"tiny": {"fp32": 0.5}},
    )
    return device_of(
        spec,
        HostedModels([open_manifest()]),
        None,
        max_in_flight=4,
        decision_budget_s=0.02,
        compute_power=make.ComputePower(busy_watts=5.0, idle_watts=3.0),
        radio_power=make.RadioPower(slope_watts_per_byte_per_s=0.0, base_watts=0.0),
    )


def submit(request_id: int, tenant: str) -> Received:
    """A request with a device-only decision."""
    message = Submit(
        request_id=request_id,
        model="tiny",
        deadline_s=1.0,
        decision=decision((3, 3)),
        tenant=tenant,
    )
    return received(message, [image()], at_s=1.0)


def outcome(out: list[Instruction], request_id: int) -> Outcome:
    """The outcome of this request."""
    (found,) = [
        message
        for message in sent(out, "down")
        if isinstance(message, Outcome) and message.request_id == request_id
    ]
    return found


def test_a_tenant_cannot_fill_the_device() -> None:
    """Each tenant has its share of the requests in flight, and unknown tenants are refused."""
    device = make_sharing_device()
    device.handle(submit(1, "a"))
    device.handle(submit(2, "a"))
    refused = outcome(device.handle(submit(3, "a")), 3)
    assert (refused.status, refused.tenant) == ("overload", "a")
    assert outcome(device.handle(submit(4, "c")), 4).status == "bad_input"
    assert sent(device.handle(submit(5, "b")), "down") == []


def test_rows_of_a_batch_share_its_energy() -> None:
    """Each request of a batch has the batch's whole time, and an equal share of its energy."""
    device = make_sharing_device()
    for request_id, tenant in ((1, "a"), (2, "a"), (3, "b")):
        device.handle(submit(request_id, tenant))
    assert batches(device.handle(computed(1, 1.0, 1.1, [LOGITS]))) == [[3, 2]]
    ended = outcome(device.handle(together([3, 2], 1.1, 1.2)), 3)
    assert (ended.status, ended.tenant, ended.batch) == ("ok", "b", (2, 0, 0))
    assert ended.breakdown.compute_s[0] == pytest.approx(0.1)
    assert ended.energy_joules == pytest.approx(0.5 * 0.1 * 2.0)
    assert ended.breakdown.total_s() == pytest.approx(ended.latency_s)


def test_names_of_tenants_are_bounded() -> None:
    """Tenant names above 128 characters are refused."""
    with pytest.raises(ValueError, match="128 characters"):
        Submit(request_id=1, model="m", deadline_s=1.0, tenant="x" * 129)
    with pytest.raises(MalformedMessage, match=r"128.*tenant"):
        from_frames(
            to_frames(
                Work(
                    request_id=1, decision=decision((0, 3)), stage=0, budget_s=1.0, tenant="x" * 129
                )
            )
        )


@pytest.mark.parametrize(("cores", "expected"), [(1, [[1, 2, 3]]), (2, [[1, 2], [3, 4]])])
def test_requests_that_arrive_together_form_a_batch_for_each_idle_core(
    cores: int, expected: list[list[int]]
) -> None:
    edge = make_edge()
    edge.node.configure(msgspec.structs.replace(edge.node.spec, cores=cores))
    for request_id in (1, 2, 3, 4):
        assert edge.handle(msgspec.structs.replace(work(request_id), may_wait=True)) == []
    assert batches(edge.handle(Drained(at_s=1.0))) == expected
    assert "unexpected" not in edge.node.counters


def test_a_device_starts_the_jobs_of_waiting_requests_with_its_next_event() -> None:
    device = make.make_device()
    event = make.submit(1, 1.0, decision((3, 3)))
    assert device.handle(msgspec.structs.replace(event, may_wait=True)) == []
    assert len(make.runs(device.handle(Drained(at_s=1.0)))) == 1


def test_runs_of_a_batch_carry_their_own_codec() -> None:
    """Requests with different codecs can run in one batch."""
    edge = make_edge()
    plain = decision((0, 1))
    for request_id, codec in ((1, "identity"), (2, "identity"), (3, "fp16")):
        given = msgspec.structs.replace(plain, codec=codec)
        message = Work(request_id=request_id, decision=given, stage=0, budget_s=1.0)
        edge.handle(
            Received(
                source="down",
                message=message,
                payload=make.pack([image()], codec),
                num_bytes=9,
                at_s=1.0,
                peer=b"device",
            )
        )

    out = edge.handle(computed(1, 1.0, 1.1, [np.zeros((1, 4), np.float32)]))
    (batch,) = [item for item in out if isinstance(item, RunBatch)]
    assert [row.codec for row in batch.rows] == ["identity", "fp16"]
    assert all(isinstance(row, Run) for row in batch.rows)
