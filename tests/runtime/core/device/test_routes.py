"""Tests of a device's views of its routes, and of its choice among them."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.table import Peer
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.core.request import Failed
from drlctl.runtime.core.routes import Routing
from drlctl.runtime.messages import NodeTelemetry, Observation, Pong, Span, Speed
from drlctl.runtime.messages.telemetry import CapacityReport
from drlctl.site.site_config import read_limits
from tests.support.core.devices import ON_DEVICE, ON_EDGE, outcome_in
from tests.support.core.machines import (
    FixedFallback,
    computed,
    decision,
    features,
    make_device,
    pass_time,
    submit,
    tiny_manifest,
)
from tests.support.core.parts import HALF_SPEED, list_work, report_servers, report_speed, result_for

EDGE = NodeTelemetry(tier="edge", slowdown=1.0, speeds={tiny_manifest().version: HALF_SPEED})


def make_two_routes(
    *nodes: NodeTelemetry, routing: Routing = "price"
) -> tuple[DeviceMachine, Peer]:
    """A device with a home edge, and its second route, which reports these nodes."""
    device = make_device(fallback=lambda _: ON_EDGE, routing=routing, max_in_flight=9)
    report_servers(device, EDGE, NodeTelemetry(tier="cloud"))
    other = Peer(Connection(0.1, 1.0, b"other"))
    device.node.peers.add_route(other)
    other.connection.resume(Pong(sequence=0, nodes=nodes), 0.02, 1.0)
    return device, other


def observe(device: DeviceMachine, request_id: int = 1, deadline_s: float = 1.0) -> Observation:
    device.handle(submit(request_id, 1.0, deadline_s=deadline_s))
    return device.requests[request_id].observation


def test_on_the_direct_route_the_cloud_stands_in_for_the_edge() -> None:
    cloud = replace(
        EDGE, tier="cloud", speeds={tiny_manifest().version: Speed((("fp32", 0.5),))}, cores=4
    )
    device, other = make_two_routes(cloud)
    seen = observe(device)
    assert (seen.route, seen.nodes[2].reachable) == ("other", False)
    assert (seen.nodes[1].time_factor, seen.nodes[1].cores, seen.nodes[1].age_s) == (0.25, 4, 0.01)
    assert other.attempts[1].plan.decision.cuts == (0, 0)
    device.node.peers.by_name[b"other"] = other
    reply = replace(result_for(1, 1.5, Span(compute_s=0.25, dwell_s=0.25)), peer=b"other")
    assert outcome_in(device.handle(reply)).breakdown.compute_s == (0, 0, 0.25)


@pytest.mark.parametrize("fault", ["", "lost", "failing"])
def test_a_faster_edge_gets_the_request_unless_it_is_lost_or_failing(fault: str) -> None:
    device, other = make_two_routes(replace(EDGE, time_factor=0.1), NodeTelemetry(tier="cloud"))
    if fault == "lost":
        other.connection.mark_lost("test")
        device.node.peers.up.servers["edge"] = replace(EDGE, backlog_s=0.5)
    elif fault == "failing":
        other.breakers.note_failure("edge", 1.0, is_lost=True)
        device.node.peers.up.servers["edge"] = replace(EDGE, backlog_s=5.0)
    assert observe(device).route == ("" if fault else "other")


def test_requests_that_wait_for_a_route_count_as_outstanding_on_it_alone() -> None:
    device, other = make_two_routes(EDGE, routing="least-outstanding")
    for request_id in range(5):
        device.handle(submit(request_id, 1.0, replace(ON_EDGE, route="other")))
    seen = [observe(device, request_id) for request_id in range(5, 9)]
    assert [each.route for each in seen] == [""] * 4
    assert (len(other.attempts), seen[0].nodes[1].backlog_s) == (3, 0)
    assert [node.num_own for node in seen[1].nodes] == [0, 1, 0]


@pytest.mark.parametrize(
    ("cuts", "usual"), [((0, 3), (0.0962, 0, 0)), ((0, 1), (0.092, 176, 0.021))]
)
def test_the_router_learns_the_usual_request(
    cuts: tuple[int, int], usual: tuple[float, ...]
) -> None:
    device, _ = make_two_routes(EDGE)
    device.handle(submit(1, 1.0, decision(cuts)))
    found = device.observer.routes._router.usual
    assert (found.edge_s, found.wan_bytes, found.cloud_s) == pytest.approx(usual)


@pytest.mark.parametrize(("deadline_s", "is_hidden"), [(0.07, True), (0.05, False)])
def test_a_failing_edge_is_hidden_only_if_the_device_can_be_on_time(
    deadline_s: float, *, is_hidden: bool
) -> None:
    device = make_device(asks=True)
    report_servers(device, EDGE)
    device.node.peers.upstream.breakers.note_failure("edge", 1.0, is_lost=True)
    device.handle(submit(0, 1.0, ON_DEVICE, deadline_s=0.04))
    assert observe(device, deadline_s=deadline_s).nodes[1].reachable != is_hidden


@pytest.mark.parametrize("may_degrade", [False, True])
def test_the_observation_has_the_contention_and_the_pressure_of_the_route(
    *, may_degrade: bool
) -> None:
    limits = read_limits("lossy.under_pressure = ['all']") if may_degrade else RequestLimits()
    device = make_device(asks=True, limits=limits)
    capacities = {tiny_manifest().version: CapacityReport(1, 1, 1, pressure=0.5)}
    cloud = NodeTelemetry(tier="cloud", num_waiting=20, capacities=capacities)
    report_servers(device, replace(EDGE, num_waiting=10), cloud, others_shares=(0.5, 0.5))
    seen = observe(device)
    assert seen.contention == pytest.approx((1.0, 0.0, 3.0))
    assert seen.pressure == (0.5 if may_degrade else 0.0)


def test_a_request_at_risk_is_on_one_route_at_a_time() -> None:
    device, other = make_two_routes(EDGE)
    report_speed(device, Speed(absent=("fp32",)))
    out = device.handle(submit(1, 1.0)) + pass_time(device, 1.0, 1.9)
    assert (len(list_work(out)), other.connection.takes_work) == (1, True)


@pytest.mark.parametrize(
    ("tiers", "sick", "cuts"),
    [
        ("edge cloud", "", (1, 2)),
        ("edge", "", (1, 3)),
        ("cloud", "", (1, 1)),
        ("edge cloud", "edge", (1, 1)),
    ],
)
def test_a_refused_request_keeps_its_partition_points_if_the_next_route_can_follow_them(
    tiers: str, sick: str, cuts: tuple[int, int]
) -> None:
    device, other = make_two_routes(
        *(replace(EDGE, tier=tier) for tier in tiers.split()), routing="round-robin"
    )
    device.decider.fallback = FixedFallback(lambda _: decision((1, 2)))
    device.handle(submit(1, 1.0))
    device.handle(computed(1, 1.0, 1.01, [features()]))
    other.breakers.sick = sick.split()
    request = device.requests[1]
    request.first.end, request.first.state = Failed("overload", ""), "ended"
    options = device._flow.failover.list_options(request, [request.first], 1.02)
    assert [each.plan.decision.cuts for each in options if each.route == b"other"] == [cuts]


def test_unsent_bytes_for_an_edge_on_the_same_link_count_on_both_routes() -> None:
    device, other = make_two_routes(EDGE)
    device.node.peers.up.on_same_link = [other.connection]
    device.handle(submit(0, 1.0, replace(decision((1, 3)), route="other")))
    assert [route.uplink.outstanding_bytes for route in observe(device).routes] == [176, 176]
