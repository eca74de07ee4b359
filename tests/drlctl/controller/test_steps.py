"""Tests that the dashboard tells the course of a miss, as a device's state machine reports it."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.controller.dashboard.steps import OUTSIDE, QUEUED_LATE, list_steps
from drlctl.controller.history import Request, Setup
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import ConnectionChanged
from drlctl.runtime.messages import Confirmation, Failure, Pin, Rollout
from tests.support.core.devices import ON_DEVICE, ON_EDGE, FixedPolicy, tell_as_controller
from tests.support.core.machines import (
    LOGITS,
    computed,
    make_device,
    pass_time,
    received,
    runs,
    sent,
    submit,
    tick,
)

SETUP = Setup(1.0, (("tiny", "greedy", ""),))
EDGE, DEVICE = "tiny (fp32 x1 d0-e3)", "tiny (fp32 x1 d3-e3)"
"""The two actions, as a controller without their model names them."""


def tell_course(device: DeviceMachine, at_s: float) -> list[tuple[float, float, str]]:
    """The steps of the last request that has ended."""
    tell_as_controller(device, Rollout(), at_s)
    (report,) = sent(device.handle(tick(at_s)), "controller")
    assert not device.node.counters["faults"]
    ended = report.ended[-1]
    origin = report.origins_by_id.get(ended.request_id)
    steps = list_steps(Request(1, 0.0, 0.0, "pi", SETUP, ended, 0.0, origin, None), {})
    return [(round(each.began_s, 2), round(each.ended_s, 2), each.text) for each in steps]


def test_a_request_on_time_needs_no_course_in_its_report() -> None:
    device = make_device(controller=True, policy=FixedPolicy("a", ON_DEVICE))
    device.handle(submit(1, 1.0))
    device.handle(computed(1, 1.0, 1.2, [LOGITS]))
    assert tell_course(device, 1.2) == [
        (0.0, 0.0, f"The policy greedy chose {DEVICE}"),
        (0.0, 0.2, f"Attempt on {DEVICE}: answered after 199 ms computing on the device"),
    ]


def test_the_waits_in_the_client_and_in_the_queue_are_steps() -> None:
    device = make_device(controller=True, upstream=False, policy=FixedPolicy("a", ON_DEVICE))
    device.handle(submit(1, 1.0, grace_s=30, waited_s=0.5))
    device.handle(computed(1, 7.0, 7.1, [LOGITS]))
    assert tell_course(device, 7.1) == [
        (0.0, 0.5, "Waited in the client, or on its way to the device"),
        (0.5, 0.5, f"The policy greedy chose {DEVICE}"),
        (0.5, 6.5, QUEUED_LATE),
        (6.5, 6.6, f"Attempt on {DEVICE}: answered after 100 ms computing on the device"),
    ]


def test_time_that_only_the_client_has_seen_is_a_step() -> None:
    device = make_device(controller=True, policy=FixedPolicy("a", ON_DEVICE))
    device.handle(submit(1, 1.0, confirms=True))
    device.handle(computed(1, 1.0, 1.2, [LOGITS]))
    device.handle(received(Confirmation(request_id=1, latency_s=0.9), at_s=1.9))
    assert tell_course(device, 1.9)[-1] == (0.2, 0.9, OUTSIDE)


def test_a_failover_names_the_policy_and_both_attempts() -> None:
    device = make_device(controller=True, policy=FixedPolicy("a"))
    device.handle(submit(1, 1.0, deadline_s=0.5, grace_s=30))
    failure = Failure(request_id=1, status="overload", message="edge: its queue is full")
    (run,) = runs(device.handle(received(failure, at_s=1.2, source="up")))
    device.handle(computed(run.request_id, 1.2, 1.6, [LOGITS]))
    assert tell_course(device, 1.6) == [
        (0.0, 0.0, f"The policy greedy chose {EDGE}"),
        (0.0, 0.2, f"Attempt on {EDGE}: failed (edge: its queue is full)"),
        (0.2, 0.6, f"Failover to {DEVICE}: answered after 400 ms computing on the device"),
    ]


def test_server_only_in_an_outage_is_refused_twice() -> None:
    device = make_device(controller=True, policy=FixedPolicy("a", replace(ON_EDGE, pin=Pin())))
    device.handle(ConnectionChanged(source="up", change="closed", at_s=0.9))
    device.handle(submit(1, 1.0, grace_s=30))
    choice = f"policy greedy chose {EDGE}, without drlctl's failover"
    refusal = f"Attempt on {EDGE}: failed (the device reaches no upstream node)"
    assert [text for _, _, text in tell_course(device, 1.0)] == [
        f"The {choice}",
        refusal,
        f"It could no longer meet its SLO; the {choice}",
        refusal,
        "Failed: the device reaches no upstream node",
    ]


def test_a_timeout_cancels_the_attempt() -> None:
    device = make_device(controller=True, upstream=False)
    device.handle(submit(1, 1.0, ON_DEVICE, deadline_s=0.5))
    pass_time(device, 1.0, 1.6)
    assert tell_course(device, 3.1)[1:] == [
        (0.0, 0.5, f"Attempt on {DEVICE}: cancelled without a response"),
        (0.5, 0.5, "Failed: timed out while running on the device"),
    ]


def test_a_refusal_on_arrival_has_its_reason() -> None:
    device = make_device(controller=True, upstream=False, max_in_flight=1)
    for number in range(2):
        device.handle(submit(number, 1.0, ON_DEVICE))
    assert tell_course(device, 1.0) == [
        (0.0, 0.0, "Rejected before any decision: 1 requests are in flight")
    ]


@pytest.mark.parametrize("status", ["internal", "bad_input"])
def test_a_message_that_may_quote_the_input_is_not_reported(status: str) -> None:
    device = make_device(controller=True)
    device.handle(submit(1, 1.0, ON_EDGE))
    failure = Failure(request_id=1, status=status, message="cannot read 'my secret'")
    out = device.handle(received(failure, at_s=1.2, source="up"))
    assert "secret" in sent(out, "down")[0].message
    assert "secret" not in repr(sent(device.handle(tick(1.2)), "controller"))
