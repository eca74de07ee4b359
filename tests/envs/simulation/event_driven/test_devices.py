"""Tests of several devices that share simulated nodes."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.agents.heuristics.selection import Static
from drlctl.envs.make import shipped_profile
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.choose import simulator_class
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.simulation.supported import event_driven_features
from drlctl.experiments.running.rollout import run_episode
from drlctl.runtime.errors import InvalidDecision
from drlctl.runtime.messages import Decision, Outcome

pytestmark = pytest.mark.slow

ON_DEVICE, ON_EDGE = (Decision(model="digits-cnn", variant="int8", cuts=cuts, exit=2) for cuts in ((7, 7), (0, 7)))


def scenario_of(num_devices: int, num_requests: int = 80, **topology: object) -> Scenario:
    """The calm scenario with this number of devices, each with 40 requests a second."""
    calm = load_scenario("calm")
    workload = msgspec.structs.replace(calm.workload, num_requests=num_requests, rate_per_s=40.0, burst_rate_per_s=40.0)
    replaced = msgspec.structs.replace(calm.topology, num_devices=num_devices, **topology)
    return msgspec.structs.replace(calm, topology=replaced, workload=workload)


def run_on_edge(system: EventSystem, seed: int, beside: Decision) -> list[Outcome]:
    """Run an episode in which the observed device sends everything to the edge, and the others decide as `beside`."""
    system.decide_for_others(lambda _: beside)
    step = system.reset(seed)
    outcomes = list(step.outcomes)
    while step.observation is not None:
        step = system.execute(ON_EDGE)
        outcomes += step.outcomes
    return sorted(outcomes, key=lambda outcome: outcome.request_id)


def latencies_s(outcomes: list[Outcome]) -> list[float]:
    return [outcome.latency_s for outcome in outcomes]


def test_local_devices_do_not_affect_others() -> None:
    """Devices that compute locally do not change the others' latencies."""
    profile = shipped_profile("digits-cnn")
    alone = run_on_edge(EventSystem(scenario_of(1), profile), 5, ON_DEVICE)
    beside = run_on_edge(EventSystem(scenario_of(4), profile), 5, ON_DEVICE)
    assert latencies_s(beside) == pytest.approx(latencies_s(alone), abs=1e-9)


def test_devices_on_one_edge_delay_each_other() -> None:
    """Mean latency rises with each device that uses the same edge."""
    profile = shipped_profile("digits-cnn")
    by_number = [run_on_edge(EventSystem(scenario_of(number), profile), 5, ON_EDGE) for number in (1, 2, 3)]
    assert all([outcome.request_id for outcome in outcomes] == list(range(80)) for outcomes in by_number)
    means_s = [np.mean(latencies_s(outcomes)) for outcomes in by_number]
    assert means_s == sorted(means_s)
    assert means_s[2] > means_s[0] + 0.001


def test_devices_are_spread_over_the_edges() -> None:
    """With two edges, the second device uses the second one and does not change the first one's latencies."""
    profile = shipped_profile("digits-cnn")
    alone = run_on_edge(EventSystem(scenario_of(1, num_edges=2), profile), 5, ON_EDGE)
    assert latencies_s(run_on_edge(EventSystem(scenario_of(2, num_edges=2), profile), 5, ON_EDGE)) == pytest.approx(
        latencies_s(alone), abs=1e-9
    )


def test_the_evaluated_policy_decides_for_all_devices() -> None:
    """The evaluated policy decides for all devices, as on live nodes."""
    profile = shipped_profile("digits-cnn")
    system = EventSystem(scenario_of(3), profile)
    episodes = [run_episode(system, Static("one for all", decision), seed=5) for decision in (ON_DEVICE, ON_EDGE)]
    expected = run_on_edge(EventSystem(scenario_of(3), profile), 5, ON_EDGE)
    assert latencies_s(sorted(episodes[1].outcomes, key=lambda outcome: outcome.request_id)) == latencies_s(expected)


def test_greedy_decides_for_the_others_if_necessary() -> None:
    """Where the policy cannot decide for the other devices, greedy does."""
    profile, unknown = shipped_profile("digits-cnn"), Decision(model="digits-cnn", variant="int8", cuts=(0, 99), exit=2)
    system = EventSystem(scenario_of(2), profile)
    with pytest.raises(InvalidDecision):
        system.cost_model.find(unknown)
    assert len(run_on_edge(system, 5, unknown)) == 80


def test_agents_can_train_with_several_devices() -> None:
    """Scenarios with several devices use the event-driven simulator for training."""
    scenario, profile = scenario_of(2, num_requests=10), shipped_profile("digits-cnn")
    assert any("num_devices" in reason for reason in event_driven_features(scenario))
    sim = simulator_class(scenario)(scenario, profile, num_envs=2)
    assert isinstance(sim, EventSim)
    sim.reset([1, 2])
    ended = [sim.step(np.zeros(2, dtype=np.int64)).ended for _ in range(10)]
    assert sum(len(step.request) for step in ended) == 20
