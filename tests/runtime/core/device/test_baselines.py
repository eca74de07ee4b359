"""Tests of the estimates of "device only" and "server only", on cases that can be done by hand."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec
import pytest

from drlctl.runtime.core.device.baselines import compute_load_s
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.messages import Cancel, NodeTelemetry, Pong
from drlctl.runtime.messages.feedback import ReleaseTotals
from drlctl.runtime.messages.telemetry import CapacityReport
from drlctl.runtime.transport.frames import HEADER_BYTES
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    make_device,
    make_spec,
    received,
    sent,
    submit,
    tick,
)

FULL_MODEL_S = 0.031
SLOW = 0.3 / FULL_MODEL_S
"""The factor with which a machine takes 0.3 s, so that three requests of a burst are on time."""
BURST = [1.0] * 20
INPUT_BYTES = 4 + HEADER_BYTES


def make_site_device(
    slowdown: float = 1.0, server: NodeTelemetry | None = None, **pong: Any
) -> DeviceMachine:
    spec = make_spec("device", slowdown, max_waiting=100)
    device = make_device(spec=spec, max_in_flight=100, controller=True)
    device.node.is_on_site = True
    nodes = (server or NodeTelemetry(tier="edge"),)
    device.handle(received(Pong(sequence=0, nodes=nodes, **pong), at_s=1.0, source="up"))
    return device


def estimate(device: DeviceMachine, arrivals_s: Iterable[float]) -> tuple[int, int]:
    """How many requests with an SLO of 1 s are on time on the device alone, and on the server."""
    for number, at_s in enumerate(arrivals_s):
        device.handle(submit(number, at_s, decision((3, 3)), grace_s=100))
    device.slo.count_overdue(at_s=100.0)
    assert not device.node.counters["faults"]
    (totals,) = device.slo.totals
    return totals.num_device_only, totals.num_server_only


def test_a_machine_that_is_slower_than_the_slo_has_nothing_on_time() -> None:
    assert estimate(make_site_device(4 * SLOW), [1, 5, 9]) == (0, 3)
    server = NodeTelemetry(tier="edge", time_factor=4 * SLOW)
    assert estimate(make_site_device(server=server), [1, 5, 9]) == (3, 0)


@pytest.mark.parametrize("tier", ["edge", "cloud"])
def test_requests_queue_and_late_ones_take_no_capacity(tier: Any) -> None:
    device = make_site_device(SLOW, NodeTelemetry(tier=tier, time_factor=SLOW))
    assert estimate(device, [*BURST, 2.0, 2.0]) == (5, 5)


def test_the_cores_of_a_server_shorten_its_queue() -> None:
    server = NodeTelemetry(tier="edge", time_factor=SLOW, cores=4)
    assert estimate(make_site_device(server=server), BURST)[1] == 10  # waits of 0 to 9 * 75 ms


def test_uploads_queue_on_a_weak_link() -> None:
    device = make_site_device()
    device.node.peers.up.estimate.rate_bytes_per_s = INPUT_BYTES / 0.4
    assert estimate(device, BURST) == (20, 2)


def test_responses_queue_on_a_weak_downlink() -> None:
    device = make_site_device()
    link = device.node.peers.up.estimate
    link.response_s, link.response_bytes, link.answered_at_s = 0.2, 1.0, 1.0
    assert estimate(device, BURST) == (20, 2)  # a larger response takes twice the measured time


@pytest.mark.parametrize(("delay_s", "num_on_time"), [(0.45, 1), (0.5, 0)])
def test_the_delay_counts_in_both_directions(delay_s: float, num_on_time: int) -> None:
    device = make_site_device()
    device.node.peers.up.estimate.delay_s = delay_s
    assert estimate(device, [1.0]) == (1, num_on_time)


def test_an_outage_counts_from_when_an_acknowledgement_is_overdue_by_the_slo() -> None:
    device = make_site_device()
    device.node.peers.up.probe(at_s=1.0)
    assert estimate(device, [1.5, 2.5]) == (2, 1)


def test_a_lost_server_and_sick_machines_have_nothing_on_time() -> None:
    device = make_site_device()
    device.node.peers.up.mark_lost("the link is cut")
    assert estimate(device, [1.0]) == (1, 0)

    device = make_site_device(server=NodeTelemetry(tier="edge", is_sick=True))
    device.node.is_sick = True
    assert estimate(device, [1.0]) == (0, 0)


@pytest.mark.parametrize(
    ("others_share", "num_others", "num_on_time"), [(0.0, 9, 40), (0.8, 9, 16), (0.99, 4, 16)]
)
def test_a_device_gets_its_share_of_a_busy_server_but_at_least_a_fair_one(
    others_share: float, num_others: int, num_on_time: int
) -> None:
    server = NodeTelemetry(tier="edge", time_factor=SLOW)
    device = make_site_device(server=server, others_shares=(others_share,), num_others=num_others)
    assert estimate(device, [1 + number / 2 for number in range(40)])[1] == num_on_time


@pytest.mark.parametrize(
    ("others_load", "backlog_s", "num_on_time"),
    [(0.0, 5.0, 40), (0.8, 0.0, 16), (1.5, 0.0, 6), (1.5, 0.8, 0)],
)
def test_other_clients_take_a_part_of_the_server(
    others_load: float, backlog_s: float, num_on_time: int
) -> None:
    server = NodeTelemetry(tier="edge", time_factor=SLOW, backlog_s=backlog_s)
    device = make_site_device(server=server, others_load=others_load)
    assert estimate(device, [1 + number / 2 for number in range(40)])[1] == num_on_time


@pytest.mark.parametrize(("window", "num_on_time"), [(float("inf"), 40), (2.0, 16)])
def test_only_a_congested_link_counts_as_shared(window: float, num_on_time: int) -> None:
    device = make_site_device(others_shares=(0.8,), num_others=4)
    link = device.node.peers.up.estimate
    link.rate_bytes_per_s = INPUT_BYTES / 0.3
    link.congestion.window = window
    assert estimate(device, [1 + number / 2 for number in range(40)])[1] == num_on_time


@pytest.mark.parametrize(
    ("deadline_s", "load_s"), [(10.0, 0.9 / 17), (1.1, 0.3 / 5), (0.1, 0.1), (0.01, 0.1)]
)
def test_a_batch_is_only_as_large_as_the_slack_allows(deadline_s: float, load_s: float) -> None:
    """The first request of a batch takes 100 ms, and each further one 50 ms."""
    capacity = CapacityReport(slowdown=1.0, busy_factor=9.0, num_slots=17)
    assert compute_load_s(0.1, capacity, deadline_s) == pytest.approx(load_s)


def test_a_report_has_the_same_requests_for_drlctl_and_the_baselines() -> None:
    device = make_site_device()
    for number, exit in enumerate((1, 0)):
        cut = exit + 2
        device.handle(submit(number, 1.0, decision((cut, cut), exit)))
        done = computed(number, 1.0, 1.0, [LOGITS])
        device.handle(msgspec.structs.replace(done, exit=exit))
    device.handle(submit(2, 1.0, decision((3, 3))))
    device.handle(received(Cancel(request_id=2), at_s=1.1))
    device.slo.count_frontend_refusal("overload")

    (report,) = sent(device.handle(tick(1.2)), "controller")
    assert report.slo_totals == (2, 1)
    (totals,) = report.release_totals
    assert totals == ReleaseTotals(
        0, 0.0, 2, 1, num_device_only=2, num_server_only=2, num_responses=2, num_exact=1
    )


def test_a_device_outside_a_site_estimates_nothing() -> None:
    device = make_device(controller=True)
    assert estimate(device, [1.0]) == (0, 0)
    assert sent(device.handle(tick(1.2)), "controller")[0].release_totals is msgspec.UNSET
