"""Tests of requests that a server refuses or fails, and of what a device knows of those on their way."""

from __future__ import annotations

import math

import pytest
from msgspec.structs import replace

from drlctl.runtime.inference.tenancy import TenancyConfig
from drlctl.runtime.messages import Ack, Decision, Failure, NodeTelemetry, Observation, Pong, Result, Span, Status
from drlctl.runtime.node.device.machine import DeviceMachine
from drlctl.runtime.node.device.waiting import MAX_WAITING
from drlctl.runtime.protocol.events import ComputedBatch, ConnectionChanged, Instruction
from tests.runtime.node.device.test_hedging import ON_DEVICE, TO_EDGE, outcome_in
from tests.runtime.node.device.test_policies import FixedPolicy
from tests.runtime.protocol_helpers import (
    LOGITS,
    computed,
    decision,
    make_device,
    make_identity,
    pass_time,
    received,
    runs,
    sent,
    submit,
    tick,
)


def offload(observation: Observation) -> Decision:
    return TO_EDGE if observation.nodes[1].reachable else ON_DEVICE


def answer(device: DeviceMachine, request_id: int, status: Status | None, at_s: float) -> list[Instruction]:
    """The edge's answer.  None: logits that are not finite."""
    if status not in ("ok", None):
        return device.handle(received(Failure(request_id=request_id, status=status, message=""), at_s=at_s, source="up"))
    result = Result(request_id=request_id, exit=1, spans=(Span(),))
    return device.handle(received(result, [LOGITS if status else LOGITS * math.nan], at_s=at_s, source="up"))


@pytest.mark.parametrize("status", ["overload", "deadline", "internal", None])
def test_the_device_computes_what_the_edge_does_not_answer(status: Status | None) -> None:
    device = make_device(fallback=offload)
    device.handle(submit(1, 1.0))
    (run,) = runs(answer(device, 1, status, 1.01))
    outcome = outcome_in(device.handle(computed(run.request_id, 1.01, 1.05, [LOGITS])))
    assert (outcome.status, outcome.first_decision, outcome.decision) == ("ok", TO_EDGE, ON_DEVICE)
    assert outcome.breakdown.total_s() == pytest.approx(0.05)
    assert device.node.pipeline.usage.get_usage("").num_requests == 0


@pytest.mark.parametrize(("given", "status", "at_s"), [(TO_EDGE, "overload", 1.01), (None, "bad_input", 1.01), (None, "overload", 1.19)])
def test_a_clients_decision_a_bad_input_and_a_late_refusal_are_final(given: Decision | None, status: Status, at_s: float) -> None:
    device = make_device(fallback=offload)
    device.handle(submit(1, 1.0, given, deadline_s=0.2))
    device.handle(received(Pong(sequence=1, nodes=(NodeTelemetry(tier="edge"),)), at_s=1.0, source="up"))
    assert outcome_in(answer(device, 1, status, at_s)).status == status


@pytest.mark.parametrize(
    ("status", "own_factor", "is_avoided"), [("internal", 1, True), (None, 1, True), ("overload", 1, False), (None, math.nan, False)]
)
def test_only_a_faulty_edge_is_avoided_until_it_answers_a_probe(status: Status | None, own_factor: float, is_avoided: bool) -> None:
    """A busy edge is not faulty, nor is one whose invalid answers the device gets too."""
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
    device = make_device(fallback=lambda seen: TO_EDGE if seen.nodes[1].backlog_s < seen.deadline_s else decision((0, 0)))
    device.handle(received(Pong(sequence=1, nodes=(NodeTelemetry(tier="edge"), NodeTelemetry(tier="cloud"))), at_s=0.9, source="up"))
    for request_id in range(4):
        out = device.handle(submit(request_id, 1.0, deadline_s=0.02))
        (work,) = sent(answer(device, request_id, None, 1.0) if request_id < 3 else out, "up")
        assert work.decision.cuts == (0, 0)
        result = Result(request_id=request_id, exit=1, spans=(Span(), Span()))
        assert outcome_in(device.handle(received(result, [LOGITS], at_s=1.0, source="up"))).status == "ok"


@pytest.mark.parametrize(
    ("given", "then", "status"), [(None, TO_EDGE, "ok"), (None, ON_DEVICE, "deadline"), (ON_DEVICE, TO_EDGE, "overload")]
)
def test_a_request_that_waited_too_long_for_the_device_is_decided_again(given: Decision | None, then: Decision, status: Status) -> None:
    """It stays on the device if its policy or its client wants that."""
    device = make_device(fallback=lambda seen: ON_DEVICE if seen.deadline_s > 0.1 else then)
    (run,) = runs(device.handle(submit(1, 1.0)))
    assert not device.handle(submit(2, 1.0, given, deadline_s=0.2))
    out = device.handle(computed(run.request_id, 1.0, 1.18, [LOGITS]))
    out += answer(device, 2, "ok", 1.19)
    assert {outcome.request_id: outcome.status for outcome in sent(out, "down")} == {1: "ok", 2: status}
    assert device.node.pipeline.usage.get_usage("").num_requests == 0


def test_an_idle_device_tries_a_refused_request_without_a_reserve() -> None:
    """It needs 31 ms, and has 35."""
    device = make_device(fallback=offload)
    device.handle(submit(1, 1.0, deadline_s=0.2))
    device.handle(received(Pong(sequence=1, nodes=(NodeTelemetry(tier="edge"),)), at_s=1.0, source="up"))
    device.requests[1].hedge_at_s = math.inf
    assert runs(answer(device, 1, "overload", 1.165))


def test_the_policy_sees_that_the_device_is_slower_than_it_reports() -> None:
    """A job of 31 ms took twice as long, so the pace is 1.2 with a deviation of a fifth."""
    seen: list[Observation] = []
    device = make_device(fallback=lambda observation: seen.append(observation) or ON_DEVICE)
    (run,) = runs(device.handle(submit(1, 1.0)))
    device.handle(computed(run.request_id, 1.0, 1.062, [LOGITS]))
    device.handle(submit(2, 1.1))
    device.handle(submit(3, 1.16))
    idle_s, overrun_s = (observation.nodes[0].backlog_s for observation in seen[1:])
    assert idle_s == pytest.approx((1.2 * 1.2 - 1) * 0.031)
    assert overrun_s == pytest.approx(idle_s + 1.2 * 0.2 * 0.031)


def test_without_a_recent_pace_only_an_idle_device_accepts_what_seems_too_late() -> None:
    device = make_device()
    assert runs(device.handle(submit(1, 1.0, ON_DEVICE, deadline_s=0.02)))
    assert outcome_in(device.handle(submit(2, 1.0, ON_DEVICE, deadline_s=0.05))).status == "overload"


def make_device_in_a_burst() -> tuple[DeviceMachine, list[Instruction]]:
    """The edge has requests 1 and 2, and refuses request 3, for which the device is too slow.  Its deadline is at 1.02 s."""
    device = make_device(fallback=offload, max_in_flight=16)
    device.handle(received(Pong(sequence=1, nodes=(NodeTelemetry(tier="edge"),)), at_s=0.9, source="up"))
    for request_id in (1, 2):
        device.handle(submit(request_id, 1.0))
    assert sent(device.handle(submit(3, 1.0, deadline_s=0.02)), "up")
    return device, answer(device, 3, "overload", 1.0)


@pytest.mark.parametrize("status", ["ok", "overload"])
def test_a_refused_request_is_sent_once_more_when_the_edge_runs_out_of_work(status: Status) -> None:
    device, out = make_device_in_a_burst()
    assert not out + device.handle(received(Pong(sequence=1, nodes=(NodeTelemetry(tier="edge"),)), at_s=1.001, source="up"))
    (work,) = sent(answer(device, 1, "ok", 1.005), "up")
    assert (work.request_id, work.budget_s) == (3, pytest.approx(0.015))
    outcome = outcome_in(answer(device, 3, status, 1.01))
    assert (outcome.status, outcome.breakdown.total_s()) == (status, pytest.approx(0.01))
    assert device.node.pipeline.usage.get_usage("").num_requests == 1


def test_a_refusal_comes_before_the_deadline_if_the_edge_stays_busy() -> None:
    device, _ = make_device_in_a_burst()
    outcome = outcome_in(pass_time(device, 1.0, 1.03))
    assert (outcome.status, outcome.decision, outcome.latency_s) == ("overload", TO_EDGE, pytest.approx(0.018))
    assert device.node.pipeline.usage.get_usage("").num_requests == 2


def test_a_refused_request_is_not_sent_again_while_the_edge_has_the_work_of_others() -> None:
    device, _ = make_device_in_a_burst()
    out = device.handle(received(Pong(sequence=1, nodes=(NodeTelemetry(tier="edge", backlog_s=0.5),)), at_s=1.001, source="up"))
    out += answer(device, 1, "ok", 1.002) + answer(device, 2, "ok", 1.003)
    assert not sent(out, "up")
    assert outcome_in(pass_time(device, 1.003, 1.03)).status == "overload"


def make_full_device(*above: NodeTelemetry) -> tuple[DeviceMachine, FixedPolicy]:
    """The device and its edge each have three requests of 31 ms.  So neither has room for one with a deadline of up to 0.18 s."""
    policy = FixedPolicy("a", TO_EDGE)
    identity = replace(make_identity("device"), slowdowns_above=(1.0, 1.0))
    device = make_device(policy=policy, controller=True, max_in_flight=100, identity=identity)
    device.handle(received(Pong(sequence=1, nodes=(NodeTelemetry(tier="edge", pace=1.0), *above)), at_s=0.9, source="up"))
    for request_id, given in enumerate([TO_EDGE] * 3 + [ON_DEVICE] * 3):
        device.handle(submit(request_id, 1.0, given))
    return device, policy


@pytest.mark.parametrize(("ended", "released"), [("on the edge", 10), ("alone", 11), ("in a batch", 11)])
def test_room_on_a_server_is_for_the_most_urgent_request_and_on_the_device_for_the_least(ended: str, released: int) -> None:
    device, policy = make_full_device()
    assert not device.handle(submit(10, 1.0, deadline_s=0.16)) + device.handle(submit(11, 1.0, deadline_s=0.18))
    assert policy.seen is None
    if ended == "on the edge":
        answer(device, 0, "ok", 1.001)
    else:
        policy.decision = ON_DEVICE
        row = computed(3, 1.0, 1.016, [LOGITS])
        device.handle(row if ended == "alone" else ComputedBatch(rows=(row,), at_s=row.at_s))
    assert [request_id for request_id in (10, 11) if device.requests[request_id].task.decision] == [released]


def test_a_request_without_room_costs_no_decision_and_counts_against_its_policy() -> None:
    device, policy = make_full_device()
    device.handle(submit(10, 1.0, deadline_s=0.15))
    out = pass_time(device, 1.0, 1.14)
    outcome = outcome_in(out)
    assert (outcome.status, outcome.decided_by, policy.seen) == ("overload", "nobody", None)
    assert outcome.breakdown.total_s() == pytest.approx(0.135)
    device.decider.report_at(1.14)
    (report,) = sent(device.handle(tick(1.14)), "controller")
    assert report.origins_by_id[10].digest == policy.digest
    assert device.node.pipeline.usage.get_usage("").num_requests == 6


def test_a_request_does_not_wait_beside_an_idle_cloud() -> None:
    device, policy = make_full_device(NodeTelemetry(tier="cloud", pace=1.0))
    policy.decision = decision((0, 0))
    assert sent(device.handle(submit(10, 1.0, deadline_s=0.15)), "up")


def test_a_request_does_not_wait_if_idle_machines_would_be_too_slow() -> None:
    device, _ = make_full_device()
    assert outcome_in(device.handle(submit(10, 1.0, deadline_s=0.02))).status == "deadline"


def test_a_full_waiting_room_refuses_at_once() -> None:
    device, _ = make_full_device()
    out = [each for index in range(MAX_WAITING + 1) for each in device.handle(submit(10 + index, 1.0, deadline_s=0.06))]
    assert (outcome_in(out).request_id, outcome_in(out).status) == (10 + MAX_WAITING, "overload")


def make_cut_off_device(at_s: float) -> tuple[DeviceMachine, list[Instruction]]:
    """A device that has lost its edge, and has time for only the first of two requests.  The instructions are those of the second."""
    device = make_device(fallback=offload)
    device.handle(ConnectionChanged(source="up", change="closed", at_s=0.9))
    assert runs(device.handle(submit(1, at_s)))
    return device, device.handle(submit(2, at_s, deadline_s=0.03))


def test_a_request_waits_for_the_end_of_an_outage() -> None:
    device, out = make_cut_off_device(1.0)
    assert not out
    (work,) = sent(device.handle(received(Pong(sequence=1, nodes=(NodeTelemetry(tier="edge"),)), at_s=1.005, source="up")), "up")
    assert work.budget_s == pytest.approx(0.025)
    assert outcome_in(answer(device, 2, "ok", 1.02)).breakdown.total_s() == pytest.approx(0.02)


def test_a_waiting_request_is_refused_before_its_deadline_and_at_once_in_a_long_outage() -> None:
    device, _ = make_cut_off_device(1.0)
    outcome = outcome_in(pass_time(device, 1.0, 1.1))
    assert (outcome.status, outcome.latency_s) == ("overload", pytest.approx(0.027))
    assert outcome_in(make_cut_off_device(40.0)[1]).status == "deadline"


def test_in_an_outage_an_idle_device_tries_whether_it_has_become_faster() -> None:
    device = make_device(fallback=offload)
    device.node.scheduler.pace.assume(4.0)
    device.handle(ConnectionChanged(source="up", change="closed", at_s=0.9))
    assert runs(device.handle(submit(1, 1.0, deadline_s=0.1)))


def test_a_short_deadline_does_not_wait_behind_a_longer_one() -> None:
    device, _ = make_cut_off_device(1.0)
    device.handle(submit(3, 1.0, deadline_s=0.01))
    outcome = outcome_in(pass_time(device, 1.0, 1.012))
    assert (outcome.request_id, outcome.status, outcome.latency_s) == (3, "overload", pytest.approx(0.009))


def test_without_admission_control_the_device_queues_every_request_in_an_outage() -> None:
    device = make_device(fallback=offload, identity=replace(make_identity("device"), tenancy=TenancyConfig(admission=False)))
    device.handle(ConnectionChanged(source="up", change="closed", at_s=0.9))
    for request_id in (1, 2):
        device.handle(submit(request_id, 1.0, deadline_s=0.03))
    assert device.node.scheduler.num_waiting == 1


def make_watched_device() -> tuple[DeviceMachine, list[Observation]]:
    seen: list[Observation] = []
    device = make_device(fallback=lambda observation: seen.append(observation) or TO_EDGE)
    device.handle(received(Pong(sequence=1, nodes=(NodeTelemetry(tier="edge", backlog_s=0.25, pace=1.0),)), at_s=0.9, source="up"))
    return device, seen


def test_a_request_on_its_way_counts_in_the_backlog_until_the_edge_reports_it() -> None:
    """The edge has no other users, so it has done 0.1 s of its backlog since its report."""
    device, seen = make_watched_device()
    device.handle(submit(1, 1.0))
    device.handle(submit(2, 1.0))
    device.handle(received(Ack(request_id=1, queue=(0.1, 1)), at_s=1.01, source="up"))
    device.handle(submit(3, 1.01))
    assert [each.nodes[1].backlog_s for each in seen] == pytest.approx([0.15, 0.15 + 0.031, 0.1 + 0.031])


def test_a_large_answer_measures_the_way_down() -> None:
    """It comes 0.3 s after the acknowledgement, of which the edge has used 0.1 s."""
    device, seen = make_watched_device()
    device.handle(submit(1, 1.0))
    device.handle(received(Ack(request_id=1, queue=(0.0, 0)), at_s=1.01, source="up"))
    result = received(Result(request_id=1, exit=1, spans=(Span(dwell_s=0.1),)), [LOGITS], at_s=1.31, source="up")
    device.handle(replace(result, num_bytes=2_000_000))
    device.handle(submit(2, 1.4))
    assert [each.links[0].expect_answer_s(1_000_000) for each in seen] == pytest.approx([0.0, 0.1])
