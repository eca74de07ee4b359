"""Tests of a device whose event loop cannot keep up with its requests."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.runtime.core.device.lag_guard import LagGuard, is_long_lag
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.device.shedder import EXPIRED, TOO_BUSY
from drlctl.runtime.core.events import Instruction, Shed, Tick
from drlctl.runtime.core.request import Failed
from drlctl.runtime.messages import Cancel, Outcome, Submit
from tests.support.core.machines import make_device, received, runs, sent, submit

DEADLINE_S = 0.2


def serve(arrivals_s: list[float], handling_s: float, shedding_s: float = 0.001) -> list[float]:
    """The lags of the admitted requests, on a loop that handles them in order."""
    guard = LagGuard()
    free_at_s = 0.0
    lags_s = []
    for arrival_s in arrivals_s:
        at_s = max(arrival_s, free_at_s)
        is_admitted = guard.admit(at_s - arrival_s, DEADLINE_S, at_s)
        free_at_s = at_s + (handling_s if is_admitted else shedding_s)
        if is_admitted:
            lags_s.append(at_s - arrival_s)
    return lags_s


def test_a_saturated_loop_sheds_only_the_excess() -> None:
    """Of 300 requests a second, 175 fit: 175 * 5 ms + 125 * 1 ms = 1 s."""
    lags_s = serve([index / 300 for index in range(3000)], handling_s=0.005)
    assert len(lags_s) == pytest.approx(1750, rel=0.02)
    assert max(lags_s[-1000:]) <= 0.1 * DEADLINE_S


@pytest.mark.parametrize(
    "arrivals_s",
    [[0.0] * 50, [index // 10 / 10 for index in range(500)]],
    ids=["one burst", "ten synchronised cameras at half of the capacity"],
)
def test_a_queue_that_drains_sheds_nothing(arrivals_s: list[float]) -> None:
    assert len(serve(arrivals_s, handling_s=0.005)) == len(arrivals_s)


def test_a_stall_sheds_nothing() -> None:
    guard = LagGuard()
    assert all(guard.admit(1.0 - index / 20, DEADLINE_S, 1.0 + index / 200) for index in range(20))


def send_lagging(
    device: DeviceMachine, request_id: int, at_s: float, grace_s: float
) -> list[Instruction]:
    event = submit(request_id, at_s, deadline_s=DEADLINE_S, grace_s=grace_s)
    return device.handle(replace(event, lag_s=0.05))


def make_saturated_device() -> DeviceMachine:
    """A device without work, whose requests have waited for its loop from 1 s until 2 s."""
    device = make_device(upstream=False)
    for index in range(100):
        device.dispatcher.lag_guard.admit(0.05, DEADLINE_S, 1 + index / 100)
    return device


def test_a_shed_request_with_a_hard_deadline_fails_at_once() -> None:
    device = make_saturated_device()
    (outcome,) = sent(send_lagging(device, 1, 2.0, grace_s=0), "down")
    assert device.node.counters["waited_for_cpu"] == 1
    assert isinstance(outcome, Outcome)
    assert (outcome.status, outcome.decided_by) == ("overload", "nobody")


def test_a_shed_request_with_an_slo_is_served_when_the_loop_has_time() -> None:
    device = make_saturated_device()
    assert not send_lagging(device, 1, 2.0, grace_s=30)
    assert not runs(device.handle(received(Cancel(request_id=99), at_s=3.0)))

    assert device.next_tick_at_s <= 4.0
    assert runs(device.handle(Tick(at_s=4.0)))


@pytest.mark.parametrize(
    ("grace_s", "lag_s", "has_room", "failed"),
    [
        (0, 0.05, True, TOO_BUSY),
        (0, 0.0, True, None),
        (30, 0.05, True, None),
        (30, 0.05, False, TOO_BUSY),
        (30, 0.0, False, None),
        (30, 31.0, True, EXPIRED),
    ],
)
def test_only_a_request_that_cannot_wait_is_shed_unread(
    grace_s: float, lag_s: float, *, has_room: bool, failed: Failed | None
) -> None:
    asked = Submit(request_id=1, model="m", deadline_s=DEADLINE_S, grace_s=grace_s, waited_s=lag_s)
    shedder = make_saturated_device().shedder
    assert shedder.find_failure(asked, lag_s, 2.0, has_room=has_room) == failed


def test_a_request_that_is_shed_unread_counts_like_one_that_was_read() -> None:
    read, unread = make_saturated_device(), make_saturated_device()
    event = replace(submit(1, 2.0, deadline_s=DEADLINE_S), lag_s=0.05)
    assert isinstance(event.message, Submit)
    shed = Shed(peer=event.peer, submit=event.message, lag_s=0.05, at_s=2.0)

    (expected,) = sent(read.handle(event), "down")
    (outcome,) = sent(unread.handle(shed), "down")
    assert isinstance(outcome, Outcome)
    assert isinstance(expected, Outcome)
    assert (outcome.status, outcome.message) == (expected.status, expected.message)
    for key in ("slo_missed", "waited_for_cpu", "refused_wait"):
        assert unread.node.counters[key] == read.node.counters[key] == 1


def test_a_lag_is_long_beyond_a_tenth_of_the_deadline_and_10_ms() -> None:
    for deadline_s, long_s in ((1.0, 0.1), (0.01, 0.01)):
        assert [is_long_lag(long_s * each, deadline_s) for each in (0.9, 1.1)] == [False, True]


@pytest.mark.parametrize(("deadline_s", "standing_s"), [(0.05, 0.6), (2.0, 2.4)])
def test_a_queue_must_stand_for_longer_with_a_long_deadline(
    deadline_s: float, standing_s: float
) -> None:
    guard = LagGuard()
    num_admitted = sum(guard.admit(0.5, deadline_s, index / 100) for index in range(300))
    assert num_admitted / 100 == pytest.approx(standing_s, abs=0.1)


def test_a_saturated_loop_does_not_hold_back_a_request_that_it_has_admitted() -> None:
    device = make_saturated_device()
    send_lagging(device, 1, 2.0, grace_s=0)
    assert runs(device.handle(replace(submit(2, 2.0), lag_s=0.0)))
    assert (device.node.counters["waited_for_cpu"], device.node.counters["refused_wait"]) == (1, 1)
