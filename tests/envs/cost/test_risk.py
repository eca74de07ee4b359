"""Tests of the probability of a miss, and of the decisions that the predictor masks."""

from __future__ import annotations

import math

import numpy as np
import pytest

from drlctl.agents.heuristics.greedy import Greedy
from drlctl.envs.make import resolve
from drlctl.envs.observation_batch import RawState
from drlctl.envs.scenario import load_scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.runtime.messages import Decision
from tests.support.envs.predictions import COST_MODEL, PREDICTOR, predicted
from tests.support.envs.profiles import make_observation

END = COST_MODEL.exit_ends[2]


@pytest.mark.parametrize(
    ("factor", "miss"), [(0.5, 1.0), (1.0, 0.5), (1.04, 1 / (1 + math.e)), (2.0, 0.0)]
)
def test_on_an_idle_device_by_hand(factor: float, miss: float) -> None:
    latency_s = predicted(END, END, make_observation())["latency_s"]
    assert predicted(END, END, make_observation(deadline_s=factor * latency_s))[
        "miss"
    ] == pytest.approx(miss, abs=1e-4)


def test_other_users_of_the_edge_make_it_risky_although_its_last_report_was_empty() -> None:
    """At their load of a half, the scale grows by a twentieth of the deadline.

    A request for the cloud does not meet them.
    """
    deadline_s = 1.5 * predicted(0, END, make_observation())["latency_s"]
    raw = RawState.from_observation(make_observation(deadline_s=deadline_s))
    alone = PREDICTOR.predict(raw)
    raw.mean_neighbours_load = 0.5
    shared = PREDICTOR.predict(raw)
    on_edge, in_cloud = (
        COST_MODEL.find(Decision(model="digits-cnn", variant="fp32", cuts=(0, q), exit=2))
        for q in (END, 0)
    )
    before_s, after_s = (
        deadline_s / 3 / math.log(1 / each.miss[0, on_edge] - 1) for each in (alone, shared)
    )
    assert after_s - before_s == pytest.approx(deadline_s / 20, rel=1e-3)
    assert shared.miss[0, in_cloud] == alone.miss[0, in_cloud]


@pytest.mark.long
@pytest.mark.parametrize("name", ["congested", "grocery"])
def test_the_expected_misses_are_near_the_simulated_ones(name: str) -> None:
    """Hedging would save some of the requests whose decisions are late."""
    sim = VectorSim(*resolve(load_scenario(name, settings=["topology.hedge=false"]), None), 64)
    rule = Greedy(sim.cost_model)
    envs = np.arange(sim.num_envs)
    raw = sim.reset(envs)
    expected = num_missed = 0
    for _ in range(sim.num_requests):
        chosen = rule.choose(raw)
        expected += rule.predictor.predict(raw).miss[envs, chosen].sum()
        step = sim.step(chosen)
        num_missed += np.sum(~step.ended.answered)
        raw = step.raw

    assert num_missed > 50
    assert 0.4 < expected / num_missed < 2.5
