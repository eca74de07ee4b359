"""Tests of the ways to serve without drlctl: that they get no failover, and are well tuned."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.agents.heuristics.selection import Static
from drlctl.agents.rollout import run_episode
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.live.system import launch_live
from drlctl.envs.make import resolve
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import load_scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.simulation.manifests import build_tier_manifests
from drlctl.experiments.compare.comparison import Comparison, Contenders, RunTarget
from drlctl.experiments.compare.rivals import Rivals, list_rivals
from drlctl.experiments.compare.simulated_episodes import simulate
from drlctl.experiments.compare.simulation import SimulatorRunner
from drlctl.experiments.results.columns import Results
from drlctl.runtime.errors import InvalidDecision
from drlctl.runtime.messages import Decision, Pin
from tests.support.envs.event_driven import DEVICE_ONLY, EDGE_ONLY, outcomes_with

pytestmark = pytest.mark.slow

SMALL = ("int8", 0)
EXACT = "lossy.under_pressure=[]"


def load_camera(*settings: str) -> ProfiledScenario:
    """Its link is down for 15 of 75 requests. The digits are small enough for its weak link."""
    return resolve(load_scenario("camera", settings=settings), None)


def play(pair: ProfiledScenario, decision: Decision, *, event_driven: bool) -> Results:
    policy = Static("fixed", decision)
    simulated = simulate(*pair, {"fixed": [policy]}, [1], policy, event_driven=event_driven)
    assert simulated.simulator == ("event-driven" if event_driven else "compiled")
    return simulated.results["fixed"]


@pytest.mark.parametrize("event_driven", [False, True])
def test_only_a_pinned_decision_loses_the_outage(*, event_driven: bool) -> None:
    pair = load_camera()
    rescued, pinned, with_backup = (
        play(pair, replace(EDGE_ONLY, pin=pin), event_driven=event_driven).get_known("miss").sum()
        for pin in (None, Pin(), Pin(backup=SMALL, timeout_s=0.5))
    )
    assert rescued <= 1
    assert 15 <= pinned <= 16
    assert with_backup == 0


@pytest.mark.parametrize("event_driven", [False, True])
def test_a_backup_starts_at_its_timeout(*, event_driven: bool) -> None:
    """The edge would answer after more than 0.8 s."""
    pair = load_camera("topology.edge.full_model_s=0.8", "workload.num_requests=1")
    early, late = (
        play(pair, replace(EDGE_ONLY, pin=pin), event_driven=event_driven).mean("latency_s")
        for pin in (Pin(backup=SMALL, timeout_s=0.1), Pin(backup=SMALL, timeout_s=0.3))
    )
    assert late - early == pytest.approx(0.2, abs=0.01)


def test_a_policy_gets_no_failover_for_its_pin_and_no_forbidden_backup() -> None:
    """These decisions come from a policy, as on a site, and not with the request."""
    for pin, settings in ((Pin(), []), (Pin(backup=SMALL, timeout_s=0.5), [EXACT])):
        scenario = load_scenario("camera", settings=settings)
        outcomes = outcomes_with(scenario, replace(EDGE_ONLY, pin=pin))
        assert sum(outcome.status != "ok" for outcome in outcomes) >= 15
        assert not any(outcome.losses for outcome in outcomes)


def test_a_backup_that_the_model_lacks_is_refused() -> None:
    manifest = build_tier_manifests(load_camera().profile, "test")["device"]
    with pytest.raises(InvalidDecision, match="exit 9"):
        manifest.check(replace(EDGE_ONLY, pin=Pin(backup=("int8", 9))))


def test_a_small_model_alone_is_not_replaced_for_needless_degradation() -> None:
    pair = load_camera()
    small = replace(DEVICE_ONLY, variant="int8", cuts=(3, 3), exit=0, pin=Pin())
    for event_driven in (False, True):
        assert play(pair, small, event_driven=event_driven).mean("uplink_bytes") == 0


@pytest.mark.long
def test_the_tuned_rivals_are_on_time_and_open_the_results(tmp_path: Path) -> None:
    """The most accurate small model is too slow, and the fastest is often wrong."""
    pair = load_camera()
    names = ["pretrained", *list_rivals(*pair)]
    _, summary = SimulatorRunner(4).run(Comparison(*pair, Contenders(names)), RunTarget(tmp_path))
    device, server, drlctl, small, fallback = summary.with_and_without
    assert device.on_time_fraction == 0
    assert server.on_time_fraction == pytest.approx(0.8, abs=0.02)
    assert min(row.on_time_fraction for row in (drlctl, small, fallback)) > 0.95
    assert small.correct_on_time_fraction > 0.92
    assert fallback.pinned.pin.backup is not None


def test_the_server_gets_compressed_images_if_the_link_needs_that() -> None:
    scenario, profile = resolve("demo", None)
    rivals = Rivals(scenario, profile, build_cost_model(profile, scenario))
    assert rivals.make_server_only("edge").decision.codec != "identity"


def test_rivals_that_the_scenario_forbids_are_left_out() -> None:
    scenario, profile = load_camera(EXACT)
    assert list_rivals(scenario, profile)[::2] == ["device-only", "timeout-fallback"]
    with pytest.raises(InvalidDecision, match="needs a cheaper variant"):
        Rivals(scenario, profile, build_cost_model(profile, scenario)).make_small_model()
    assert list_rivals(*load_camera("workload.max_similarity=0")) == ["device-only", "small-model"]


def test_a_pinned_decision_comes_with_its_request_in_the_simulator() -> None:
    policy = Static("fixed", replace(EDGE_ONLY, pin=Pin()))
    episode = run_episode(EventSystem(*load_camera("workload.num_requests=3")), policy, 1)
    assert {outcome.decided_by for outcome in episode.outcomes} == {"client"}


@pytest.mark.long
@pytest.mark.live
@pytest.mark.usefixtures("digits_model")
def test_the_fallback_never_decides_for_a_rival_on_live_nodes() -> None:
    """No decision of this process could meet the budget."""
    settings = [
        "topology.decision_budget_s=1e-6",
        "workload.num_requests=4",
        "workload.deadline_s=20",
    ]
    policy = Static("fixed", replace(EDGE_ONLY, pin=Pin()))
    with launch_live(load_scenario("calm", settings=settings)) as system:
        episode = run_episode(system, policy, 1, num_requests=4)
    assert {(each.decided_by, each.decision) for each in episode.outcomes} == {
        ("client", policy.decision)
    }
