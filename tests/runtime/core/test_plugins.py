"""Tests of features that plug into a node, and of errors in them."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from drlctl.runtime.core.events import Instruction, Note, Tick, Undelivered
from drlctl.runtime.core.plugins import Extension, Faulted, Notice, RequestHook
from drlctl.runtime.core.request import Attempt, Request, Response
from drlctl.runtime.messages import Ack, Decision, Leaving
from tests.support.core.devices import outcome_in
from tests.support.core.exact_site import IN_CLOUD, ON_DEVICE, PLACES, ExactSite
from tests.support.core.machines import (
    LOGITS,
    computed,
    make_device,
    make_node,
    received,
    runs,
    sent,
    submit,
)
from tests.support.core.parts import result_for
from tests.support.faults.network import CLOUD


class Repeater(RequestHook[Request]):
    """Answers every request with the first response."""

    response: Response | None = None

    def answer(self, request: Request, decision: Decision | None, at_s: float) -> Response | None:
        return self.response

    def on_end(self, request: Request, computed: Attempt | None, at_s: float) -> None:
        if computed is not None:
            self.response = computed.end


def fail(*arguments: object) -> None:
    raise ZeroDivisionError


@pytest.mark.parametrize("place", PLACES)
def test_a_new_hook_works_on_every_tier(place: str) -> None:
    site = ExactSite(IN_CLOUD)
    site.processes[place].machine.node.plug(Repeater())
    for _ in range(3):
        site.request()
        assert site.finish()[-1].status == "ok"
    assert site.started == {CLOUD: [0]}


def test_an_error_in_a_flow_ends_only_its_request() -> None:
    device = make_device(fallback=lambda seen: fail() if seen.request_id == 1 else ON_DEVICE)
    (outcome,) = sent(device.handle(submit(1, 1.0)), "down")
    assert (outcome.status, device.requests, device.node.counters["faults"]) == ("internal", {}, 1)
    assert runs(device.handle(submit(2, 1.0)))


@pytest.mark.parametrize("method", ["prepare", "answer", "on_end", "on_outcome"])
def test_each_request_gets_one_outcome_despite_an_error_in_a_hook(method: str) -> None:
    device = make_device(max_in_flight=2)
    device.node.plug(type("Broken", (RequestHook,), {method: fail})())
    out = [each for number in range(3) for each in device.handle(submit(number, 1.0, ON_DEVICE))]
    out += device.handle(computed(0, 1.0, 1.03, [LOGITS]))
    out += device.handle(computed(1, 1.03, 1.06, [LOGITS]))
    assert sorted(each.request_id for each in sent(out, "down")) == [0, 1, 2]
    assert any(isinstance(each, Note) and each.level == "error" for each in out)


class Listener(Extension):
    """Keeps its notices."""

    def __init__(self, *handles: type) -> None:
        self.handles = handles
        self.notices: list[Notice] = []

    def handle(self, event: Notice) -> Sequence[Instruction]:
        self.notices.append(event)
        return ()


def test_an_extension_gets_the_ticks_that_it_has_asked_for() -> None:
    cloud, periodic, timed = make_node("cloud", upstream=False), Listener(Tick), Listener()
    timed.next_tick_at_s = 3.0
    cloud.node.plug(periodic, timed)
    for at_s, memory_bytes in ((1.0, 0), (2.0, 5), (cloud.next_tick_at_s, 0)):
        cloud.handle(Tick(at_s=at_s, memory_bytes=memory_bytes))
    assert [[tick.at_s for tick in each.notices] for each in (periodic, timed)] == [[2.0], [3.0]]


def test_an_extension_hears_of_its_own_lost_transfers_of_leaving_nodes_and_of_errors() -> None:
    edge, listener = make_node(), Listener(Undelivered, Leaving, Faulted)
    edge.node.plug(listener, type("Broken", (Extension,), {"handles": (Ack,), "handle": fail})())
    probe, request, transfer = (
        Undelivered(target="up", request_id=id, at_s=1) for id in (-1, 1, 2**50)
    )
    leaving, broken = received(Leaving(), at_s=1), received(Ack(request_id=1), at_s=1)
    for event in (probe, request, transfer, leaving, broken):
        edge.handle(event)
    assert listener.notices == [transfer, leaving, Faulted(broken)]


def test_an_error_outside_a_flow_fails_the_request_of_a_client_but_blames_no_server() -> None:
    device = make_device()
    device.intake.build = device.node.pipeline.on_reply = fail
    assert outcome_in(device.handle(submit(1, 1.0))).status == "internal"
    assert [type(each) for each in device.handle(result_for(1, 1.0))] == [Note]
