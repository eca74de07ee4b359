"""Tests that a server shares its capacity by authenticated member."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.runtime.core.events import CancelRun, Instruction, Revoked, Send
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.core.server import ServerMachine
from drlctl.runtime.inference.tenancy import TenancyConfig, TenantConfig
from drlctl.runtime.messages import Failure
from tests.support.core.machines import (
    LOGITS,
    computed,
    make_spec,
    runs,
    server_of,
    tiny_manifest,
    work,
)
from tests.support.core.queue_simulation import Arrival, OneModelQueue, simulate


def make_edge(**limits: float) -> ServerMachine:
    spec = replace(make_spec("edge", max_waiting=100), **limits)
    return server_of(spec, HostedModels([tiny_manifest()]), None, Downstream())


def send(
    edge: ServerMachine, member: str, request_id: int, *, is_late: bool = False
) -> list[Instruction]:
    """Each request comes over a new connection, and claims to be from another device."""
    event = work(request_id, 1.0, (0, 3), 0, budget_s=30, peer=f"{member} {request_id}".encode())
    claim = replace(event.message, member=f"device-{request_id}", is_late=is_late)
    return edge.handle(replace(event, member=member, message=claim))


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("limit", [{"max_waiting": 6}, {"max_input_bytes": 24}], ids=str)
def test_a_full_server_makes_room_at_the_cost_of_the_busy_member(
    limit: dict[str, float], *, is_late: bool
) -> None:
    edge = make_edge(**limit)
    for request_id in range(10):
        send(edge, "busy", request_id, is_late=is_late)

    (reply,) = [each for each in send(edge, "light", 0, is_late=is_late) if isinstance(each, Send)]
    assert isinstance(reply.message, Failure)
    assert reply.peer.startswith(b"busy")
    assert edge.list_members() == {"busy", "light"}


def test_removing_a_member_drops_its_running_and_waiting_work() -> None:
    edge = make_edge()
    (first,) = runs(send(edge, "removed", 0))
    send(edge, "removed", 1)
    send(edge, "other", 2)

    assert edge.handle(Revoked(member="removed", at_s=1.01)) == [CancelRun(0)]
    assert edge.list_members() == {"other"}
    (second,) = edge.handle(computed(first.request_id, 1.0, 1.02, [LOGITS]))
    assert edge.node.pipeline.requests[second.request_id].member == "other"


def test_more_tenants_and_earlier_deadlines_earn_a_member_no_larger_share() -> None:
    tenancy = TenancyConfig(tenants=tuple(TenantConfig(name=name) for name in "abc"))
    greedy = [
        Arrival(at_s=0, seconds=0.05, member="greedy", tenant=name, left_s=100)
        for name in "abc" * 40
    ]
    modest = [Arrival(at_s=0, seconds=0.05, member="modest", tenant="a", left_s=200)] * 120

    fates = simulate(OneModelQueue(1000, tenancy), [*greedy, *modest])
    first = sorted(fates, key=lambda fate: fate.started_at_s)[:100]
    assert sum(fate.arrival.member == "modest" for fate in first) == pytest.approx(50, abs=3)


def test_removing_an_edge_drops_the_work_that_it_has_forwarded() -> None:
    cloud = server_of(make_spec("cloud"), HostedModels([tiny_manifest()]), None, Downstream())
    event = work(0, 1.0, (0, 0), 0)
    forwarded = replace(event.message, member="camera")
    assert runs(cloud.handle(replace(event, member="edge", message=forwarded)))

    assert cloud.handle(Revoked(member="edge", at_s=1.01)) == [CancelRun(0)]
    assert not cloud.node.pipeline.requests


def test_a_full_tenant_does_not_displace_the_late_work_of_another() -> None:
    """Each tenant has room for two inputs of four bytes."""
    tenancy = TenancyConfig(tenants=(TenantConfig(name="full"), TenantConfig(name="other")))
    spec = replace(make_spec("edge", max_waiting=100), max_input_bytes=16, tenancy=tenancy)
    edge = server_of(spec, HostedModels([tiny_manifest()]), None, Downstream())
    for request_id, tenant in enumerate(["full", "full", "other", "full"]):
        event = work(request_id, 1.0, (0, 3), 0, budget_s=30)
        message = replace(event.message, tenant=tenant, is_late=tenant == "other")
        edge.handle(replace(event, message=message))

    held = [request.tenant for request in edge.node.pipeline.requests.values()]
    assert held == ["full", "full", "other"]


@pytest.mark.parametrize(("is_late", "expected_load"), [(False, 0.031), (True, 0.0)])
def test_late_work_is_no_load_for_other_devices(*, is_late: bool, expected_load: float) -> None:
    """The model takes 31 ms, and the load is measured over one second."""
    edge = make_edge()
    edge.node.down.register(b"light", 0.5)
    send(edge, "busy", 0, is_late=is_late)
    load = edge.node.down.measure_others_load(b"light", 1.5, is_probe=False)
    assert load == pytest.approx(expected_load)
