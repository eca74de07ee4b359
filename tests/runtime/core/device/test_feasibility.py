"""Tests of the warning about an SLO that no machine can meet."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from drlctl.monitoring.health import judge_node
from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import Tick
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.messages import NodeTelemetry, Pong, Speed
from tests.support.core.machines import LOGITS, computed, make_device, received, submit
from tests.support.policies.lossy import EXACT, INT8, OWN


def make_speeds(full_model_s: float) -> dict[str, Speed]:
    return {OWN.version: Speed((("fp32", full_model_s / OWN.full_reference_s),))}


def make_site(limits: RequestLimits, *, is_edge_measured: bool = True) -> DeviceMachine:
    """The full model takes 1 s on the device, and 100 ms and a round trip of 40 ms on the edge."""
    policy = Mock(decisions=(EXACT, INT8), digest="", failure="", fallback=Mock(drift=()))
    device = make_device(manifest=OWN, limits=limits, policy=policy)
    device.handle(Tick(at_s=0.7, speeds=make_speeds(1.0)))

    edge = NodeTelemetry(tier="edge", speeds=make_speeds(0.1) if is_edge_measured else {})
    device.handle(received(Pong(sequence=1, nodes=(edge,)), at_s=0.74, source="up"))
    device.node.peers.up.estimate.delay_s = 0.02
    return device


def list_warnings(device: DeviceMachine) -> list[str]:
    return [each.text for each in judge_node("pi", device.status(0, 1.0)) if each.kind == "goal"]


@pytest.mark.parametrize(
    ("limits", "least_ms"),
    [(RequestLimits(0.1), 140), (RequestLimits(0.5, max_similarity=0), 1000)],
)
def test_an_infeasible_slo_is_a_problem_at_once(limits: RequestLimits, least_ms: int) -> None:
    (warning,) = list_warnings(make_site(limits))
    assert warning.startswith(f"SLO infeasible on pi: tiny needs {least_ms}.0 ms")


@pytest.mark.parametrize(
    "limits",
    [RequestLimits(), RequestLimits(0.13), RequestLimits(0.1, allowance=Allowance(degrades=True))],
)
def test_an_slo_within_reach_gets_no_warning(limits: RequestLimits) -> None:
    assert not list_warnings(make_site(limits))


def test_an_unmeasured_or_lost_server_may_be_fast_enough() -> None:
    assert not list_warnings(make_site(RequestLimits(0.1), is_edge_measured=False))

    device = make_site(RequestLimits(0.5))
    device.node.peers.up.mark_lost("test")
    assert not list_warnings(device)


def test_a_response_within_the_slo_refutes_the_estimate() -> None:
    device = make_site(RequestLimits(0.1))
    device.handle(submit(0, 0.8, EXACT, deadline_s=5.0))
    device.handle(computed(0, 0.8, 0.85, [LOGITS]))
    assert not list_warnings(device)
