"""Tests of a device that decides with its own copy of a policy."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.messages import Decision, DeviceReport, Observation, Outcome, StartEpisode
from drlctl.runtime.node.features.releases import HeldRelease
from tests.support.core.devices import EARLY, ON_DEVICE, FixedPolicy
from tests.support.core.machines import (
    LOGITS,
    computed,
    decision,
    device_of,
    hear_from_upstream,
    make_device,
    make_spec,
    received,
    runs,
    sent,
    submit,
    tick,
    tiny_manifest,
)


def finish(device: DeviceMachine, request_id: int, at_s: float) -> tuple[Outcome, DeviceReport]:
    (outcome,) = sent(
        device.handle(computed(request_id, at_s + 0.002, at_s + 0.1, [LOGITS])), "down"
    )
    (report,) = sent(device.handle(tick(at_s + 0.1)), "controller")
    return outcome, report


def test_the_policy_decides_without_a_question_and_the_report_says_so() -> None:
    device = make_device(controller=True, policy=FixedPolicy("a", ON_DEVICE))
    out = device.handle(submit(1, 1.0))
    assert (len(runs(out)), sent(out, "controller")) == (1, [])
    outcome, report = finish(device, 1, 1.0)
    assert (outcome.decided_by, outcome.breakdown.decision_s) == ("policy", pytest.approx(0.001))
    assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s)
    (origin,) = report.origins
    assert (origin.reason, origin.digest, origin.age_s) == ("policy", "a" * 64, pytest.approx(0.1))


@pytest.mark.parametrize(
    ("policy", "reason", "taken"),
    [
        (FixedPolicy("a", ON_DEVICE, "drift"), "drift", ON_DEVICE),
        (FixedPolicy("a", None, "no_decision"), "no_decision", EARLY),
        (FixedPolicy("a", decision((0, 9))), "bad_decision", EARLY),
    ],
)
def test_a_rule_in_place_of_the_policy_counts_as_the_fallback(
    policy: FixedPolicy, reason: str, taken: Decision
) -> None:
    device = make_device(controller=True, policy=policy)
    device.handle(submit(1, 1.0))
    outcome, report = finish(device, 1, 1.0)
    assert (outcome.decided_by, outcome.decision, report.origins[0].reason) == (
        "fallback",
        taken,
        reason,
    )
    assert device.node.counters["fallbacks"] == 1


def test_the_client_of_an_episode_is_asked() -> None:
    device = make_device(controller=True, policy=FixedPolicy("a"))
    device.handle(received(StartEpisode(seed=1, starts_in_s=0.0, decides=True), at_s=1.0))
    assert [type(message) for message in sent(device.handle(submit(1, 1.0)), "down")] == [
        Observation
    ]


def test_in_an_episode_the_policy_decides_and_learns_but_nothing_is_reported() -> None:
    device = make_device(controller=True, policy=(policy := FixedPolicy("a", ON_DEVICE)))
    device.handle(received(StartEpisode(seed=1, starts_in_s=0.0), at_s=1.0))
    device.handle(submit(1, 1.0))
    outcome, report = finish(device, 1, 1.0)
    assert (outcome.decided_by, report.ended, policy.observed) == (
        "policy",
        (),
        (policy.seen.request_id,),
    )


def test_each_model_has_its_policy_which_sees_the_load_of_the_other() -> None:
    models = HostedModels([tiny_manifest(), replace(tiny_manifest(), model="other")])
    first, second = (
        FixedPolicy("a", ON_DEVICE),
        FixedPolicy("b", replace(ON_DEVICE, model="other"), failure="it is broken"),
    )
    release = HeldRelease(None, models.in_use, {"tiny": first, "other": second})
    power = {"compute_power": Topology().compute_power, "radio_power": Topology().radio_power}
    up = Connection(period_s=0.1, timeout_s=1.0)
    device = device_of(
        make_spec("device"),
        models,
        up,
        max_in_flight=9,
        decision_budget_s=0.02,
        release=release,
        **power,
    )
    hear_from_upstream(device, 0.9)
    device.handle(event := submit(1, 1.0))
    device.handle(replace(event, message=replace(event.message, request_id=2, model="other")))
    assert [policy.seen.nodes[0].backlog_s for policy in (first, second)] == pytest.approx(
        [0.0, 0.031]
    )
    assert (second.seen.model, second.seen.num_in_flight, device.node.counters["fallbacks"]) == (
        "other",
        1,
        0,
    )
    assert device.status(0, 1.0).policy.failure == "it is broken"


def test_the_policy_gets_the_speeds_and_limits_and_sees_only_its_own_requests_end() -> None:
    policy = FixedPolicy("a", None, "no_decision")
    policy.fallback, policy.keep_to = Mock(return_value=ON_DEVICE), Mock()
    device = make_device(policy=policy)
    for request_id, given in enumerate([None, ON_DEVICE]):
        device.handle(submit(request_id, 1.0, given))
        device.handle(computed(request_id, 1.0, 1.0, [LOGITS]))
    policy.fallback.follow.assert_called_once_with(device.node.speeds)
    assert (policy.observed, device.node.counters["no_decision"]) == ((0,), 1)
