"""Tests of a request's further attempts, when a server is overdue, refuses it or fails."""

from __future__ import annotations

import math
from typing import Any

import pytest
from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.core.device.backups import list_backup_decisions
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import CancelRun, ConnectionChanged, Instruction, Run, Tick
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.core.reserve import Rung, choose_risk_at_s, choose_rung
from drlctl.runtime.messages import (
    Cancel,
    Decision,
    Failure,
    NodeTelemetry,
    Observation,
    Pin,
    Pong,
    Result,
    Span,
    Speed,
    Status,
    Work,
)
from drlctl.runtime.messages.health import Condition
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.site.site_config import read_limits
from tests.support.core.devices import FixedPolicy, outcome_in
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    make_device,
    make_spec,
    pass_time,
    received,
    runs,
    sent,
    submit,
    tick,
    tiny_manifest,
)
from tests.support.core.parts import list_work, report_speed
from tests.support.policies.lossy import INT8, OWN

TO_EDGE, ON_DEVICE = decision((0, 3)), decision((3, 3))
DEADLINE_S = 0.5
HEDGE_AT_S = (1.25 + 0.031 + 1.5 - 1.25 * 0.031) / 2
"""The edge has reported a backlog of 0.25 s, and each machine needs 31 ms."""


def overdue() -> tuple[DeviceMachine, Run]:
    """A device that has sent a request at 1 s, and has begun to compute it too."""
    device = make_device(fallback=lambda _: TO_EDGE)
    device.handle(submit(1, 1.0, deadline_s=DEADLINE_S))
    assert not runs(pass_time(device, 1.0, HEDGE_AT_S - 0.001))
    (run,) = runs(pass_time(device, HEDGE_AT_S - 0.001, HEDGE_AT_S + 0.001))
    assert (run.start, run.stop) == (0, 3)
    return device, run


def result(device: DeviceMachine, at_s: float, attempt: int = 0) -> list[Instruction]:
    return device.handle(
        received(
            Result(request_id=1, attempt=attempt, exit=1, spans=(Span(dwell_s=0.3),)),
            [LOGITS],
            at_s=at_s,
            source="up",
        )
    )


def test_an_input_that_has_crashed_a_worker_ends_its_hedge() -> None:
    device, _ = overdue()
    out = device.handle(
        received(
            Failure(request_id=1, status="bad_input", message="crashed"), at_s=1.38, source="up"
        )
    )
    assert outcome_in(out).status == "bad_input"
    assert CancelRun(0) in out


def test_the_devices_answer_counts_if_it_is_first() -> None:
    device, run = overdue()
    out = device.handle(computed(run.request_id, HEDGE_AT_S, 1.4, [LOGITS]))
    assert (sent(out, "up"), device.node.counters["overdue"]) == ([Cancel(request_id=1)], 1)
    outcome = outcome_in(out)
    assert (outcome.status, outcome.decision, outcome.latency_s) == (
        "ok",
        ON_DEVICE,
        pytest.approx(0.4),
    )
    assert outcome.link_bytes[0] > 0
    assert not sent(result(device, 1.41), "down")


def test_the_overdue_answer_counts_if_it_is_first_and_both_cost_energy() -> None:
    plain = make_device(fallback=lambda _: TO_EDGE)
    plain.handle(submit(1, 1.0, deadline_s=DEADLINE_S))
    sending_joules = outcome_in(result(plain, 1.1)).energy_joules
    device, run = overdue()
    outcome = outcome_in(result(device, 1.39))
    assert (outcome.status, outcome.decision, outcome.latency_s) == (
        "ok",
        TO_EDGE,
        pytest.approx(0.39),
    )
    assert outcome.breakdown.total_s() == pytest.approx(0.39)
    assert outcome.energy_joules == pytest.approx(sending_joules + 2.0 * (1.39 - HEDGE_AT_S))
    assert not sent(device.handle(computed(run.request_id, HEDGE_AT_S, 1.4, [LOGITS])), "down")
    assert not device.requests
    assert device.node.pipeline.usage.get_usage("").num_requests == 0


def test_the_overdue_answer_takes_a_waiting_backup_out_of_the_backlog() -> None:
    device = make_device(fallback=lambda _: TO_EDGE)
    device.handle(submit(1, 1.0, deadline_s=DEADLINE_S))
    device.handle(submit(2, HEDGE_AT_S - 0.001, ON_DEVICE))
    pass_time(device, HEDGE_AT_S, HEDGE_AT_S + 0.001)
    assert device.node.scheduler.queue.num_waiting == 1
    result(device, HEDGE_AT_S + 0.002)
    assert device.node.scheduler.queue.num_waiting == 0


def test_the_overdue_answer_stops_the_backup_whose_time_tells_no_slowdown() -> None:
    device, run = overdue()
    assert CancelRun(run.worker) in result(device, HEDGE_AT_S + 0.002)
    device.handle(
        replace(computed(run.request_id, HEDGE_AT_S, HEDGE_AT_S + 0.003, []), error="stopped")
    )
    assert device.node.scheduler.capacities.find_first().slowdown.last == 1
    assert runs(device.handle(submit(2, 1.4, ON_DEVICE)))


@pytest.mark.parametrize("status", ["overload", "deadline", "peer_lost", "internal", None])
def test_nothing_from_upstream_ends_the_devices_computation(status: Status | None) -> None:
    device, run = overdue()
    closed = ConnectionChanged(source="up", change="closed", at_s=1.38)
    out = device.handle(
        received(Failure(request_id=1, status=status, message=""), at_s=1.38, source="up")
        if status
        else closed
    )
    assert not sent(out, "down")
    assert not runs(out)
    assert (
        outcome_in(device.handle(computed(run.request_id, HEDGE_AT_S, 1.4, [LOGITS]))).status
        == "ok"
    )


def test_a_broken_answer_from_upstream_does_not_end_the_devices_computation() -> None:
    device, run = overdue()
    broken = received(
        Result(request_id=1, exit=1, spans=(Span(dwell_s=0.3),)),
        [LOGITS * math.nan],
        at_s=1.38,
        source="up",
    )
    assert not sent(device.handle(broken), "down")
    assert (
        outcome_in(device.handle(computed(run.request_id, HEDGE_AT_S, 1.4, [LOGITS]))).status
        == "ok"
    )


def test_a_clients_own_decision_is_kept() -> None:
    device = make_device()
    device.handle(submit(1, 1.0, TO_EDGE, DEADLINE_S))
    out = pass_time(device, 1.0, 1.55)
    assert not runs(out)
    assert outcome_in(out).status == "deadline"


def test_the_device_does_not_begin_before_the_response_is_overdue() -> None:
    assert choose_risk_at_s(0.2, 0.16, 1.0, is_doubtful=False, at_s=0.0) == pytest.approx(0.5)
    assert choose_risk_at_s(0.81, 0.16, 1.0, is_doubtful=False, at_s=0.0) > 1.0


def test_backups_get_faster_and_less_accurate_within_a_limit() -> None:
    manifest = tiny_manifest()
    full = replace(manifest.variants["fp32"], accuracy={"validation": (0.5, 0.9)})
    fast = replace(full, stage_reference_s=(0.004,) * 3, accuracy={"validation": (0.6, 0.8)})
    useless = replace(full, accuracy={"validation": (0.5, 0.85)})
    backups = list_backup_decisions(
        replace(manifest, variants={"fp32": full, "int8": fast, "robust": useless})
    )
    assert [(each.variant, each.exit) for each in backups] == [("fp32", 1), ("int8", 1)]
    assert [
        choose_rung([Rung(0.3), Rung(0.1)], wait_s, left_s)
        for wait_s, left_s in ((0, 0.6), (0.01, 0.6), (0, 0.1))
    ] == [0, 1, 1]


def test_a_backup_that_fails_leaves_the_request_waiting() -> None:
    device, run = overdue()
    assert not sent(
        device.handle(replace(computed(run.request_id, HEDGE_AT_S, 1.38, []), error="no memory")),
        "down",
    )
    outcome = outcome_in(result(device, 1.39))
    assert (outcome.status, outcome.decision) == ("ok", TO_EDGE)


def test_after_a_failed_backup_the_deadline_still_holds() -> None:
    device, run = overdue()
    device.handle(replace(computed(run.request_id, HEDGE_AT_S, 1.38, []), error="no memory"))
    assert outcome_in(pass_time(device, 1.38, 1.5)).status == "deadline"


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_late_response_does_not_answer_a_later_request_with_the_same_id(
    *,
    is_answered: bool,
) -> None:
    device, run = overdue()
    outcome_in(
        device.handle(computed(run.request_id, HEDGE_AT_S, 1.4, [LOGITS]))
        if is_answered
        else pass_time(device, 1.38, 1.5)
    )
    (work,) = sent(device.handle(submit(1, 1.51, deadline_s=DEADLINE_S)), "up")
    assert isinstance(work, Work)
    assert not sent(result(device, 1.52), "down")
    assert outcome_in(result(device, 1.53, work.attempt)).status == "ok"


def report_idle(device: DeviceMachine) -> None:
    """Edge and cloud report that they are idle, and ten times as fast as the device."""
    nodes = (NodeTelemetry(tier="edge", slowdown=0.1), NodeTelemetry(tier="cloud", slowdown=0.1))
    device.handle(received(Pong(sequence=1, nodes=nodes), at_s=0.9, source="up"))


def offload(observation: Observation) -> Decision:
    edge = observation.nodes[1]
    return TO_EDGE if edge.reachable and edge.backlog_s < observation.deadline_s else ON_DEVICE


def answer(
    device: DeviceMachine, request_id: int, status: Status | None, at_s: float
) -> list[Instruction]:
    """The edge's response. None: logits that are not finite."""
    if status not in ("ok", None):
        return device.handle(
            received(
                Failure(request_id=request_id, status=status, message=""), at_s=at_s, source="up"
            )
        )
    result = Result(request_id=request_id, exit=1, spans=(Span(),))
    return device.handle(
        received(result, [LOGITS if status else LOGITS * math.nan], at_s=at_s, source="up")
    )


@pytest.mark.parametrize("status", ["overload", "deadline", "internal", None])
def test_the_device_computes_what_the_edge_does_not_answer(status: Status | None) -> None:
    device = make_device(fallback=offload)
    device.handle(submit(1, 1.0))
    (run,) = runs(answer(device, 1, status, 1.01))
    outcome = outcome_in(device.handle(computed(run.request_id, 1.01, 1.05, [LOGITS])))
    assert (outcome.status, outcome.first_decision, outcome.decision) == ("ok", TO_EDGE, ON_DEVICE)
    assert outcome.breakdown.total_s() == pytest.approx(0.05)
    assert device.node.pipeline.usage.get_usage("").num_requests == 0


@pytest.mark.parametrize(
    ("given", "status", "at_s"),
    [(TO_EDGE, "overload", 1.01), (None, "bad_input", 1.01), (None, "overload", 1.19)],
)
def test_a_clients_decision_a_bad_input_and_a_late_refusal_are_final(
    given: Decision | None, status: Status, at_s: float
) -> None:
    device = make_device(fallback=offload)
    report_idle(device)
    device.handle(submit(1, 1.0, given, deadline_s=0.2))
    assert outcome_in(answer(device, 1, status, at_s)).status == status


@pytest.mark.parametrize(
    ("status", "own_factor", "is_avoided"),
    [("internal", 1, True), (None, 1, True), ("overload", 1, False), (None, math.nan, False)],
)
def test_only_a_faulty_edge_is_avoided_until_it_answers_a_probe(
    status: Status | None, own_factor: float, *, is_avoided: bool
) -> None:
    """A busy edge is not faulty, nor is one whose invalid responses the device gets too."""
    device = make_device(fallback=offload)
    for request_id in range(3):
        at_s = 1 + 0.05 * request_id
        device.handle(submit(request_id, at_s))
        (run,) = runs(answer(device, request_id, status, at_s))
        device.handle(computed(run.request_id, at_s, at_s + 0.03, [LOGITS * own_factor]))
    assert bool(runs(device.handle(submit(3, 1.15)))) == is_avoided
    for request_id in (4, 5):
        assert sent(device.handle(submit(request_id, 1.25)), "up")
        assert outcome_in(answer(device, request_id, "ok", 1.25)).status == "ok"


def test_the_cloud_behind_a_failing_edge_answers_for_a_device_that_is_too_slow() -> None:
    """After three failures, requests go there at once."""
    device = make_device(
        fallback=lambda seen: (
            TO_EDGE if seen.nodes[1].backlog_s < seen.deadline_s else decision((0, 0))
        )
    )
    report_idle(device)
    for request_id in range(4):
        out = device.handle(submit(request_id, 1.0, deadline_s=0.02))
        (work,) = sent(answer(device, request_id, None, 1.0) if request_id < 3 else out, "up")
        assert work.decision.cuts == (0, 0)
        result = Result(request_id=request_id, exit=1, spans=(Span(), Span()))
        assert (
            outcome_in(device.handle(received(result, [LOGITS], at_s=1.0, source="up"))).status
            == "ok"
        )


def test_an_idle_device_tries_a_refused_request_without_a_reserve() -> None:
    """It needs 31 ms, and has 35."""
    device = make_device(fallback=offload)
    report_idle(device)
    device.handle(submit(1, 1.0, deadline_s=0.2))
    assert runs(answer(device, 1, "overload", 1.165))


def test_the_policy_sees_that_the_device_is_slower_than_it_reports() -> None:
    """A job of 31 ms took twice as long, so the slowdown is 1.2 with a deviation of a fifth."""
    seen: list[Observation] = []
    device = make_device(fallback=lambda observation: seen.append(observation) or ON_DEVICE)
    (run,) = runs(device.handle(submit(1, 1.0)))
    device.handle(computed(run.request_id, 1.0, 1.062, [LOGITS]))
    device.handle(submit(2, 1.1))
    device.handle(submit(3, 1.16))
    idle_s, overrun_s = (observation.nodes[0].backlog_s for observation in seen[1:])
    assert idle_s == pytest.approx((1.2 * 1.2 - 1) * 0.031)
    assert overrun_s == pytest.approx(idle_s + 1.2 * 0.2 * 0.031)


def test_without_a_recent_slowdown_an_idle_device_tries_what_seems_too_late() -> None:
    assert runs(make_device().handle(submit(1, 1.0, ON_DEVICE, deadline_s=0.02)))


def test_encoded_outputs_fail_only_the_attempt_that_they_belong_to() -> None:
    device = make_device(fallback=offload)
    device.handle(submit(1, 1.0))
    for attempt, num_backups in ((7, 0), (0, 1)):
        event = received(
            Result(request_id=1, attempt=attempt, exit=1, spans=()), at_s=1.01, source="up"
        )
        assert (
            len(runs(device.handle(replace(event, payload=pack([LOGITS], "identity+zstd")))))
            == num_backups
        )


@pytest.mark.parametrize(
    ("status", "next_cuts", "has_backup"),
    [("overload", (1, 3), False), ("overload", (3, 3), True), ("internal", (1, 3), True)],
)
def test_a_late_partitioned_request_does_not_block_the_next_ones(
    status: Status, next_cuts: tuple[int, int], *, has_backup: bool
) -> None:
    device = make_device(fallback=lambda _: decision((1, 3)))
    (run,) = runs(device.handle(submit(1, 1.0, deadline_s=2.0)))
    assert sent(
        device.handle(replace(computed(run.request_id, 1.0, 1.01, [LOGITS]), exit=None)), "up"
    )
    assert runs(device.handle(submit(2, 1.011, decision(next_cuts), deadline_s=2.0)))
    device.handle(
        received(Failure(request_id=1, status=status, message=""), at_s=1.012, source="up")
    )
    assert device.node.scheduler.queue.num_waiting == has_backup


def test_the_timeout_of_a_pinned_request_counts_from_its_arrival() -> None:
    """The last of these requests waits 0.2 s for a credit, so it has 0.1 s left for the edge."""
    pinned = replace(TO_EDGE, pin=Pin(backup=("fp32", 1), timeout_s=0.3))
    device = make_device(fallback=lambda _: pinned, max_in_flight=100)
    last = 1
    while list_work(device.handle(submit(last, 1.0, deadline_s=2.0))):
        last += 1
    pass_time(device, 1.0, 1.2)

    out: list[Instruction] = []
    for request_id in range(1, last):
        response = Result(request_id=request_id, exit=1, spans=(Span(),))
        out += device.handle(received(response, [LOGITS], at_s=1.2, source="up"))
    assert [work.request_id for work in list_work(out)] == [last]
    assert not runs(pass_time(device, 1.2, 1.29))
    assert runs(pass_time(device, 1.29, 1.31))


def fail_locally(device: DeviceMachine, request_id: int, **fields: float) -> list[Instruction]:
    (run,) = runs(device.handle(submit(request_id, 1.0, **fields)))
    return device.handle(
        replace(computed(run.request_id, 1.0, 1.0, []), error="the provider has failed")
    )


def test_a_failed_local_attempt_goes_to_a_server() -> None:
    device = make_device(fallback=lambda _: ON_DEVICE)
    (work,) = sent(fail_locally(device, 1), "up")
    assert work.decision == TO_EDGE
    assert outcome_in(result(device, 1.4)).status == "ok"


def test_a_failed_local_attempt_keeps_its_privacy_limit() -> None:
    out = fail_locally(make_device(fallback=lambda _: ON_DEVICE), 1, max_similarity=0.5)
    assert not sent(out, "up")
    assert outcome_in(out).status == "internal"


def test_inputs_that_fail_everywhere_open_no_circuit_breaker() -> None:
    device = make_device(fallback=lambda _: ON_DEVICE)
    for request_id in range(5):
        fail_locally(device, request_id)
        failure = Failure(request_id=request_id, status="internal", message="failed here too")
        assert (
            outcome_in(device.handle(received(failure, at_s=1.0, source="up"))).status == "internal"
        )
    assert not device.node.peers.upstream.breakers.list_avoided(1.0)


def test_a_request_that_the_cloud_rejects_goes_to_the_edge() -> None:
    slow = make_spec("device", slowdown=100)
    device = make_device(fallback=lambda _: decision((0, 0)), spec=slow)
    device.handle(submit(1, 1.0))
    failure = Failure(request_id=1, status="overload", message="the cloud is full")
    (work,) = sent(device.handle(received(failure, at_s=1.05, source="up")), "up")
    assert work.decision == TO_EDGE


def report_edge(device: DeviceMachine, at_s: float, *, is_sick: bool) -> None:
    nodes = (NodeTelemetry(tier="edge", is_sick=is_sick),)
    device.handle(received(Pong(sequence=1, nodes=nodes), at_s=at_s, source="up"))


def test_a_sick_edge_gets_no_probe_until_it_has_recovered() -> None:
    """The device is too slow for the deadline, so it would try an edge that has merely failed."""
    device = make_device(fallback=offload)
    report_edge(device, 0.9, is_sick=True)
    assert not sent(device.handle(submit(1, 1.0, deadline_s=0.02)), "up")

    report_edge(device, 1.1, is_sick=False)
    assert sent(device.handle(submit(2, 1.1)), "up")


def test_a_failed_local_attempt_skips_a_sick_edge() -> None:
    device = make_device(fallback=lambda _: ON_DEVICE)
    nodes = (NodeTelemetry(tier="edge", is_sick=True), NodeTelemetry(tier="cloud"))
    device.handle(received(Pong(sequence=1, nodes=nodes), at_s=0.9, source="up"))
    (work,) = sent(fail_locally(device, 1), "up")
    assert work.decision.cuts == (0, 0)


@pytest.mark.parametrize("cuts", [(3, 3), (1, 3)])
def test_a_sick_device_offloads_the_whole_request(cuts: tuple[int, int]) -> None:
    device = make_device(fallback=lambda _: decision(cuts))
    device.handle(Tick(at_s=0.95, is_sick=True))
    out = device.handle(submit(1, 1.0))
    assert [work.decision for work in sent(out, "up")] == [TO_EDGE]
    assert not runs(out)


def test_a_sick_device_keeps_its_privacy_limit() -> None:
    device = make_device(fallback=lambda _: ON_DEVICE)
    device.handle(Tick(at_s=0.95, is_sick=True))
    out = fail_locally(device, 1, max_similarity=0.5)
    assert not sent(out, "up")
    assert outcome_in(out).status == "internal"


def test_a_partitioned_request_is_offloaded_if_the_device_falls_sick() -> None:
    device = make_device(fallback=lambda _: decision((1, 3)))
    (run,) = runs(device.handle(submit(1, 1.0)))
    device.handle(Tick(at_s=1.0, is_sick=True))
    out = device.handle(replace(computed(run.request_id, 1.0, 1.0, []), error="cannot compute"))
    assert [work.decision for work in sent(out, "up")] == [TO_EDGE]


@pytest.mark.parametrize(
    ("absent", "has_edge", "fields", "expected"),
    [
        (("fp32",), True, {}, TO_EDGE),
        (("int8",), True, {}, ON_DEVICE),
        (("fp32",), False, {}, INT8),
        (("fp32",), True, {"given": ON_DEVICE}, "bad_input"),
        (("fp32", "int8"), True, {"max_similarity": 0.5}, "overload"),
        (("fp32", "int8"), False, {}, "peer_lost"),
        (("fp32", "int8"), False, {"given": TO_EDGE}, "peer_lost"),
    ],
)
def test_a_variant_that_does_not_fit_the_device_is_replaced(
    absent: tuple[str, ...], fields: dict[str, Any], expected: Decision | str, *, has_edge: bool
) -> None:
    limits = RequestLimits(allowance=Allowance(degrades=True))
    device = make_device(manifest=OWN, limits=limits, fallback=lambda _: ON_DEVICE)
    report_speed(device, Speed(absent=absent))
    if not has_edge:
        device.handle(ConnectionChanged(source="up", change="closed", at_s=0.9))
    out = device.handle(submit(1, 1.0, **fields))
    assert expected == (
        device.requests[1].first.plan.decision if device.requests else outcome_in(out).status
    )


@pytest.mark.parametrize(
    ("max_similarity", "absent", "warns"), [(0.5, ("fp32",), 1), (1, ("fp32",), 0), (0.5, (), 0)]
)
def test_a_device_warns_if_it_can_neither_compute_nor_send(
    max_similarity: float, absent: tuple[str, ...], warns: int
) -> None:
    device = make_device(limits=RequestLimits(tenant_similarities={"a": max_similarity}))
    report_speed(device, Speed(absent=absent))
    device.handle(Tick(at_s=0.7, condition=Condition()))
    assert ("goal" in device.node.condition.faults) == warns


@pytest.mark.parametrize(("status", "has_backup"), [("overload", False), ("internal", True)])
def test_without_hedging_only_an_error_gets_another_attempt(
    status: Status, *, has_backup: bool
) -> None:
    device = make_device(fallback=offload, hedge=False)
    device.handle(submit(1, 1.0))
    assert bool(runs(answer(device, 1, status, 1.01))) == has_backup


@pytest.mark.parametrize(("hedge", "waits"), [(True, True), (False, False)])
def test_only_with_hedging_a_request_waits_for_its_lost_edge(*, hedge: bool, waits: bool) -> None:
    device = make_device(fallback=offload, hedge=hedge, spec=make_spec("device", slowdown=100))
    device.handle(submit(1, 1.0))
    device.handle(ConnectionChanged(source="up", change="closed", at_s=1.01))
    assert bool(device.requests) == waits


@pytest.mark.parametrize(
    ("status", "reason"), [("overload", "refused"), ("peer_lost", "peer_lost")]
)
def test_a_failover_is_attributed_to_the_fallback_with_its_reason(
    status: Status, reason: str
) -> None:
    device = make_device(policy=FixedPolicy("a"))
    device.handle(submit(1, 1.0))
    request = device.requests[1]
    answer(device, 1, status, 1.01)
    outcome = outcome_in(device.handle(computed(1, 1.01, 1.05, [LOGITS])))
    assert (outcome.decided_by, request.reason) == ("fallback", reason)
    assert not request.payload.frames, "the input is freed at once"


def test_a_lost_cloud_is_avoided_at_once_and_the_edge_computes_its_request() -> None:
    device = make_device(
        fallback=lambda _: decision((0, 0)), spec=make_spec("device", slowdown=100)
    )
    device.handle(submit(1, 1.0))
    assert [work.decision for work in list_work(answer(device, 1, "peer_lost", 1.0))] == [TO_EDGE]
    assert device.node.peers.upstream.breakers.list_avoided(1.0) == ["cloud"]


def test_invalid_outputs_for_a_clients_own_decision_open_no_circuit_breaker() -> None:
    device = make_device()
    for request_id in range(3):
        device.handle(submit(request_id, 1.0, TO_EDGE))
        answer(device, request_id, None, 1.0)
    assert not device.node.peers.upstream.breakers.list_avoided(1.0)


@pytest.mark.parametrize(("given", "cuts"), [(ON_DEVICE, (3, 3)), (None, (0, 0))])
def test_a_sick_device_keeps_a_clients_decision_and_one_that_needs_no_worker(
    given: Decision | None, cuts: tuple[int, int]
) -> None:
    device = make_device(fallback=lambda _: decision((0, 0)))
    device.handle(Tick(at_s=0.95, is_sick=True))
    device.handle(submit(1, 1.0, given))
    assert device.requests[1].first.plan.decision.cuts == cuts


def test_a_request_at_risk_pings_a_resting_edge() -> None:
    device = make_device(fallback=lambda _: TO_EDGE)
    device.handle(submit(1, 1.0, deadline_s=DEADLINE_S))
    beat = device.node.peers.up.heartbeat
    beat.next_ping_at_s, beat.lost_at_s = 9.0, math.inf
    assert runs(device.handle(tick(1.4)))
    assert beat.next_ping_at_s == 1.4


def test_a_backup_may_be_degraded_if_little_time_is_left() -> None:
    limits = read_limits("lossy.under_pressure = ['all']")
    device = make_device(manifest=OWN, limits=limits, fallback=offload)
    device.handle(submit(1, 1.0, deadline_s=DEADLINE_S))
    assert [run.variant for run in runs(answer(device, 1, "overload", 1.45))] == ["int8"]
    device.handle(computed(1, 1.45, 1.46, [LOGITS]))
    assert device.ledger.balance.degraded.total == 1
