"""Tests of a device's reports to its controller."""

from __future__ import annotations

import pytest

from drlctl.runtime.core.events import ConnectionChanged
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.messages import Decided, DeviceReport, Rollout
from drlctl.runtime.messages.goals import DeviceGoals
from drlctl.runtime.node.features.reports import DeviceReports
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    make_device,
    pass_time,
    received,
    sent,
    submit,
    tick,
)


def test_an_ended_request_is_reported_once_with_the_id_of_its_observation() -> None:
    device = make_device(controller=True, asks=True)
    (observation,) = sent(device.handle(submit(7, 1.0)), "down")
    device.handle(
        received(Decided(request_id=observation.request_id, decision=decision((3, 3))), at_s=1.0)
    )
    device.handle(computed(7, 1.0, 1.2, [LOGITS]))
    (report,) = sent(device.handle(tick(1.2)), "controller")
    (ended,) = report.ended
    assert (ended.request_id, ended.status, ended.is_comparable) == (
        observation.request_id,
        "ok",
        True,
    )
    assert ended.parts_s == pytest.approx((0.2, 0, 0, 0, 0))
    assert sent(device.handle(tick(1.3)), "controller") == []
    assert [later.ended for later in sent(device.handle(tick(3.3)), "controller")] == [()]


def test_a_report_is_due_with_a_heartbeat() -> None:
    device = make_device(controller=True)
    beat = device.node.peers.up.heartbeat
    beat.period_s = 1.0
    beat.next_ping_at_s = 1.7
    assert sent(device.handle(tick(1.0)), "controller")
    assert device.node.get_feature(DeviceReports).next_tick_at_s == pytest.approx(2.7)


def test_refused_requests_are_reported_in_messages_that_a_controller_accepts() -> None:
    device = make_device(controller=True, max_in_flight=1)
    for number in range(71):
        device.handle(submit(number, 1.0, decision((3, 3)), deadline_s=1e300))
    reports: list[DeviceReport] = sent(device.handle(tick(1.0)), "controller")
    device.handle(received(Rollout(), at_s=1.0, source="controller"))
    reports += sent(device.handle(tick(3.1)), "controller")
    assert [len(report.ended) for report in reports] == [32, 32, 6]


@pytest.mark.parametrize(("is_closed", "held"), [(True, [1, 3, 5]), (False, [3, 5])])
def test_requests_are_held_until_the_controller_answers_again(
    *, is_closed: bool, held: list[int]
) -> None:
    device = make_device(controller=True, upstream=False)
    if is_closed:
        device.handle(ConnectionChanged(source="controller", change="closed", at_s=0.9))

    for second in (1, 3, 5):
        device.handle(submit(second, second))
        device.handle(computed(second, second, second + 0.25, [LOGITS]))
        (report,) = sent(device.handle(tick(second + 0.5)), "controller")
        assert len(report.ended) == (second not in held)

    device.handle(received(Rollout(), at_s=6.0, source="controller"))
    reports = sent(device.handle(tick(7.0)), "controller")
    assert [(report.ended[0].request_id, report.origins[0].age_s) for report in reports] == [
        (second, 7 - second) for second in held
    ]


def test_an_idle_device_does_not_keep_held_requests_until_its_next_minute() -> None:
    device = make_device(controller=True, upstream=False)
    device.handle(ConnectionChanged(source="controller", change="closed", at_s=0.9))
    for second in range(1, 13, 2):
        device.handle(submit(second, second))
        pass_time(device, second, second + 2)

    pass_time(device, 13.0, 70.0)
    reports = []
    for second in (70, 71, 72):
        device.handle(received(Rollout(), at_s=second, source="controller"))
        reports += sent(pass_time(device, second, second + 0.5), "controller")
    assert sum(len(report.ended) for report in reports) == 6


def test_the_load_is_reported_although_a_traffic_budget_leaves_out_the_requests() -> None:
    device = make_device(
        controller=True, upstream=False, limits=RequestLimits(goals=DeviceGoals(traffic_bytes=2e9))
    )
    reports = []
    for number in range(4, 800):
        at_s = number / 4
        device.ledger.charge_traffic(1e6)
        device.handle(submit(number, at_s))
        device.handle(computed(number, at_s, at_s + 0.1, [LOGITS]))
        device.handle(received(Rollout(), at_s=at_s + 0.1, source="controller"))
        reports += sent(device.handle(tick(at_s + 0.1)), "controller")
    assert (reports[-1].ended, reports[-1].rate_per_s) == ((), pytest.approx(4))


def test_the_load_includes_unfinished_and_refused_requests() -> None:
    device = make_device(controller=True, upstream=False, max_in_flight=4)
    for number in range(10):
        device.handle(submit(number, 2.0, deadline_s=60))
    (report,) = sent(device.handle(tick(2.0)), "controller")
    assert (report.rate_per_s, report.num_in_flight) == (5, 4)
