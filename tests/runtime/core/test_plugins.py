"""Tests of features that plug into a node, and of errors in them."""

from __future__ import annotations

import pytest

from drlctl.runtime.core.events import Note
from drlctl.runtime.core.plugins import RequestHook
from drlctl.runtime.core.request import Attempt, Request, Response
from drlctl.runtime.messages import Decision
from tests.support.core.exact_site import IN_CLOUD, ON_DEVICE, PLACES, ExactSite
from tests.support.core.machines import LOGITS, computed, make_device, runs, sent, submit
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
