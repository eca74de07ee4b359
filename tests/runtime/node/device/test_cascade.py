"""A cascade on the device: the small model's unsure answer counts if the large model gives none in time."""

from __future__ import annotations

import math

import pytest
from msgspec.structs import replace

from drlctl.runtime.messages import Decision, Failure, Result, Span
from drlctl.runtime.node.device.failover import ANSWERING_S
from drlctl.runtime.node.device.machine import DeviceMachine
from drlctl.runtime.protocol.events import ConnectionChanged, Event
from drlctl.runtime.transport.codecs.payload import pack
from tests.runtime.node.device.test_hedging import outcome_in
from tests.runtime.protocol_helpers import (
    IMAGE,
    LOGITS,
    computed,
    image,
    make_device,
    pass_time,
    received,
    runs,
    sent,
    submit,
    tiny_manifest,
)

VARIANT = replace(tiny_manifest().variants["fp32"], cuts=((IMAGE,),) * 3, exit_thresholds=(0.5,), exit_shares=(0.5, 0.5))
TASK = replace(tiny_manifest(), models=("small", "large"), num_stages=2, exit_ends=(1, 2), variants={"fp32": VARIANT})
CASCADE = Decision(model="tiny", variant="fp32", cuts=(1, 2), exit=1, early_exit=True)
SMALL = Decision(model="tiny", variant="fp32", cuts=(1, 1), exit=0)


def unsure() -> DeviceMachine:
    """A device whose small model has found class 0, and which waits for the large one.  The deadline is at 1.5 s."""
    device = make_device(manifest=TASK)
    (run,) = runs(device.handle(submit(1, 1.0, CASCADE, 0.5)))
    done = replace(computed(run.request_id, 1.0, 1.02, [image()]), exit=None, unsure=pack([-LOGITS]))
    assert sent(device.handle(done), "up")
    return device


def result(logits: object, at_s: float) -> Event:
    return received(Result(request_id=1, exit=1, spans=(Span(),)), [logits], at_s=at_s, source="up")


def test_the_large_models_answer_counts_if_it_is_in_time() -> None:
    outcome = outcome_in(unsure().handle(result(LOGITS, 1.2)))
    assert (outcome.decision, outcome.exit, outcome.prediction) == (CASCADE, 1, 1)


def test_the_small_model_answers_just_before_the_deadline_without_computing_again() -> None:
    device = unsure()
    assert not sent(pass_time(device, 1.02, 1.499 - ANSWERING_S), "down")
    out = pass_time(device, 1.499 - ANSWERING_S, 1.499)
    outcome = outcome_in(out)
    assert (outcome.status, outcome.exit, outcome.prediction, outcome.first_decision, outcome.decision) == ("ok", 0, 0, CASCADE, SMALL)
    assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s)
    assert not runs(out)
    assert not sent(device.handle(result(LOGITS, 1.4995)), "down")
    assert not device.requests
    assert not device.node.pipeline.requests


@pytest.mark.parametrize(
    "event",
    [
        received(Failure(request_id=1, status="overload", message=""), at_s=1.1, source="up"),
        ConnectionChanged(source="up", change="closed", at_s=1.1),
        result(LOGITS * math.nan, 1.1),
    ],
    ids=["refused", "lost", "broken"],
)
def test_the_small_model_answers_at_once_if_the_large_one_fails(event: Event) -> None:
    outcome = outcome_in(unsure().handle(event))
    assert (outcome.status, outcome.exit, outcome.prediction, outcome.latency_s) == ("ok", 0, 0, pytest.approx(0.1))


def test_an_unsure_answer_after_the_deadline_is_late() -> None:
    assert outcome_in(unsure().handle(result(LOGITS, 1.6))).status == "deadline"


def test_a_device_refuses_to_run_the_large_model() -> None:
    outcome = outcome_in(make_device(manifest=TASK).handle(submit(1, 1.0, replace(CASCADE, cuts=(2, 2)))))
    assert outcome.status == "bad_input"
    assert "a device runs only small" in outcome.message
