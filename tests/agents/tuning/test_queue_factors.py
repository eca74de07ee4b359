"""Tests of the search for the queue price's factors."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.agents.tuning.queue_factors import add_queue_factors, simulate_mean_costs, tune_factors
from drlctl.envs.cost.catalogue import build_catalogue_costs
from drlctl.envs.make import resolve
from drlctl.envs.pairing import Pair
from drlctl.envs.scenario import USUAL_QUEUE_FACTORS

pytestmark = pytest.mark.slow


def _congested(**changes: float) -> Pair:
    """100 requests, with changes of the topology."""
    scenario, profile = resolve("congested", None)
    topology, workload = replace(scenario.topology, **changes), replace(scenario.workload, num_requests=100)
    return Pair(replace(scenario, topology=topology, workload=workload), profile)


def test_tuned_factors_cost_less_on_other_episodes() -> None:
    """Where the edge is always busy, tuned factors cost less than greedy and than factors of 1.  Given factors are kept."""
    scenario, profile = _congested()
    tuned = add_queue_factors(scenario, profile)
    assert add_queue_factors(tuned, profile) is tuned
    decisions = build_catalogue_costs(tuned, profile).decisions
    assert build_catalogue_costs(tuned, profile).queue_factors == tuned.queue_factors
    costs = simulate_mean_costs(scenario, profile, decisions, np.array([tuned.queue_factors, (1, 1, 1), (0, 0, 0)]), range(64))
    assert costs[0] < costs[1:].min()


def test_acknowledgements_make_up_for_rare_heartbeats() -> None:
    """They report the edge's queue, so the rule costs hardly more with one heartbeat a second than with five."""
    costs = [
        simulate_mean_costs(*each, build_catalogue_costs(*each).decisions, np.array([USUAL_QUEUE_FACTORS]), range(64))[0]
        for each in (_congested(telemetry_period_s=1.0), _congested(telemetry_period_s=0.2))
    ]
    assert costs[0] < 1.1 * costs[1]


@pytest.mark.long
def test_factors_far_from_the_start_are_found() -> None:
    """In `grocery-private`, the tuned rule is within 2 % of the best of a grid around the optimum."""
    scenario, profile = resolve("grocery-private", None)
    scenario = replace(scenario, workload=replace(scenario.workload, num_requests=60))
    decisions = build_catalogue_costs(scenario, profile).decisions
    factors = np.array([tune_factors(scenario, profile, decisions), *((device, 0.5, edge) for device in (3, 5) for edge in (20, 60))])
    costs = simulate_mean_costs(scenario, profile, decisions, factors, range(64))
    assert costs[0] < 1.02 * costs[1:].min()
