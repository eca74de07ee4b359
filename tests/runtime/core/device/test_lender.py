"""A device computes for its neighbours only with capacity that it does not need."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from drlctl.runtime.core import accounts
from drlctl.runtime.core.device.lender import CLOSED_S
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import CancelRun, Instruction, NeighboursNamed, Received, Run, Tick
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.messages import Failure, Outcome, Ping, Pong, Result, Work
from drlctl.runtime.messages.goals import DeviceGoals
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    make_device,
    make_spec,
    received,
    sent,
    submit,
    tiny_manifest,
    work,
)

LOCAL = decision((3, 3))


def make_lender(**options: Any) -> DeviceMachine:
    device = make_device(**options)
    device.handle(NeighboursNamed(addresses={"door": "tcp://door:1"}, at_s=0.7))
    return device


def from_neighbour(event: Received, name: str = "door") -> Received:
    return replace(event, peer=name.encode(), member=name, is_from_neighbour=True)


def borrow(device: DeviceMachine, at_s: float, first: int = 0, **fields: Any) -> list[Instruction]:
    """Send all stages from `first` on."""
    return device.handle(
        from_neighbour(work(round(1000 * at_s), at_s, (first, 3), first, **fields))
    )


def find_run(out: list[Instruction]) -> Run:
    (run,) = [each for each in out if isinstance(each, Run)]
    return run


def finish(device: DeviceMachine, run: Run, from_s: float, until_s: float) -> list[Instruction]:
    return device.handle(computed(run.request_id, from_s, until_s, [LOGITS]))


def find_refusal(out: list[Instruction]) -> str:
    (failure,) = sent(out, "down")
    assert isinstance(failure, Failure)
    assert not any(isinstance(each, Run) for each in out)
    return failure.message


@pytest.mark.parametrize("first", [0, 2])
def test_lent_work_is_answered_and_counts_in_no_figure_of_the_device(first: int) -> None:
    device = make_lender()
    run = find_run(borrow(device, 1.0, first))
    assert (run.start, run.stop, run.exit) == (first, 3, 1)
    assert device.node.make_own_telemetry(1.0).backlog_s == 0

    (result,) = sent(finish(device, run, 1.0, 1.03), "down")
    assert isinstance(result, Result)
    status = device.status(0, 1.1)
    assert {name for name, number in status.counters.items() if number} == {"lent"}
    assert not status.decisions


def test_an_own_request_takes_the_worker_at_once_and_the_neighbour_is_told() -> None:
    device = make_lender()
    lent = find_run(borrow(device, 1.0))
    out = device.handle(submit(1, 1.01, LOCAL))
    (failure,) = sent(out, "down")
    assert isinstance(failure, Failure)
    assert CancelRun(0) in out

    cancelled = replace(computed(lent.request_id, 1.0, 1.011, []), error="cancelled")
    own = find_run(device.handle(cancelled))
    out = finish(device, own, 1.011, 1.042)
    (outcome,) = sent(out, "down")
    assert isinstance(outcome, Outcome)
    assert outcome.status == "ok"
    assert not device.node.scheduler.running


def test_a_device_lends_nothing_between_the_frames_of_its_own_burst() -> None:
    device = make_lender()
    for index, at_s in enumerate((1.0, 1.04)):
        finish(device, find_run(device.handle(submit(index, at_s, LOCAL))), at_s, at_s + 0.031)
    assert "its own requests" in find_refusal(borrow(device, 1.075))
    assert find_run(borrow(device, 1.1))  # the next frame has not come


def test_work_is_refused_that_would_be_late_behind_other_lent_work() -> None:
    device = make_lender()
    borrow(device, 1.0)
    assert "would wait" in find_refusal(borrow(device, 1.001, budget_s=0.05))


def test_lent_work_is_never_passed_on() -> None:
    device = make_lender()
    out = device.handle(from_neighbour(work(1, 1.0, (0, 1), 0)))
    assert "passes nothing on" in find_refusal(out)
    assert not any(isinstance(message, Work) for message in sent(out, "up"))


def test_another_version_is_refused() -> None:
    assert "expected 0123" in find_refusal(borrow(make_lender(), 1.0, version="0123456789abcdef"))


def test_an_accelerator_lends_only_for_jobs_that_are_short_beside_its_slo() -> None:
    def borrow_under(slo_s: float) -> list[Instruction]:
        device = make_lender(limits=RequestLimits(deadline_s=slo_s))
        device.handle(Tick(at_s=0.8, providers={"tiny/fp32": ("cuda",)}))
        return borrow(device, 1.0)

    assert "cannot interrupt" in find_refusal(borrow_under(0.1))
    assert find_run(borrow_under(1.0))


def test_lent_energy_counts_in_the_budget_and_lending_ends_before_that_is_used_up() -> None:
    goals = DeviceGoals(energy_joules=100.0, period_s=1e6)
    device = make_lender(limits=RequestLimits(goals=goals))
    at_s = 1.0
    while not sent(out := borrow(device, at_s), "down"):
        finish(device, find_run(out), at_s, at_s + 0.03)
        at_s += 0.05
        assert at_s < 100

    assert "short of energy" in find_refusal(out)
    energy = device.ledger.balance.energy
    assert energy.spent.total == pytest.approx(device.node.counters["lent"] * 0.06, rel=0.01)
    assert not accounts.is_used_up(energy)


def test_a_neighbour_sees_an_edge_without_a_cloud() -> None:
    device = make_lender()
    borrow(device, 1.0)
    pong, *_ = sent(device.handle(from_neighbour(received(Ping(sequence=1), at_s=1.01))), "down")
    assert isinstance(pong, Pong)
    assert [(node.tier, node.backlog_s) for node in pong.nodes] == [("edge", pytest.approx(0.021))]


def test_a_neighbour_that_wants_to_borrow_hears_of_each_change_unasked() -> None:
    def list_backlogs_s(out: list[Instruction]) -> list[float]:
        return [each.nodes[0].backlog_s for each in sent(out, "down") if isinstance(each, Pong)]

    device = make_lender()
    device.handle(from_neighbour(received(Ping(sequence=1), at_s=0.9)))
    out = device.handle(submit(1, 1.0, LOCAL))
    assert list_backlogs_s(out) == [CLOSED_S]
    assert list_backlogs_s(finish(device, find_run(out), 1.0, 1.031)) == [0.0]
    assert not list_backlogs_s(device.handle(submit(2, 9.0, LOCAL)))


def test_a_neighbour_is_offered_no_video_decoder() -> None:
    device = make_lender(spec=replace(make_spec("device"), has_video=True))
    pong, *_ = sent(device.handle(from_neighbour(received(Ping(sequence=1), at_s=1.0))), "down")
    assert isinstance(pong, Pong)
    assert not pong.nodes[0].has_video


def test_the_packets_of_a_video_are_refused() -> None:
    event = from_neighbour(work(1, 1.0, (0, 3), 0))
    assert isinstance(event.message, Work)
    message = replace(event.message, decision=replace(event.message.decision, codec="camera"))
    out = make_lender().handle(replace(event, message=message))
    assert "no decoder" in find_refusal(out)


def test_an_offload_with_a_video_codec_has_a_time_on_a_neighbour() -> None:
    hosted = HostedModels([tiny_manifest()]).find("tiny")
    plain = decision((0, 3))
    plans = hosted.plan(plain), hosted.plan(replace(plain, codec="camera"))
    plain_s, camera_s = map(hosted.estimate_rest_on_device_s, plans)
    assert camera_s == plain_s > 0


def test_only_present_neighbours_are_served() -> None:
    device = make_lender()
    assert not device.handle(from_neighbour(work(1, 1.0, (0, 3), 0), "stranger"))

    run = find_run(borrow(device, 1.0))
    assert CancelRun(0) in device.handle(NeighboursNamed(addresses={}, at_s=1.01))
    assert not sent(finish(device, run, 1.0, 1.03), "down")
    assert not borrow(device, 1.1)


def test_no_timer_of_the_lender_outlives_the_last_neighbour() -> None:
    device = make_lender()
    device.handle(from_neighbour(received(Ping(sequence=1), at_s=0.9)))
    finish(device, find_run(device.handle(submit(0, 1.0, LOCAL))), 1.0, 1.031)
    device.handle(submit(1, 1.04, LOCAL))
    assert device.lender.next_tick_at_s == pytest.approx(1.09)

    device.handle(NeighboursNamed(addresses={}, at_s=1.05))
    device.handle(Tick(at_s=1.1))
    assert device.next_tick_at_s > 1.1
