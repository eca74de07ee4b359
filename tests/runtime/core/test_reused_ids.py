"""Tests of request ids that clients use again before the first request has ended."""

from __future__ import annotations

from collections import Counter

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.runtime.core.events import Event, Run
from drlctl.runtime.messages import Outcome, Result, Span
from drlctl.runtime.node.build import Machine
from tests.support.core.devices import answered_clients
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    features,
    make_device,
    make_node,
    received,
    runs,
    sent,
    submit,
    tick,
    work,
)

STEPS = st.lists(
    st.one_of(
        st.tuples(
            st.just("ask"),
            st.integers(0, 2),
            st.sampled_from([0.05, 0.5, 0.0]),
            st.sampled_from([(3, 3), (1, 3), (0, 3)]),
        ),
        st.tuples(st.just("done")),
        st.tuples(st.just("answer"), st.integers(0, 2)),
        st.tuples(st.just("tick")),
    ),
    min_size=20,
    max_size=40,
)


class ServedNode:
    """A node, its worker, and the responses to each client."""

    def __init__(self, node: Machine) -> None:
        self.node = node
        self.running: Run | None = None
        self.responses: Counter[bytes] = Counter()

    def handle(self, event: Event) -> None:
        out = self.node.handle(event)
        self.responses.update(answered_clients(out))
        for run in runs(out):
            assert self.running is None, "the worker does one thing at a time"
            self.running = run

    def done(self, at_s: float) -> None:
        """Let the worker finish its job, if it has one."""
        if self.running is not None:
            run, self.running = self.running, None
            event = computed(
                run.request_id, at_s - 0.01, at_s, [LOGITS if run.exit is not None else features()]
            )
            self.handle(event)


@pytest.mark.slow
@pytest.mark.parametrize("tier", ["device", "edge"])
@given(steps=STEPS)
def test_every_request_has_one_response(tier: str, steps: list[tuple[object, ...]]) -> None:
    """Clients that share ids get exactly one response to each request."""
    served = ServedNode(make_device() if tier == "device" else make_node("edge"))
    at_s, requests = 1.0, []
    for kind, *rest in steps:
        at_s += 0.02
        if kind == "ask":
            request_id, left_s, cuts = rest
            requests.append(b"%d" % len(requests))
            cuts = cuts if tier == "device" else (0, cuts[0])
            if tier == "device":
                event = submit(request_id, at_s, decision(cuts), deadline_s=left_s)
            else:
                event = work(request_id, at_s, cuts, 0, budget_s=left_s)
            served.handle(msgspec.structs.replace(event, peer=requests[-1]))
        elif kind == "done":
            served.done(at_s)
        elif kind == "answer":
            served.handle(
                received(
                    Result(request_id=rest[0], exit=1, spans=(Span(),)),
                    [LOGITS],
                    at_s=at_s,
                    source="up",
                )
            )
        else:
            served.handle(tick(at_s))

    served.handle(tick(at_s + 1.0))
    served.done(at_s + 1.0)
    assert served.responses == Counter(requests)


def test_an_expired_job_does_not_end_another_request_of_its_id() -> None:
    """A repeated id of an expired request is a new request, which runs."""
    device = make_device()
    device.handle(submit(1, 1.0, decision((3, 3)), deadline_s=5.0))
    device.handle(submit(2, 1.0, decision((3, 3)), deadline_s=0.1))
    (late,) = sent(device.handle(tick(1.11)), "down")
    assert isinstance(late, Outcome)
    assert late.status == "deadline"
    device.handle(submit(2, 1.12, decision((3, 3)), deadline_s=5.0))
    out = device.handle(computed(1, 1.0, 1.2, [LOGITS]))
    assert [run.request_id for run in runs(out)] == [2]
    assert [
        message.request_id for message in sent(out, "down") if isinstance(message, Outcome)
    ] == [1]
    (outcome,) = sent(device.handle(computed(2, 1.2, 1.3, [LOGITS])), "down")
    assert isinstance(outcome, Outcome)
    assert outcome.status == "ok"
