"""A cascade: an unconfident lossy response is computed again exactly, and is delivered only if that fails."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.envs.scenario import Techniques
from drlctl.envs.simulation.compiled.setup import Setup
from drlctl.envs.simulation.event_driven.constants import SimulationConstants
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import Decision, Failure, Result, Span
from drlctl.runtime.node.device.cascade import DELIVERY_S
from drlctl.runtime.node.device.machine import DeviceMachine
from drlctl.runtime.protocol.events import ConnectionChanged, Event, Instruction
from drlctl.site.description import read_limits
from tests.envs.profiles import make_fixed_scenario, make_profile
from tests.runtime.node.device.test_failover import outcome_in
from tests.runtime.protocol_helpers import LOGITS, computed, decision, make_device, pass_time, received, runs, sent, submit, tiny_manifest

MODEL = replace(tiny_manifest(), variants=dict.fromkeys(("fp32", "small"), tiny_manifest().variants["fp32"]))
SMALL = replace(decision((3, 3)), variant="small")
EXACT = decision((0, 3))
UNSURE = -LOGITS
"""Class 0 with a confidence of 0.67.  LOGITS has class 1."""


def respond(logits: np.ndarray, *decisions: Decision, **fields: Any) -> tuple[DeviceMachine, list[Instruction]]:
    """A device that has computed the first response to a request whose deadline is at 1.5 s, and what it has done then."""
    left = iter(decisions or (SMALL, EXACT))
    device = make_device(manifest=MODEL, limits=read_limits("techniques.cascade_below = 0.8"), fallback=lambda _: next(left))
    (run,) = runs(device.handle(submit(1, 1.0, deadline_s=0.5, **fields)))
    return device, device.handle(computed(run.request_id, 1.0, 1.03, [logits]))


def result(logits: np.ndarray, at_s: float) -> Event:
    return received(Result(request_id=1, exit=1, spans=(Span(),)), [logits], at_s=at_s, source="up")


def test_confident_responses_exact_ones_and_those_to_own_decisions_are_final() -> None:
    for _, out in (respond(9 * UNSURE), respond(UNSURE, decision((3, 3))), respond(UNSURE, given=SMALL)):
        assert outcome_in(out).prediction == 0


def test_the_exact_response_replaces_an_unconfident_one() -> None:
    device, out = respond(UNSURE)
    assert not sent(out, "down")
    outcome = outcome_in(device.handle(result(LOGITS, 1.2)))
    assert (outcome.status, outcome.decision, outcome.prediction, outcome.losses) == ("ok", EXACT, 1, "")


def test_the_second_round_cannot_be_lossy() -> None:
    _, out = respond(UNSURE, SMALL, SMALL)
    assert [run.variant for run in runs(out)] == ["fp32"]


@pytest.mark.parametrize("grace_s", [0.0, 30.0])
@pytest.mark.parametrize(
    "event",
    [
        None,
        received(Failure(request_id=1, status="overload", message=""), at_s=1.1, source="up"),
        ConnectionChanged(source="up", change="closed", at_s=1.1),
        result(LOGITS * math.nan, 1.1),
    ],
    ids=["silent", "refused", "lost", "broken"],
)
def test_the_first_response_is_on_time_if_no_exact_one_comes(event: Event | None, grace_s: float) -> None:
    device, _ = respond(UNSURE, grace_s=grace_s)
    outcome = outcome_in((device.handle(event) if event else []) + pass_time(device, 1.1, 1.501 - DELIVERY_S))
    assert (outcome.status, outcome.decision, outcome.prediction, outcome.losses) == ("ok", SMALL, 0, "small")
    assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s)
    assert not sent(device.handle(result(LOGITS, 1.495)), "down")
    assert not device.requests


@pytest.mark.parametrize(("grace_s", "status", "prediction"), [(0.0, "deadline", None), (30.0, "late", 0)])
def test_a_device_that_has_stalled_does_not_call_the_response_on_time(grace_s: float, status: str, prediction: int | None) -> None:
    outcome = outcome_in(respond(UNSURE, grace_s=grace_s)[0].handle(result(LOGITS, 1.6)))
    assert (outcome.status, outcome.prediction) == (status, prediction)


def test_both_simulators_refuse_the_setting() -> None:
    scenario = replace(make_fixed_scenario(), techniques=Techniques(cascade_below=0.8))
    with pytest.raises(InvalidConfig, match="cascade_below"):
        SimulationConstants(scenario, make_profile(), "test")
    with pytest.raises(InvalidConfig, match="cascade_below"):
        Setup(scenario, make_profile(), None, "test", expected_error=False)
