"""Tests of a device without requests: it sends little, and its first request after the pause is
safe.
"""

from __future__ import annotations

from collections import Counter

import pytest

from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import ConnectionChanged, Tick
from drlctl.runtime.messages import DeviceReport, Observation, Ping, StatusQuery
from tests.support.core.idle import run_idle
from tests.support.core.machines import (
    decision,
    make_device,
    pass_time,
    received,
    runs,
    sent,
    submit,
)


@pytest.fixture
def seen() -> list[Observation]:
    return []


@pytest.fixture
def idle(seen: list[Observation]) -> DeviceMachine:
    """A device at 100 s. Its fallback uses the edge if it may, and it notices a loss after 1 s."""

    def decide(observation: Observation) -> object:
        seen.append(observation)
        return decision((0, 3) if observation.nodes[1].reachable else (3, 3))

    device = make_device(fallback=decide)
    run_idle(device, 1.0, 100.0)
    return device


def test_an_idle_device_sends_a_ping_and_a_report_each_minute() -> None:
    device = make_device(controller=True)
    run_idle(device, 1.0, 30.0)
    messages = run_idle(device, 30.0, 630.0)
    assert Counter(map(type, messages)) == {Ping: 10, DeviceReport: 10}
    assert device.node.peers.up.is_reachable


def test_an_idle_device_reports_a_lost_edge_within_a_minute() -> None:
    device = make_device(controller=True)
    run_idle(device, 1.0, 70.0)
    run_idle(device, 70.0, 125.0, edge_answers=False)
    (report,) = sent(device.handle(Tick(at_s=125.0, memory_bytes=1)), "controller")
    assert (len(report.nodes), report.is_idle) == (1, True)


def test_after_a_pause_the_policy_sees_no_stale_telemetry_and_heartbeats_resume(
    idle: DeviceMachine, seen: list[Observation]
) -> None:
    assert sent(idle.handle(submit(1, 100.0, deadline_s=5.0)), "up")
    assert max(node.age_s for node in seen[0].nodes) < 0.1
    assert seen[0].links[0].age_s <= 5.0
    assert len(run_idle(idle, 100.0, 101.0)) >= 10


@pytest.mark.parametrize(("deadline_s", "waits_s"), [(1.0, 0.5), (3.0, 1.5), (100.0, 4.0)])
def test_after_a_pause_the_radio_may_be_slow_but_a_dead_edge_costs_no_request(
    idle: DeviceMachine, deadline_s: float, waits_s: float
) -> None:
    """The device hedges after half of the spare time. The edge is lost 3 s later than usual."""
    assert sent(idle.handle(submit(1, 100.0, deadline_s=deadline_s)), "up")
    assert not runs(pass_time(idle, 100.0, 100.0 + waits_s - 0.1))
    assert runs(pass_time(idle, 100.0 + waits_s - 0.1, 100.0 + waits_s + 0.1))
    assert idle.node.peers.up.is_reachable == (waits_s < 4.0)


@pytest.mark.parametrize("has_answered", [False, True])
def test_without_time_to_wait_a_doubtful_edge_is_hedged_at_once(
    idle: DeviceMachine, *, has_answered: bool
) -> None:
    idle.handle(received(StatusQuery(request_id=0), at_s=100.0))
    # Only the edge's system has answered.
    idle.handle(ConnectionChanged(source="up", change="moving", at_s=100.0))
    run_idle(idle, 100.0, 100.001, edge_answers=has_answered)
    out = idle.handle(submit(1, 100.001, deadline_s=0.05))
    assert sent(out, "up")
    assert bool(runs(out)) != has_answered


@pytest.mark.parametrize(("num_requests", "is_resting"), [(1, True), (9, False)])
def test_only_a_device_with_few_requests_rests(num_requests: int, *, is_resting: bool) -> None:
    device = make_device()
    for request_id in range(num_requests):
        device.handle(submit(request_id, 1.0, decision((3, 3)), deadline_s=0.0))
    run_idle(device, 1.0, 12.0)
    assert (len(run_idle(device, 12.0, 14.0)) < 3) == is_resting


def test_a_long_request_keeps_the_device_awake_until_after_its_end() -> None:
    device = make_device()
    device.handle(submit(1, 1.0, decision((3, 3)), deadline_s=50.0))
    for at_s, is_idle in ((40.0, False), (51.0, False), (70.0, False), (72.0, True)):
        device.handle(Tick(at_s=at_s))
        assert device.is_idle == is_idle
