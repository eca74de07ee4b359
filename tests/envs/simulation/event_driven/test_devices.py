"""Tests of several devices that share simulated nodes."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.agents.rollout import run_on_all_devices
from drlctl.envs.make import load_shipped_profile
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.workload import draw_all_requests
from drlctl.runtime.messages import Decision, Observation

pytestmark = pytest.mark.slow

ON_DEVICE, ON_EDGE = (
    Decision(model="digits-cnn", variant="int8", cuts=cuts, exit=2) for cuts in ((7, 7), (0, 7))
)


def scenario_of(num_devices: int, num_requests: int = 80, **topology: object) -> Scenario:
    """The calm scenario with this number of devices, each with 40 requests a second."""
    calm = load_scenario("calm")
    workload = msgspec.structs.replace(
        calm.workload, num_requests=num_requests, rate_per_s=40.0, burst_rate_per_s=40.0
    )
    replaced = msgspec.structs.replace(calm.topology, num_devices=num_devices, **topology)
    return msgspec.structs.replace(calm, topology=replaced, workload=workload)


def first_latencies_s(scenario: Scenario, beside: Decision) -> list[float]:
    """The latencies of the first device, which sends everything to the edge while the others decide
    as `beside`.
    """
    system = EventSystem(scenario, load_shipped_profile("digits-cnn"))
    step = system.reset(5)
    outcomes = list(step.outcomes)
    while step.observation is not None:
        step = system.execute(ON_EDGE if step.observation.request_id < 80 else beside)
        outcomes += step.outcomes

    assert sorted(outcome.request_id for outcome in outcomes) == list(range(scenario.num_requests))
    return [
        outcome.latency_s
        for outcome in sorted(outcomes, key=lambda outcome: outcome.request_id)[:80]
    ]


def test_local_devices_do_not_affect_others() -> None:
    assert first_latencies_s(scenario_of(4), ON_DEVICE) == pytest.approx(
        first_latencies_s(scenario_of(1), ON_DEVICE), abs=1e-9
    )


def test_devices_on_one_edge_delay_each_other() -> None:
    means_s = [np.mean(first_latencies_s(scenario_of(number), ON_EDGE)) for number in (1, 2, 3)]
    assert means_s == sorted(means_s)
    assert means_s[2] > means_s[0] + 0.001


def test_devices_are_spread_over_the_edges() -> None:
    """With two edges, the second device uses the second one and does not change the first one's
    latencies.
    """
    alone = first_latencies_s(scenario_of(1, num_edges=2, routing="home"), ON_EDGE)
    assert first_latencies_s(scenario_of(2, num_edges=2, routing="home"), ON_EDGE) == pytest.approx(
        alone, abs=1e-9
    )


class Alternating:
    """A policy with a memory: it sends every second of the requests that it sees to the edge."""

    name = "alternating"

    def reset(self, seed: int) -> None:
        self._num_seen = 0

    def decide(self, observation: Observation) -> Decision:
        self._num_seen += 1
        return ON_EDGE if self._num_seen % 2 else ON_DEVICE


def test_each_device_has_its_own_copy_of_a_policy() -> None:
    system = EventSystem(scenario_of(3, num_requests=10), load_shipped_profile("digits-cnn"))
    episode = run_on_all_devices(system, Alternating(), 5, num_requests=30)
    assert [episode.choices[request_id].decision for request_id in range(30)] == [
        ON_EDGE,
        ON_DEVICE,
    ] * 15


@pytest.mark.parametrize("simulator", [VectorSim, EventSim])
def test_steps_decide_the_requests_of_all_devices_as_they_arrive(
    simulator: type[VectorSim | EventSim],
) -> None:
    scenario = scenario_of(3, num_requests=10)
    sim = simulator(scenario, load_shipped_profile("digits-cnn"), num_envs=1)
    sim.reset([4])
    observed, ended = [], []
    for _ in range(sim.num_requests):
        observed += sim.request_ids.tolist()
        step = sim.step(np.zeros(1, dtype=np.int64))
        ended += step.ended.request.tolist()

    assert step.done.all()
    assert observed == draw_all_requests(scenario.workload, 4, 1, 3).arrival_s.argsort().tolist()
    assert sorted(ended) == list(range(30))
