"""Tests of the pretrained policy on machines that nobody has profiled: a device and its controller
follow the reported speeds.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.agents.device.device_policy import RunningPolicy
from drlctl.agents.device.drift import PROBE_EVERY, PROBE_S
from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.device.pretrained import pack_pretrained_bundle
from drlctl.agents.learned.bundle import Bundle
from drlctl.controller.dashboard.explanation import explain
from drlctl.controller.metrics import Metrics
from drlctl.controller.roster import Sender
from drlctl.controller.supervisor import Supervisor
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import Tick
from drlctl.runtime.messages import (
    Breakdown,
    DecisionOrigin,
    DeviceReport,
    NodeTelemetry,
    Outcome,
    Pong,
    Tier,
    Work,
)
from drlctl.runtime.messages.telemetry import MAX_SLOWDOWN
from drlctl.runtime.node.features.reports import summarise_outcome
from drlctl.runtime.profiling.reference import build_manifest_profile
from tests.support.core.machines import decision, make_device, received, runs, sent, submit
from tests.support.envs.profiles import make_observation
from tests.support.policies.harness import released
from tests.support.policies.speeds import MANIFEST, speeds


@cache
def bundle() -> Bundle:
    return pack_pretrained_bundle(build_manifest_profile(MANIFEST))


def hear(device: DeviceMachine, at_s: float, **slowdowns: float) -> None:
    nodes = tuple(
        NodeTelemetry(tier=tier, speeds=speeds(slowdown)) for tier, slowdown in slowdowns.items()
    )
    device.handle(received(Pong(sequence=0, nodes=nodes), at_s=at_s, source="up"))


def started(slowdown: float, *, upstream: bool = True) -> DeviceMachine:
    device = make_device(policy=RunningPolicy(ModelPolicy(bundle())), upstream=upstream)
    device.handle(Tick(at_s=0.7, speeds=speeds(slowdown)))
    return device


def tier_of_request(device: DeviceMachine, request_id: int, at_s: float) -> Tier:
    """The tier that computes the last stage."""
    out = device.handle(submit(request_id, at_s, deadline_s=2.0))
    assert not device.node.counters["fallbacks"]
    if runs(out):
        return "device"
    (work,) = (message for message in sent(out, "up") if isinstance(message, Work))
    return "edge" if work.decision.cuts[1] == MANIFEST.num_stages else "cloud"


@pytest.mark.parametrize(
    ("own", "upstreams", "expected"),
    [
        (20.0, {"edge": 1.0}, "edge"),
        (0.05, {"edge": 1.0}, "device"),
        (1.0, {"edge": 30.0}, "device"),
        (20.0, {"edge": 10.0, "cloud": 0.1}, "cloud"),
        (20.0, {"edge": 0.1, "cloud": 10.0}, "edge"),
    ],
)
def test_the_first_request_goes_to_the_fastest_machine(
    own: float, upstreams: dict[str, float], expected: Tier
) -> None:
    device = started(own)
    hear(device, 0.71, **upstreams)
    assert tier_of_request(device, 1, 0.72) == expected


def test_a_device_without_an_edge_is_decided_by_the_policy() -> None:
    assert tier_of_request(started(20.0, upstream=False), 1, 0.72) == "device"


def test_a_replaced_edge_counts_from_its_first_response() -> None:
    device = started(3.0)
    hear(device, 0.71, edge=0.5)
    assert tier_of_request(device, 1, 0.72) == "edge"
    hear(device, 0.73, edge=30.0)
    assert tier_of_request(device, 2, 0.74) == "device"


def test_a_slow_device_expects_its_backlog_before_it_has_computed() -> None:
    device = started(20.0, upstream=False)
    device.handle(submit(1, 0.72, deadline_s=2.0))
    assert device.node.collect_telemetry(0.72)[0].backlog_s == pytest.approx(20 * 0.031)


@pytest.mark.parametrize(
    ("reported", "used_s", "beyond"), [(5.0, 12, set()), (1.0, 12, {"edge"}), (1.0, 2, set())]
)
def test_an_edge_that_gets_slower_is_drift_only_if_it_does_not_say_so(
    reported: float, used_s: float, beyond: set[str]
) -> None:
    """It takes five times as long as it says.

    Its report changes three seconds later, or never. Old requests prove nothing.
    """
    watch = RunningPolicy(ModelPolicy(bundle())).fallback
    observation = replace(make_observation(deadline_s=2.0), model=MANIFEST.model)
    parts = Breakdown(compute_s=(0.0, 5 * 0.031, 0.0))
    outcome = Outcome(
        request_id=1,
        status="ok",
        decision=decision((0, 3)),
        exit=1,
        latency_s=0.9,
        deadline_s=2.0,
        breakdown=parts,
    )
    ended, origins = (
        (summarise_outcome(1, outcome),),
        (DecisionOrigin(observation=observation, reason="policy"),),
    )
    seen: set[str] = set()
    for at_s in np.arange(0, 12, 0.25).tolist():
        edge = NodeTelemetry(tier="edge", speeds=speeds(reported if at_s >= 3 else 1.0))
        nodes = (NodeTelemetry(tier="device", speeds=speeds(20.0)), edge)
        report = DeviceReport(
            name="a",
            emulated=False,
            nodes=nodes,
            links=observation.links,
            ended=ended,
            origins=origins,
        )
        watch.read(report if at_s < used_s else replace(report, ended=()), at_s)
        seen |= watch.beyond
    assert seen == beyond

    # A new speed clears the edge's samples, just when the unused edge is due for a probe.
    watch.read(replace(report, ended=()), at_s + PROBE_S)
    watch.follow((nodes[0], replace(edge, speeds=speeds(7.0))))
    assert all(watch(observation) in watch.cost_model for _ in range(3 * PROBE_EVERY))


@pytest.mark.parametrize(
    ("own", "version", "cuts"),
    [(20.0, MANIFEST.version, (0, 3)), (20.0, "before", (0, 3)), (0.05, "", (3, 3))],
)
def test_the_policy_follows_the_speeds(own: float, version: str, cuts: tuple[int, int]) -> None:
    """The speed for another version stands in while a new one is measured."""
    nodes = (
        NodeTelemetry(tier="device", speeds=speeds(own, version)),
        NodeTelemetry(tier="edge", speeds=speeds(1.0)),
    )
    observation = replace(
        make_observation(cloud__reachable=False, deadline_s=2.0, uplink__delay_s=0.03),
        model=MANIFEST.model,
    )
    policy = RunningPolicy(ModelPolicy(bundle()))
    policy.fallback.follow(nodes)
    assert policy.decide(observation).decision.cuts == cuts


@pytest.mark.parametrize("own", [1 / MAX_SLOWDOWN, 0.05, 20.0, MAX_SLOWDOWN])
def test_the_page_explains_a_decision_with_the_speeds_that_the_device_had(own: float) -> None:
    nodes = (
        NodeTelemetry(tier="device", speeds=speeds(own), cores=1 << 40),
        NodeTelemetry(tier="edge", speeds=speeds(1.0)),
    )
    observation = replace(
        make_observation(cloud__reachable=False, deadline_s=2.0), model=MANIFEST.model
    )
    policy = RunningPolicy(ModelPolicy(bundle()))
    policy.fallback.follow(nodes)
    ended = summarise_outcome(
        1,
        Outcome(
            request_id=1,
            status="ok",
            decision=policy.decide(observation).decision,
            exit=1,
            deadline_s=2.0,
        ),
    )
    origin = DecisionOrigin(
        observation=observation, reason="policy", digest=bundle().manifest.digest
    )
    supervisor = Supervisor(released(bundle()), Metrics(lambda: True))
    supervisor.read(
        Sender(b"a"),
        DeviceReport(
            name="a", emulated=False, nodes=nodes, links=(), ended=(ended,), origins=(origin,)
        ),
        0.0,
    )
    candidates = explain(
        supervisor.history.requests.list_entries()[-1], supervisor.loaded.policies
    ).candidates
    assert max(candidates, key=lambda one: one.preference or 0.0).is_chosen
    assert max(one.parts_s[0] for one in candidates) == pytest.approx(own * 0.031)


def count_calls(function: Callable[..., object], *arguments: object) -> int:
    events: list[str] = []
    sys.setprofile(lambda frame, event, value: events.append(event))
    try:
        function(*arguments)
    finally:
        sys.setprofile(None)
    return events.count("call")


def test_decisions_and_reports_take_few_calls_and_drift_is_still_noticed() -> None:
    policy = RunningPolicy(ModelPolicy(bundle()))
    nodes = (
        NodeTelemetry(tier="device", speeds=speeds(20.0)),
        NodeTelemetry(tier="edge", speeds=speeds(1.0)),
    )
    observation = replace(make_observation(deadline_s=2.0), model=MANIFEST.model)
    origins = (DecisionOrigin(observation=observation, reason="policy"),) * 4

    def report(edge_s: float) -> DeviceReport:
        outcome = Outcome(
            request_id=1,
            status="ok",
            decision=decision((0, 3)),
            exit=1,
            breakdown=Breakdown(compute_s=(0.0, edge_s, 0.0)),
        )
        return DeviceReport(
            name="a",
            emulated=False,
            nodes=nodes,
            links=(),
            ended=(summarise_outcome(1, outcome),) * 4,
            origins=origins,
        )

    policy.read(report(0.031), 0.0)
    assert policy.decide(observation).reason == "policy"
    # The limits are only a loose alarm, for example for a cost model that is rebuilt each time.
    assert count_calls(policy.fallback.follow, nodes) <= 5
    assert count_calls(policy.decide, observation) <= 85
    assert np.mean([count_calls(policy.read, report(0.031), at_s) for at_s in range(1, 31)]) <= 30
    for at_s in range(31, 45):
        policy.read(report(0.2), at_s)
    assert policy.fallback.beyond == {"edge"}
