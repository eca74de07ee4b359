"""Tests of requests that a device computes itself while the answer from above is overdue."""

from __future__ import annotations

import math

import pytest
from msgspec.structs import replace

from drlctl.runtime.messages import Failure, Outcome, Result, Span, Status, Work
from drlctl.runtime.node.device.failover import choose_backup, choose_hedge_at_s, list_backup_decisions
from drlctl.runtime.node.device.machine import DeviceMachine
from drlctl.runtime.protocol.events import CancelRun, ConnectionChanged, Instruction, Run
from tests.runtime.protocol_helpers import LOGITS, computed, decision, make_device, pass_time, received, runs, sent, submit, tiny_manifest

TO_EDGE, ON_DEVICE = decision((0, 3)), decision((3, 3))
DEADLINE_S = 0.5
HEDGE_AT_S = (1.25 + 1.5 - 1.25 * 0.031) / 2
"""The edge has reported a backlog of 0.25 s, and the device needs 31 ms."""


def outcome_in(out: list[Instruction]) -> Outcome:
    (outcome,) = sent(out, "down")
    assert isinstance(outcome, Outcome)
    return outcome


def overdue() -> tuple[DeviceMachine, Run]:
    """A device that has sent a request at 1 s, and has begun to compute it too."""
    device = make_device(fallback=lambda _: TO_EDGE)
    device.handle(submit(1, 1.0, deadline_s=DEADLINE_S))
    assert not runs(pass_time(device, 1.0, HEDGE_AT_S - 0.001))
    (run,) = runs(pass_time(device, HEDGE_AT_S - 0.001, HEDGE_AT_S + 0.001))
    assert (run.start, run.stop, device.node.counters["overdue"]) == (0, 3, 1)
    return device, run


def result(device: DeviceMachine, at_s: float, attempt: int = 0) -> list[Instruction]:
    return device.handle(
        received(Result(request_id=1, attempt=attempt, exit=1, spans=(Span(dwell_s=0.3),)), [LOGITS], at_s=at_s, source="up")
    )


def test_the_devices_answer_counts_if_it_is_first() -> None:
    device, run = overdue()
    outcome = outcome_in(device.handle(computed(run.request_id, HEDGE_AT_S, 1.4, [LOGITS])))
    assert (outcome.status, outcome.decision, outcome.latency_s) == ("ok", ON_DEVICE, pytest.approx(0.4))
    assert outcome.link_bytes[0] > 0
    assert not sent(result(device, 1.41), "down")


def test_the_overdue_answer_counts_if_it_is_first_and_both_cost_energy() -> None:
    plain = make_device(fallback=lambda _: TO_EDGE)
    plain.handle(submit(1, 1.0, deadline_s=DEADLINE_S))
    sending_joules = outcome_in(result(plain, 1.1)).energy_joules
    device, run = overdue()
    outcome = outcome_in(result(device, 1.38))
    assert (outcome.status, outcome.decision, outcome.latency_s) == ("ok", TO_EDGE, pytest.approx(0.38))
    assert outcome.breakdown.total_s() == pytest.approx(0.38)
    assert outcome.energy_joules == pytest.approx(sending_joules + 2.0 * (1.38 - HEDGE_AT_S))
    assert not sent(device.handle(computed(run.request_id, HEDGE_AT_S, 1.4, [LOGITS])), "down")
    assert not device.requests
    assert device.node.pipeline.usage.get_usage("").num_requests == 0


def test_the_overdue_answer_takes_a_waiting_backup_out_of_the_backlog() -> None:
    device = make_device(fallback=lambda _: TO_EDGE)
    device.handle(submit(1, 1.0, deadline_s=DEADLINE_S))
    device.handle(submit(2, HEDGE_AT_S + 0.001, ON_DEVICE))
    assert device.node.scheduler.num_waiting == 1
    result(device, HEDGE_AT_S + 0.002)
    assert device.node.scheduler.num_waiting == 0


def test_the_overdue_answer_stops_the_backup_whose_time_tells_no_pace() -> None:
    device, run = overdue()
    assert CancelRun(run.worker) in result(device, HEDGE_AT_S + 0.002)
    device.handle(replace(computed(run.request_id, HEDGE_AT_S, HEDGE_AT_S + 0.003, []), error="stopped"))
    assert device.node.scheduler.pace.last == 1
    assert runs(device.handle(submit(2, 1.4, ON_DEVICE)))


@pytest.mark.parametrize("status", ["overload", "deadline", "peer_lost", "internal", None])
def test_nothing_from_above_ends_the_devices_computation(status: Status | None) -> None:
    device, run = overdue()
    closed = ConnectionChanged(source="up", change="closed", at_s=1.37)
    out = device.handle(received(Failure(request_id=1, status=status, message=""), at_s=1.37, source="up") if status else closed)
    assert not sent(out, "down")
    assert not runs(out)
    assert outcome_in(device.handle(computed(run.request_id, HEDGE_AT_S, 1.4, [LOGITS]))).status == "ok"


def test_a_broken_answer_from_above_does_not_end_the_devices_computation() -> None:
    device, run = overdue()
    broken = received(Result(request_id=1, exit=1, spans=(Span(dwell_s=0.3),)), [LOGITS * math.nan], at_s=1.37, source="up")
    assert not sent(device.handle(broken), "down")
    assert outcome_in(device.handle(computed(run.request_id, HEDGE_AT_S, 1.4, [LOGITS]))).status == "ok"


def test_a_clients_own_decision_is_kept() -> None:
    device = make_device()
    device.handle(submit(1, 1.0, TO_EDGE, DEADLINE_S))
    out = pass_time(device, 1.0, 1.55)
    assert not runs(out)
    assert outcome_in(out).status == "deadline"


def test_the_device_does_not_begin_before_the_answer_is_overdue() -> None:
    assert choose_hedge_at_s(0.2, 0.16, 1.0) == pytest.approx(0.5)
    assert choose_hedge_at_s(0.81, 0.16, 1.0) == math.inf


def test_backups_get_faster_and_less_accurate_within_a_limit() -> None:
    manifest = tiny_manifest()
    full = replace(manifest.variants["fp32"], accuracy={"validation": (0.5, 0.9)})
    fast = replace(full, stage_reference_s=(0.004,) * 3, accuracy={"validation": (0.6, 0.8)})
    useless = replace(full, accuracy={"validation": (0.5, 0.85)})
    backups = list_backup_decisions(replace(manifest, variants={"fp32": full, "int8": fast, "robust": useless}))
    assert [(each.variant, each.exit) for each in backups] == [("fp32", 1), ("int8", 1)]
    assert [choose_backup([0.3, 0.1], wait_s, left_s) for wait_s, left_s in ((0, 0.6), (0.01, 0.6), (0, 0.1))] == [0, 1, 1]


def test_a_backup_that_fails_leaves_the_request_waiting() -> None:
    device, run = overdue()
    assert not sent(device.handle(replace(computed(run.request_id, HEDGE_AT_S, 1.37, []), error="no memory")), "down")
    outcome = outcome_in(result(device, 1.38))
    assert (outcome.status, outcome.decision) == ("ok", TO_EDGE)


def test_after_a_failed_backup_the_deadline_still_holds() -> None:
    device, run = overdue()
    device.handle(replace(computed(run.request_id, HEDGE_AT_S, 1.37, []), error="no memory"))
    assert outcome_in(pass_time(device, 1.37, 1.5)).status == "deadline"


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_late_answer_does_not_answer_a_later_request_with_the_same_id(is_answered: bool) -> None:
    device, run = overdue()
    outcome_in(device.handle(computed(run.request_id, HEDGE_AT_S, 1.4, [LOGITS])) if is_answered else pass_time(device, 1.37, 1.5))
    (work,) = sent(device.handle(submit(1, 1.51, deadline_s=DEADLINE_S)), "up")
    assert isinstance(work, Work)
    assert not sent(result(device, 1.52), "down")
    assert outcome_in(result(device, 1.53, work.attempt)).status == "ok"
