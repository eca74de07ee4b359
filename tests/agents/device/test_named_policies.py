"""Tests of rules, classes and agents as the policy of a device."""

from __future__ import annotations

import gc
from functools import cache
from pathlib import Path

import psutil
import pytest
from msgspec.structs import replace

from drlctl.agents.device import named_policies
from drlctl.agents.device.device_policy import MAX_FAILED, NUM_RECENT, PolicyLoader, RunningPolicy
from drlctl.agents.device.model_policy import open_policy, pack_policy
from drlctl.agents.device.named_policies import allow_policy
from drlctl.agents.device.pretrained import make_general_policy
from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.selection import Static
from drlctl.agents.heuristics.tuned import format_tuned
from drlctl.agents.own_policies import import_policies
from drlctl.agents.policy import NoDecision
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.config.factories import identify_code
from drlctl.runtime.errors import InvalidInput, NotAllowed
from drlctl.runtime.messages import DeviceReport, NodeTelemetry, Outcome
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.profiling.reference import build_manifest_profile
from drlctl.site.player import _AllowedPolicy
from tests.support.envs.profiles import make_observation
from tests.support.live.processes import until
from tests.support.policies.speeds import MANIFEST, speeds

SEEN = make_observation(model=MANIFEST.model, deadline_s=2.0, uplink__delay_s=0.03)
CRASH, FORBIDDEN, NONSENSE, EXIT, HANG = range(100, 105)
CODE = f"""
import os, pathlib, threading, numpy
from drlctl.runtime.messages import Decision
pathlib.Path(__file__).with_suffix(".ran").touch()

class Own:
    def __init__(self, decisions, action_set):
        self.ended = []
        self.slowest_s = max(decisions.edge_s)

    def observe(self, outcome):
        self.ended.append(outcome.request_id)

    def decide(self, seen):
        print("some output")
        if seen.request_id == {CRASH}: raise KeyError("oops")
        if seen.request_id == {NONSENSE}: return object()
        if seen.request_id == {EXIT}: os._exit(1)
        if seen.request_id == {HANG}: threading.Event().wait()
        variant = "int4" if seen.request_id == {FORBIDDEN} else "fp32"
        route = f"{{self.ended}} {{self.slowest_s * seen.nodes[1].time_factor:.3f}}"
        cuts = (numpy.int64(1), 2)
        return Decision(model=seen.model, variant=variant, cuts=cuts, exit=1, tau=7, route=route)
"""


@cache
def pack_files() -> list[bytes]:
    return pack_policy(
        make_general_policy(build_manifest_profile(MANIFEST), load_scenario("local"), "any")
    )[1]


def load(policy_spec: str, *allowed: str) -> RunningPolicy:
    config = NodeConfig(
        name="d",
        tier="device",
        allowed_policies=tuple(map(allow_policy, allowed)),
    )
    return PolicyLoader(config).load(policy_spec, pack_files(), MANIFEST, 2.0, decision_budget_s=60)


def report_speeds(policy: RunningPolicy, **slowdowns: float) -> None:
    nodes = tuple(
        NodeTelemetry(tier=tier, speeds=speeds(slowdown)) for tier, slowdown in slowdowns.items()
    )
    policy.read(DeviceReport(name="d", emulated=False, nodes=nodes, links=(), ended=()), 0.0)


@pytest.fixture
def target(tmp_path: Path) -> str:
    (tmp_path / "own.py").write_text(CODE)
    return f"{tmp_path}/own.py:Own"


@pytest.mark.parametrize("name", HEURISTICS)
def test_every_named_rule_decides_without_being_allowed(name: str) -> None:
    policy = load(name)
    for slowdown in (1.0, 5.0):
        report_speeds(policy, device=slowdown)
        assert policy.decide(SEEN).reason == "policy"
        policy.observe(SEEN.request_id, Outcome(request_id=0, status="ok"))


@pytest.mark.parametrize("name", ["neurosurgeon", "linucb"])
def test_a_rule_follows_the_speeds(name: str) -> None:
    policy = load(name)
    for slowdown, is_local in ((20.0, False), (0.01, True)):
        report_speeds(policy, device=slowdown, edge=1.0)
        assert (policy.decide(SEEN).decision.cuts[0] > 0) == is_local


def test_nothing_runs_that_the_operator_has_not_allowed(target: str, tmp_path: Path) -> None:
    released = identify_code(target)
    for policy_spec in (
        target,
        "own.py:Own",
        "os:abort",
        f"{tmp_path}/agent.zip",
        released.replace(":Own", ":Other"),
        released[:-1] + "x",
    ):
        with pytest.raises(NotAllowed, match="--allow-policy"):
            load(policy_spec, target)

    with pytest.raises(NotAllowed):
        load(released)
    assert not (tmp_path / "own.ran").exists()


@pytest.mark.slow
def test_a_class_that_does_not_start_is_refused() -> None:
    with pytest.raises(InvalidInput, match=r"does not start.*cannot import 'absent'"):
        load("absent:Own", "absent:Own")


@pytest.mark.slow
def test_a_class_gets_outcomes_and_speeds_keeps_its_state_and_names_route_and_tau(
    target: str,
) -> None:
    others = psutil.Process().children()
    policy = load(identify_code(target), target)
    report_speeds(policy, edge=2.0)
    first = policy.decide(replace(SEEN, request_id=5)).decision
    assert (first.cuts, first.tau, first.route) == ((1, 2), 7, "[] 0.062")
    for request_id in (5, 6):
        policy.observe(request_id, Outcome(request_id=0, status="ok"))

    report_speeds(policy, edge=10.0)
    assert policy.decide(SEEN).decision.route == "[5] 0.310"
    del policy
    gc.collect()
    assert set(psutil.Process().children()) <= set(others)


@pytest.mark.slow
def test_each_failure_of_a_class_ends_in_the_fallback_and_it_recovers(
    target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    policy = load(identify_code(target), target)

    def ask(request_id: int) -> str:
        return policy.decide(replace(SEEN, request_id=request_id)).reason

    assert [ask(one) for one in (FORBIDDEN, NONSENSE, 1)] == [
        "bad_decision",
        "no_decision",
        "policy",
    ]
    assert not policy.failure
    assert {ask(CRASH) for _ in range(MAX_FAILED)} == {"no_decision"}
    assert policy.failure == "the policy for tiny fails: KeyError: 'oops'"
    monkeypatch.setattr(named_policies, "RESTART_S", 0.0)
    assert ask(EXIT) == "no_decision"
    until(lambda: ask(1) == "policy")
    with monkeypatch.context() as patch:
        patch.setattr(policy._named_policy, "_budget_s", 0.01)
        assert [ask(HANG), ask(1)] == ["late_decision"] * 2
        patch.setattr(named_policies, "PATIENCE_S", 0.0)
        assert ask(1) == "no_decision"
    assert {ask(1) for _ in range(NUM_RECENT)} == {"policy"}
    assert not policy.failure


def test_an_evaluated_class_falls_back_as_a_released_one_does(target: str) -> None:
    action_set = open_policy("any", pack_files()).bundle.manifest.cost_model
    policy = _AllowedPolicy(
        "own", named_policies.NamedPolicyProcess(target, action_set, action_set, 60.0)
    )
    with pytest.raises(NoDecision, match="needs the edge"):
        policy.decide(make_observation(model=MANIFEST.model, edge__reachable=False))
    policy.process._budget_s = 0.01
    with pytest.raises(NoDecision, match="takes longer"):
        policy.decide(replace(SEEN, request_id=HANG))


def test_a_device_knows_that_a_baseline_without_failover_has_one_decision() -> None:
    (only,) = load("edge-only").decisions
    assert (only.cuts[0], only.pin is not None) == (0, True)
    assert len(load("greedy").decisions) > 1


def test_a_choice_that_needs_an_absent_tier_is_not_sent() -> None:
    """Only a pinned one is, because it stands for serving without drlctl."""
    policy = load("cloud-only")
    seen = make_observation(model=MANIFEST.model, cloud__reachable=False)
    assert policy.decide(seen).reason == "policy"

    static = policy._named_policy._policy.inner
    static.decision = static.decision.to_candidate()
    assert policy.decide(seen).reason == "bad_decision"


def test_a_tuned_rule_takes_its_constants_to_the_device() -> None:
    policy = open_policy("any", pack_files())
    action_set = policy.bundle.manifest.cost_model
    busy = replace(SEEN, arrival_rate_per_s=5.0)
    prices = [
        QueuePrice(replace(action_set, queue_factors=factors), "queue-price-tuned")
        for factors in ((1e4, 0, 0), (0, 1e4, 1e4))
    ]
    assert prices[0].decide(busy) != prices[1].decide(busy)
    for rule in (*prices, Static("best-fixed", policy.cost_model.decisions[2])):
        assert load(format_tuned(rule)).decide(busy).decision == rule.decide(busy)
        assert format_tuned(rule) in import_policies([format_tuned(rule)]), (
            "`evaluate --site` finds it"
        )

    for hostile in ("queue-price-tuned [[-1,0,0],null]", "best-fixed /tmp/own.py:Own"):
        with pytest.raises(InvalidInput):
            load(hostile)
