"""Tests of a device without requests: it sends little, and its first request after the pause is safe."""

from __future__ import annotations

from collections import Counter

import pytest

from drlctl.runtime.messages import DeviceReport, Message, NodeTelemetry, Observation, Ping, Pong
from drlctl.runtime.node.device.machine import DeviceMachine
from drlctl.runtime.protocol.events import ConnectionChanged
from tests.runtime.protocol_helpers import decision, make_device, received, runs, sent, submit, tick

NODES = (NodeTelemetry(tier="edge"), NodeTelemetry(tier="cloud"))


def run(device: DeviceMachine, from_s: float, until_s: float, *, edge_answers: bool = True) -> list[Message]:
    """All messages to edge and controller."""
    messages, at_s = [], from_s
    while (at_s := max(at_s, device.next_tick_at_s)) < until_s:
        out = device.handle(tick(at_s))
        messages += sent(out, "up") + sent(out, "controller")
        for ping in sent(out, "up") if edge_answers else ():
            device.handle(received(Pong(sequence=getattr(ping, "sequence", 0), nodes=NODES), at_s=at_s, source="up"))
    return messages


@pytest.fixture
def seen() -> list[Observation]:
    return []


@pytest.fixture
def idle(seen: list[Observation]) -> DeviceMachine:
    """A device at 100 s.  Its fallback uses the edge if it may, and it notices a loss after 1 s."""

    def decide(observation: Observation) -> object:
        seen.append(observation)
        return decision((0, 3) if observation.nodes[1].reachable else (3, 3))

    device = make_device(fallback=decide)
    run(device, 1.0, 100.0)
    return device


def test_an_idle_device_sends_a_ping_and_a_report_each_minute() -> None:
    device = make_device(controller=True)
    run(device, 1.0, 30.0)
    messages = run(device, 30.0, 630.0)
    assert Counter(map(type, messages)) == {Ping: 10, DeviceReport: 10}
    assert device.node.peers.up.is_reachable


def test_an_idle_device_reports_a_lost_edge_within_a_minute() -> None:
    device = make_device(controller=True)
    run(device, 1.0, 70.0)
    run(device, 70.0, 125.0, edge_answers=False)
    (report,) = sent(device.handle(tick(125.0)), "controller")
    assert (len(report.nodes), report.is_idle) == (1, True)


def test_after_a_pause_the_policy_sees_no_stale_telemetry_and_heartbeats_resume(idle: DeviceMachine, seen: list[Observation]) -> None:
    assert sent(idle.handle(submit(1, 100.0, deadline_s=5.0)), "up")
    assert max(node.age_s for node in seen[0].nodes) < 0.1
    assert seen[0].links[0].age_s <= 5.0
    assert len(run(idle, 100.0, 101.0)) >= 10


@pytest.mark.parametrize(("deadline_s", "waits_s"), [(1.8, 1.2), (3.0, 2.0), (100.0, 4.0)])
def test_after_a_pause_the_radio_may_be_slow_but_a_dead_edge_is_noticed_in_time(
    idle: DeviceMachine, deadline_s: float, waits_s: float
) -> None:
    """It waits for two thirds of the spare time, and at most 3 s longer than usual.  It may hedge before that."""
    idle.handle(submit(1, 100.0, deadline_s=deadline_s))
    run(idle, 100.0, 100.0 + waits_s - 0.1, edge_answers=False)
    assert len(idle.node.collect_telemetry(100.0)) > 1
    run(idle, 100.0 + waits_s - 0.1, 100.0 + waits_s + 0.1, edge_answers=False)
    assert len(idle.node.collect_telemetry(100.0)) == 1
    assert idle.node.counters["decided_again"] + idle.node.counters["overdue"] == 1


def test_without_that_time_a_hedge_protects_the_first_request(idle: DeviceMachine) -> None:
    assert sent(idle.handle(submit(1, 100.0, deadline_s=1.0)), "up")
    run(idle, 100.0, 100.6, edge_answers=False)
    assert idle.requests[1].task.state == "computing"


def test_without_time_for_a_hedge_the_first_request_stays_on_the_device(idle: DeviceMachine) -> None:
    assert runs(idle.handle(submit(1, 100.0, deadline_s=0.04)))
    idle.handle(ConnectionChanged(source="up", change="moving", at_s=100.0))
    assert not sent(idle.handle(submit(3, 100.0, deadline_s=0.07)), "up"), "only the edge's system has answered"
    run(idle, 100.0, 100.001)
    assert sent(idle.handle(submit(2, 100.001, deadline_s=0.1)), "up"), "the edge has answered"
