"""Tests of requests for which nobody waits any more."""

from __future__ import annotations

import pytest

from drlctl.runtime.messages import Cancel, Failure
from tests.support.core.exact_site import JOB_S, PLACES, ExactSite
from tests.support.core.machines import (
    decision,
    make_device,
    make_node,
    received,
    sent,
    submit,
    work,
)


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    ("cancelled", "started", "busy_s"),
    [(0, [0, 1, 2, 3], 3.3 * JOB_S), (1, [0, 2, 3], 3 * JOB_S), (2, [0, 1, 3], 3 * JOB_S)],
    ids=["running", "queued", "without a credit"],
)
def test_a_cancelled_request_frees_its_machine_and_gets_no_reply(
    place: str, cancelled: int, started: list[int], busy_s: float
) -> None:
    site = ExactSite(PLACES[place])
    site.request(number=4)
    site.wait(0.3 * JOB_S)
    site.tell(Cancel(request_id=cancelled))
    outcomes = site.finish()
    assert [(each.request_id, each.status) for each in outcomes] == [
        (number, "ok") for number in range(4) if number != cancelled
    ]
    assert outcomes[-1].latency_s == pytest.approx(busy_s, abs=0.005)
    assert site.started == {place: started}
    assert not site.list_messages(Failure)
    assert not any(process.machine.node.pipeline.requests for process in site.processes.values())


@pytest.mark.parametrize("place", PLACES)
def test_a_timeout_stops_the_job(place: str) -> None:
    site = ExactSite(PLACES[place])
    site.slowdown = 100.0
    site.request(0.3, given=PLACES[place])
    site.wait(0.31)
    assert site.started == {place: [0]}
    assert not site.processes[place].machine.node.scheduler.is_busy


def test_only_its_sender_can_cancel_a_request() -> None:
    for machine, event in (
        (make_device(), submit(1, 1.0, decision((0, 0)))),
        (make_node(), work(1, 1.0, (0, 0), 0)),
    ):
        machine.handle(event)
        assert not machine.handle(received(Cancel(request_id=1), at_s=1.0, peer=b"stranger"))
        assert not machine.handle(received(Cancel(request_id=1), at_s=1.0, source="up"))
        assert sent(machine.handle(received(Cancel(request_id=1), at_s=1.0)), "up") == [
            Cancel(request_id=1)
        ]
