"""Tests of the owner's rules: which decisions are replaced and by what, and that no policy gains by
breaking one.
"""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from msgspec.structs import replace

import drlctl
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.selection import Static
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.envs.cost.action_set import build_action_set_costs, sample_states
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.owner_rules import OwnerRules, build_owner_rules
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.make import load_shipped_profile, resolve
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import list_shipped_scenarios, load_scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.simulation.variation import draw_episode_scenario
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.experiments.compare.evaluate import evaluate
from drlctl.experiments.compare.simulated_episodes import simulate
from drlctl.experiments.results.metrics import Figures, measure
from drlctl.runtime.messages import Decision, Observation
from drlctl.runtime.messages.common import LossLevel
from drlctl.workflows.environments import make_sim

pytestmark = pytest.mark.slow

INT8 = Decision(model="digits-cnn", variant="int8", cuts=(2, 7), exit=2)
FP32 = replace(INT8, variant="fp32")
DEGRADES = 'lossy.under_pressure=["all"]'


@pytest.fixture(scope="module")
def idle() -> ProfiledScenario:
    """A privacy limit, and so much time that degradation is never necessary."""
    rules = [DEGRADES, 'lossy.always=["exits"]', "workload.max_similarity=0.98"]
    load = ["workload.num_requests=12", "workload.deadline_s=5", "workload.rate_per_s=4"]
    link = "topology.uplink.rate.median_bytes_per_s=1_250_000"
    return resolve(load_scenario("demo", settings=[*rules, *load, link]), None)


def observe(pair: ProfiledScenario) -> Observation:
    """The first observation of an episode."""
    observation = EventSystem(*pair).reset(1).observation
    assert observation is not None
    return observation


def test_exactly_the_decisions_that_the_predictor_forbids_are_replaced_by_allowed_ones() -> None:
    actions = build_action_set_costs(
        *resolve(load_scenario("congested", settings=[DEGRADES, 'lossy.always=["exits"]']), None)
    )
    rng = np.random.default_rng(0)
    raw = sample_states(actions, 2000, rng)
    raw.edge_reachable = raw.cloud_reachable = 1.0
    raw.max_similarity = rng.choice([0.0, 0.98, 1.0], len(raw))
    raw.max_loss = rng.integers(3, size=len(raw)).astype(float)
    chosen = rng.integers(actions.num_decisions, size=len(raw))

    carried_out = OwnerRules(actions).enforce(raw, chosen)

    allowed = Predictor(actions).find_allowed(raw)
    rows = np.arange(len(raw))
    assert allowed[rows, carried_out].all()
    np.testing.assert_array_equal(carried_out == chosen, allowed[rows, chosen])
    assert LossLevel.DEGRADED in {actions.loss_levels[index] for index in carried_out}


def test_the_substitute_keeps_the_placement_the_tau_and_the_route(idle: ProfiledScenario) -> None:
    substitute = build_owner_rules(*idle).enforce_one(
        observe(idle), replace(INT8, tau=5, route="edge")
    )
    assert substitute == replace(FP32, tau=5, route="edge")


def test_a_decision_outside_the_action_set_is_replaced_too(idle: ProfiledScenario) -> None:
    outside = replace(INT8, cuts=(4, 6))
    actions = build_action_set_costs(*idle)
    assert outside not in actions
    substitute = build_owner_rules(*idle).enforce_one(observe(idle), outside)
    assert substitute in actions
    assert (substitute.variant, substitute.exit) == ("fp32", outside.exit)


def test_a_privacy_limit_moves_the_partition_point_no_further_than_needed(
    idle: ProfiledScenario,
) -> None:
    actions = build_cost_model(
        idle.profile, idle.scenario, [replace(FP32, cuts=(cut, 7)) for cut in (7, 5, 3, 2)]
    )
    observation = replace(observe(idle), max_similarity=float(actions.known_similarity[2]))
    assert OwnerRules(actions).enforce_one(observation, FP32).cuts == (3, 7)


def test_an_unreachable_tier_breaks_no_rule(idle: ProfiledScenario) -> None:
    observation = observe(idle)
    device, edge, cloud = observation.nodes
    cut_off = replace(observation, nodes=(device, replace(edge, reachable=False), cloud))
    assert build_owner_rules(*idle).enforce_one(cut_off, FP32) == FP32


def test_the_single_environment_carries_out_and_charges_the_substitute(
    idle: ProfiledScenario,
) -> None:
    def take_first_step(decision: Decision) -> tuple[Any, ...]:
        env = make_sim(*idle)
        env.reset(seed=1)
        _, reward, _, _, info = env.step(np.array([env.cost_model.find(decision), 0]))
        assert env.decision is not None
        return info["is_replaced"], env.decision.to_candidate(), reward

    is_replaced, decision, reward = take_first_step(FP32)
    assert (is_replaced, decision) == (False, FP32)
    assert take_first_step(INT8) == (True, FP32, reward)


@pytest.mark.parametrize("event_driven", [False, True])
def test_simulated_evaluations_carry_out_the_substitute_and_report_it(
    idle: ProfiledScenario, *, event_driven: bool
) -> None:
    policies = {each.variant: [Static(each.variant, each)] for each in (INT8, FP32)}
    fallback = QueuePrice(build_action_set_costs(*idle))
    results = simulate(*idle, policies, [1], fallback, event_driven=event_driven).results
    int8, fp32 = (measure(results[name], Figures) for name in policies)
    assert (int8["replaced_fraction"], fp32["replaced_fraction"]) == (1.0, 0.0)
    assert int8["cost_mean"] == fp32["cost_mean"]


def test_records_and_tuning_have_the_substitute(idle: ProfiledScenario) -> None:
    policy = Static("int8", INT8)
    records = evaluate(
        idle.scenario,
        lambda: EventSystem(*idle),
        {"int8": policy},
        [1],
        rules=build_owner_rules(*idle),
    ).records
    for found in (records, drlctl.simulate(idle.scenario, lambda *_: policy, seed=1)):
        assert {(record.decision, record.is_replaced) for record in found} == {(FP32, True)}

    held_out = HeldOut(*idle, None, 1)
    assert held_out.evaluate_policy(policy) == held_out.evaluate_policy(Static("fp32", FP32))


def load_with_degradation(name: str) -> ProfiledScenario:
    """A shipped scenario that degrades under pressure.

    It has no job, real link or model that would need a live measurement.
    """
    scenario = load_scenario(
        name, settings=[DEGRADES, "lossy.always=[]", "workload.num_requests=150"]
    )
    model = "grocery" if scenario.model == "grocery" else "digits-cnn"
    profile = load_shipped_profile(model)
    emulated = draw_episode_scenario(
        replace(scenario, job=None).replace_model(model), profile, seed=0
    )
    return resolve(emulated, profile)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[] if name == "demo" else pytest.mark.long)
        for name in list_shipped_scenarios()
    ],
)
def test_no_constant_or_mask_ignoring_policy_gains_by_breaking_a_rule(name: str) -> None:
    """All policies play the same episodes side by side: the queue price and greedy, with and
    without the mask, and each constant.
    """
    num_episodes = 8
    scenario, profile = load_with_degradation(name)
    actions = build_action_set_costs(scenario, profile)
    num_policies = 4 + actions.num_decisions
    env = OffloadVectorEnv(
        scenario, profile, num_policies * num_episodes, shaping=False, pool_size=1
    )
    carried_out = env.sim.step = Mock(wraps=env.sim.step)
    predictor = Predictor(actions, np.float32)
    policy_of_env = np.arange(num_policies).repeat(num_episodes)
    rows = np.arange(env.num_envs)

    env.reset(seed=list(range(num_episodes)) * num_policies)
    costs, num_replaced = np.zeros((2, num_policies))
    for _ in range(scenario.num_requests):
        timeline = predictor.run(env.raw)
        values = [predictor.compute_queue_cost(timeline).T, timeline.cost.T]
        masked = [np.where(env.action_masks(), each, np.inf) for each in values]
        choices = [*(each.argmin(axis=1) for each in (*masked, *values)), policy_of_env - 4]
        is_connected = env.raw.edge_reachable * env.raw.cloud_reachable > 0
        allowed = predictor.find_allowed(env.raw, timeline)

        _, rewards, _, _, infos = env.step(np.choose(np.minimum(policy_of_env, 4), choices))

        (done,) = carried_out.call_args.args
        assert allowed[rows, done][is_connected].all()
        costs -= np.bincount(policy_of_env, rewards)
        num_replaced += np.bincount(policy_of_env, infos["is_replaced"])

    assert not num_replaced[:2].any()
    assert costs[num_replaced > 0].min() > 0.95 * costs[num_replaced == 0].min()
