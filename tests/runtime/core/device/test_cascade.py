"""A cascade on the device: a risky first response escalates, and is delivered only if the owner
allows degraded responses.
"""

from __future__ import annotations

import math
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.artifacts.losses import Evidence
from drlctl.runtime.core.device.cascade import find_delivery_at_s
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import ConnectionChanged, Event, Instruction, Send, Tick
from drlctl.runtime.inference.tenancy import TenancyConfig, TenantConfig
from drlctl.runtime.messages import Failure, NodeTelemetry, Result, Span, Work
from drlctl.site.site_config import read_limits
from tests.support.core.devices import FixedPolicy, outcome_in
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    make_device,
    make_spec,
    pass_time,
    received,
    runs,
    sent,
    submit,
    tiny_manifest,
)
from tests.support.core.parts import failure_for, list_work, make_request, report_servers

FULL = tiny_manifest().variants["fp32"]
MODEL = replace(
    tiny_manifest(),
    variants={"fp32": FULL, "small": replace(FULL, checks=((), (8.0,) * 300 + (-0.1,) * 100))},
    evidence={
        "small": Evidence(
            techniques=("small",), num_examples=100, num_changed=10, saved_time=0.5, saved_traffic=0
        )
    },
)
SMALL = replace(decision((3, 3)), variant="small")
EXACT = decision((0, 3))
CASCADE = replace(EXACT, first=("small", 1))
TARGET = "lossy.agreement = 0.99"
DEGRADING = f"{TARGET}\nlossy.always = ['all']\nlossy.under_pressure = ['all']"
FIRST_CLASS = np.float32(np.arange(LOGITS.size) == 0).reshape(LOGITS.shape)
"""Logits for class 0 with a margin of 1. LOGITS has class 1."""
FAULTS = {
    "silent": None,
    "refused": received(
        Failure(request_id=1, status="overload", message=""), at_s=1.1, source="up"
    ),
    "lost": ConnectionChanged(source="up", change="closed", at_s=1.1),
    "broken": received(
        Result(request_id=1, exit=1, spans=(Span(),)), [LOGITS * math.nan], at_s=1.1, source="up"
    ),
}


def start(settings: str, **fields: Any) -> tuple[DeviceMachine, list[Instruction]]:
    """A device that has decided a request whose deadline is at 1.5 s."""
    device = make_device(manifest=MODEL, limits=read_limits(settings), fallback=lambda _: CASCADE)
    return device, device.handle(submit(1, 1.0, deadline_s=0.5, **fields))


def respond(
    settings: str, *, is_risky: bool = True, error: str = "", **fields: Any
) -> tuple[DeviceMachine, list[Instruction]]:
    """That device after the first step, and what it has done then."""
    device, out = start(settings, **fields)
    (run,) = runs(out)
    assert run.variant == "small"
    logits = FIRST_CLASS * (0.1 if is_risky else 9)
    return device, device.handle(
        replace(computed(run.request_id, 1.0, 1.03, [logits]), error=error)
    )


def result(logits: np.ndarray, at_s: float, request_id: int = 1) -> Event:
    return received(
        Result(request_id=request_id, exit=1, spans=(Span(),)), [logits], at_s=at_s, source="up"
    )


def test_a_safe_response_is_final_and_says_what_produced_it() -> None:
    outcome = outcome_in(respond(TARGET, is_risky=False)[1])
    assert (outcome.decision, outcome.prediction, outcome.losses) == (SMALL, 0, "small, cascade")


@pytest.mark.parametrize("settings", [TARGET, DEGRADING])
@pytest.mark.parametrize("error", ["", "the step has failed"])
def test_the_exact_response_replaces_a_risky_or_failed_one(settings: str, error: str) -> None:
    device, out = respond(settings, error=error)
    assert not sent(out, "down")
    assert [work.decision for work in sent(out, "up") if isinstance(work, Work)] == [EXACT]
    outcome = outcome_in(device.handle(result(LOGITS, 1.2)))
    assert (outcome.status, outcome.decision, outcome.prediction, outcome.losses) == (
        "ok",
        EXACT,
        1,
        "",
    )


@pytest.mark.parametrize(
    ("settings", "fields"), [("lossy.always = ['all']", {}), (TARGET, {"exact": True})]
)
def test_no_cascade_runs_without_a_target_or_for_a_caller_who_wants_exact_responses(
    settings: str, fields: dict[str, Any]
) -> None:
    assert [run.variant for run in runs(start(settings, **fields)[1])] == ["fp32"]


@pytest.mark.parametrize("fault", FAULTS)
def test_a_risky_response_is_never_delivered_without_degradation(fault: str) -> None:
    device, _ = respond(TARGET)
    out = (device.handle(event) if (event := FAULTS[fault]) else []) + pass_time(device, 1.1, 1.6)
    assert {run.variant for run in runs(out)} <= {"fp32"}
    assert outcome_in(out).prediction is None


@pytest.mark.parametrize("grace_s", [0.0, 30.0])
@pytest.mark.parametrize("fault", FAULTS)
def test_with_degradation_the_first_response_is_on_time_if_no_exact_one_comes(
    fault: str, grace_s: float
) -> None:
    device, _ = respond(DEGRADING, grace_s=grace_s)
    outcome = outcome_in(
        (device.handle(event) if (event := FAULTS[fault]) else []) + pass_time(device, 1.1, 1.46)
    )
    assert (outcome.status, outcome.decision, outcome.prediction, outcome.losses) == (
        "ok",
        SMALL,
        0,
        "small",
    )
    assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s)
    assert not sent(device.handle(result(LOGITS, 1.495)), "down")
    assert device.ledger.balance.degraded.total == 1
    assert not device.requests


@pytest.mark.parametrize(
    ("grace_s", "status", "prediction"), [(0.0, "deadline", None), (30.0, "late", 0)]
)
def test_a_device_that_has_stalled_does_not_call_the_response_on_time(
    grace_s: float, status: str, prediction: int | None
) -> None:
    outcome = outcome_in(respond(DEGRADING, grace_s=grace_s)[0].handle(result(LOGITS, 1.6)))
    assert (outcome.status, outcome.prediction) == (status, prediction)


@pytest.mark.parametrize("does_agree", [True, False])
def test_escalations_recalibrate_the_threshold(*, does_agree: bool) -> None:
    """The build has seen no margin of 4.

    The threshold falls below it only if the full model keeps agreeing.
    """
    device = make_device(manifest=MODEL, limits=read_limits(TARGET), fallback=lambda _: CASCADE)
    losses = []
    for number in range(1, 401):
        at_s = 1 + number / 1000
        (run,) = runs(device.handle(submit(number, at_s, deadline_s=0.5)))
        out = device.handle(computed(run.request_id, at_s, at_s, [4 * FIRST_CLASS]))
        if not sent(out, "down"):
            out = device.handle(result(FIRST_CLASS if does_agree else LOGITS, at_s, run.request_id))
        losses.append(outcome_in(out).losses)

    assert losses[0] == ""
    assert ("small, cascade" in losses) == does_agree


def test_each_tenant_has_its_own_threshold() -> None:
    """The full model keeps agreeing at a margin of 4, but only tenant `a` has seen that."""
    tenancy = TenancyConfig(tenants=(TenantConfig(name="a"), TenantConfig(name="b")))
    spec = replace(make_spec("device"), tenancy=tenancy)
    device = make_device(
        manifest=MODEL, limits=read_limits(TARGET), fallback=lambda _: CASCADE, spec=spec
    )

    def escalates(number: int, tenant: str) -> bool:
        at_s = 1 + number / 1000
        device.handle(submit(number, at_s, deadline_s=0.5, tenant=tenant))
        out = device.handle(computed(number, at_s, at_s, [4 * FIRST_CLASS]))
        if list_work(out):
            device.handle(result(FIRST_CLASS, at_s, number))
        return bool(list_work(out))

    assert not all(escalates(number, "a") for number in range(400))
    assert escalates(400, "b")


@pytest.mark.parametrize("does_agree", [True, False])
def test_audits_recalibrate_the_threshold(*, does_agree: bool) -> None:
    """A margin of 9 is safe for the build, so only audits can show that it no longer is."""
    policy = FixedPolicy("a", CASCADE, unused_decisions=(EXACT,))
    device = make_device(manifest=MODEL, limits=read_limits(TARGET), policy=policy, controller=True)
    report_servers(device, NodeTelemetry(tier="edge", slowdown=1.0))
    exact = FIRST_CLASS if does_agree else LOGITS

    def escalates(number: int) -> bool:
        at_s = 1 + number / 10_000
        device.handle(submit(number, at_s, deadline_s=0.5))
        out = device.handle(computed(number, at_s, at_s, [9 * FIRST_CLASS]))
        is_delivered = bool(sent(out, "down"))
        # An audit belongs to a client of the device's own, so the reply needs its local id.
        while works := [each for each in out if isinstance(each, Send) and each.target == "up"]:
            out = device.handle(result(exact, at_s, works[0].request_id))
        return not is_delivered

    assert any(map(escalates, range(1000))) != does_agree
    assert device.node.counters["audits"]


@pytest.mark.parametrize(("deadline_s", "delivery_at_s"), [(1.0, 0.9), (0.05, 0.04)])
def test_a_kept_response_is_delivered_shortly_before_the_deadline(
    deadline_s: float, delivery_at_s: float
) -> None:
    assert find_delivery_at_s(make_request(deadline_s=deadline_s)) == pytest.approx(delivery_at_s)


def test_without_time_for_the_full_model_a_risky_response_is_delivered_at_once() -> None:
    out = start(DEGRADING)[0].handle(computed(1, 1.0, 1.46, [FIRST_CLASS * 0.1]))
    assert (outcome_in(out).losses, list_work(out)) == ("small", [])


def test_a_failed_escalation_shows_nothing_of_the_first_step() -> None:
    outcome = outcome_in(respond(TARGET)[0].handle(failure_for(1, 1.1, "bad_input")))
    assert (outcome.decision, outcome.first_decision, outcome.losses) == (EXACT, None, "")


def test_a_sick_device_skips_the_first_step() -> None:
    device = make_device(manifest=MODEL, limits=read_limits(TARGET), fallback=lambda _: CASCADE)
    device.handle(Tick(at_s=0.9, is_sick=True))
    assert [work.decision for work in list_work(device.handle(submit(1, 1.0)))] == [EXACT]


@pytest.mark.parametrize("has_episode", [False, True])
def test_the_policy_learns_recent_escalation_rates_outside_episodes(*, has_episode: bool) -> None:
    """Of the 400 examples of the build 100 were risky, and so are all new ones."""
    policy = FixedPolicy("a", CASCADE)
    policy.keep_to = Mock()
    device = make_device(manifest=MODEL, limits=read_limits(TARGET), policy=policy)
    device.node.clients.find(b"client", 0).has_episode = has_episode
    for number, at_s in enumerate([1.0] * 100 + [2.9, 3.1, 3.2, 63.0, 124.0]):
        device.handle(submit(number, at_s))
        device.handle(computed(number, at_s, at_s, [FIRST_CLASS * 0.1]))
        device.handle(result(LOGITS, at_s, number))
    rates = [dict(call.args[2]).get(("small", 1)) for call in policy.keep_to.call_args_list[-5:]]
    assert rates == ([None] * 5 if has_episode else [0.24, 0.24, 0.48, 0.48, None])


def test_a_cascade_that_the_client_has_chosen_never_delivers_a_risky_response() -> None:
    device, _ = respond(DEGRADING, given=CASCADE)
    assert outcome_in(pass_time(device, 1.1, 1.6)).status == "deadline"


def test_an_escalation_with_a_kept_response_gets_no_backup() -> None:
    out = respond(DEGRADING)[0].handle(FAULTS["refused"])
    assert (runs(out), outcome_in(out).losses) == ([], "small")


def test_late_work_after_an_escalation_does_not_repeat_the_first_step() -> None:
    device, _ = respond(TARGET, grace_s=30.0)
    out = device.handle(failure_for(1, 1.49, "overload")) + pass_time(device, 1.49, 1.55)
    assert device.requests[1].is_late
    assert "small" not in [run.variant for run in runs(out)]
