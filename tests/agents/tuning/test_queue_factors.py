"""Tests of the search for the queue price's factors."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.tuned import format_tuned, parse_tuned
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.queue_factors import (
    add_queue_factors,
    extend_heuristic,
    simulate_mean_costs,
    tune_factors,
    tune_plain_heuristic,
)
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.make import resolve
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import USUAL_QUEUE_FACTORS, load_scenario
from tests.scorecard.episodes import EXACT, RESNET

pytestmark = pytest.mark.slow


def _congested(**changes: float) -> ProfiledScenario:
    """100 requests, with changes of the topology."""
    scenario, profile = resolve("congested", None)
    topology, workload = (
        replace(scenario.topology, **changes),
        replace(scenario.workload, num_requests=100),
    )
    return ProfiledScenario(replace(scenario, topology=topology, workload=workload), profile)


@pytest.mark.long
def test_tuned_factors_cost_less_on_other_episodes() -> None:
    """Where the edge is always busy, tuned factors cost less than greedy and than factors of 1.

    Given factors are kept.
    """
    scenario, profile = _congested()
    tuned = add_queue_factors(scenario, profile)
    assert add_queue_factors(tuned, profile) is tuned
    decisions = build_action_set_costs(tuned, profile).decisions
    assert build_action_set_costs(tuned, profile).queue_factors == tuned.queue_factors
    episodes = HeldOut(tuned, profile, decisions, 64, first_seed=0)
    others = simulate_mean_costs(
        scenario, profile, decisions, np.array([(1, 1, 1), (0, 0, 0)]), range(64)
    )
    assert episodes.evaluate_policy(QueuePrice(episodes.cost_model)).mean() < others.min()


@pytest.mark.long
def test_the_extended_rule_is_kept_where_it_saves_cost() -> None:
    """ResNet-50 in bursts of more than twice its capacity."""
    scenario, profile = resolve(load_scenario(RESNET, settings=[EXACT]), None)
    decisions = build_action_set_costs(scenario, profile).decisions
    plain = tune_plain_heuristic(scenario, profile, decisions)
    extended = extend_heuristic(plain, profile, decisions)

    episodes = HeldOut(scenario, profile, decisions, 64)
    rules = [
        QueuePrice(build_action_set_costs(each, profile, decisions=decisions))
        for each in (plain, extended)
    ]
    # As a device gets them.
    sent = [
        parse_tuned(format_tuned(rule), episodes.cost_model, episodes.cost_model) for rule in rules
    ]
    of_plain, of_extended = (episodes.evaluate_policy(rule).mean() for rule in sent)
    assert of_extended < 0.99 * of_plain


def test_acknowledgements_make_up_for_rare_heartbeats() -> None:
    """They report the edge's queue, so the rule costs hardly more with one heartbeat a second than
    with five.
    """
    costs = [
        simulate_mean_costs(
            *each,
            build_action_set_costs(*each).decisions,
            np.array([USUAL_QUEUE_FACTORS]),
            range(64),
        )[0]
        for each in (_congested(telemetry_period_s=1.0), _congested(telemetry_period_s=0.2))
    ]
    assert costs[0] < 1.1 * costs[1]


@pytest.mark.long
def test_factors_far_from_the_start_are_found() -> None:
    """In `grocery-private`, tuning gets within 2 % of the best of a grid around the optimum."""
    scenario, profile = resolve("grocery-private", None)
    scenario = replace(scenario, workload=replace(scenario.workload, num_requests=60))
    decisions = build_action_set_costs(scenario, profile).decisions
    factors = np.array(
        [
            tune_factors(scenario, profile, decisions),
            *((device, 0.5, edge) for device in (3, 5) for edge in (20, 60)),
        ]
    )
    costs = simulate_mean_costs(scenario, profile, decisions, factors, range(64))
    assert costs[0] < 1.02 * costs[1:].min()


def test_a_stored_rule_without_load_factors_is_the_plain_one() -> None:
    action_set = build_action_set_costs(*_congested())
    plain = parse_tuned("queue-price-tuned [[2.0,0.5,3.0],null]", action_set, action_set)
    assert format_tuned(plain) == "queue-price-tuned [[2.0,0.5,3.0],null,null]"
