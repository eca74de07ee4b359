"""Tests of episodes with a soft SLO."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from drlctl.agents.rollout import PlayedEpisode
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.comparison import RequestComparer
from drlctl.envs.live.system import launch_live
from drlctl.envs.make import load_shipped_profile
from drlctl.envs.objective import compute_cost
from drlctl.envs.offload import OffloadEnv
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.system import System
from drlctl.experiments.compare.make_records import Annotator, RecordSources
from drlctl.experiments.results.columns import tabulate_records
from drlctl.experiments.results.metrics import Figures, measure
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import Ended, Outcome
from drlctl.site.site_config import apply_settings, check_change
from tests.support.envs.event_driven import DEVICE_ONLY, EDGE_ONLY, SEED, without_overheads
from tests.support.envs.profiles import make_profile

PROFILE = without_overheads(make_profile())
"""The device needs 55 ms for the full model, and 3 % of its predictions are wrong."""
TOO_SHORT = ("workload.deadline_s=0.02", "workload.num_requests=1", "objective.energy_per_joule=0")
LATE_COST = 4 * 0.055 + 1 + 2 * 0.03


def load_soft(*settings: str) -> Scenario:
    return load_scenario("congested", settings=["workload.soft_slo=true", *settings])


def play(system: System, scenario: Scenario) -> tuple[list[float], list[Outcome]]:
    """The rewards and outcomes of an episode whose requests alternate between device and edge."""
    env = OffloadEnv(system, build_cost_model(PROFILE, scenario, [DEVICE_ONLY, EDGE_ONLY]))
    env.reset(seed=SEED)

    rewards: list[float] = []
    outcomes = []
    is_over = False
    while not is_over:
        _, reward, is_over, _, _ = env.step(np.int64(len(rewards) % 2))
        rewards.append(reward)
        outcomes += env.outcomes
    return rewards, outcomes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "status", "cost"),
    [
        ("workload.timeout_s=1", "late", LATE_COST),
        ("workload.timeout_s=0.03", "deadline", 4 * 0.02 + 1 + 2),
        ("workload.soft_slo=false", "deadline", 4 * 0.02 + 1 + 2),
    ],
)
def test_the_reward_of_a_missed_slo_by_hand(setting: str, status: str, cost: float) -> None:
    scenario = load_soft(*TOO_SHORT, setting)
    (reward,), (outcome,) = play(EventSystem(scenario, PROFILE), scenario)
    assert outcome.status == status
    assert reward == pytest.approx(-cost)

    for simulator in (EventSim, VectorSim):
        sim = simulator(
            scenario, PROFILE, 1, decisions=[DEVICE_ONLY], expected_error=True, pool_size=1
        )
        sim.reset([SEED])
        step = sim.step(np.array([0]))
        assert step.reward == pytest.approx([-cost])
        assert not step.ended.answered.any()


def test_a_site_gives_a_late_response_the_same_cost() -> None:
    comparer = RequestComparer(build_cost_model(PROFILE, load_soft(*TOO_SHORT), [DEVICE_ONLY]))
    ended = Ended(
        request_id=0,
        status="late",
        decision=DEVICE_ONLY,
        latency_s=0.055,
        deadline_s=0.02,
        decided_by="policy",
        exit=2,
        queue_s=(0, 0, 0),
        busy_s=(0.055, 0, 0),
        transfer_s=(0, 0),
        energy_joules=0,
        link_bytes=(0, 0),
        is_comparable=True,
    )
    assert comparer.compute_cost(ended) == pytest.approx(LATE_COST)


def test_metrics_count_a_late_response_as_a_miss_but_not_as_a_failure() -> None:
    scenario = load_soft(*TOO_SHORT)
    system = EventSystem(scenario, PROFILE)
    outcomes = system.replay(SEED, {0: DEVICE_ONLY})
    episode = PlayedEpisode(policy="any", seed=SEED, outcomes=outcomes, choices={})
    annotator = Annotator("run", scenario, "simulated", RecordSources(replayer=system))

    records = annotator.make_records(episode)
    figures = Figures(**measure(tabulate_records(records), Figures))
    assert (figures.miss_fraction, figures.failed, figures.accuracy) == (1, 0, 1)
    assert figures.cost_mean == pytest.approx(4 * 0.055 + 1)
    assert records[0].simulated_latency_s == pytest.approx(0.055)


@pytest.mark.slow
def test_in_overload_each_request_takes_one_step_and_rewards_add_up() -> None:
    scenario = load_soft("workload.num_requests=60", "objective.error=0")
    rewards, outcomes = play(EventSystem(scenario, PROFILE), scenario)

    assert {outcome.status for outcome in outcomes} == {"ok", "late"}
    assert len(rewards) == len(outcomes) == 60
    costs = [compute_cost(scenario.objective, outcome) for outcome in outcomes]
    assert sum(rewards) == pytest.approx(-sum(costs))


def test_the_setting_is_refused_where_it_has_no_effect() -> None:
    with pytest.raises(InvalidConfig, match=r"raise workload\.timeout_s"):
        load_soft("workload.timeout_s=0.2")
    with pytest.raises(InvalidConfig, match="soft_slo would have no effect"):
        check_change("", apply_settings("", ["workload.soft_slo=true"]))


def test_a_slower_model_stretches_the_timeout() -> None:
    assert load_soft().stretch(200).workload.timeout_s == 200 * 30


@pytest.mark.long
@pytest.mark.timed
def test_live_nodes_deliver_late_responses(digits_model: Path) -> None:
    scenario = load_soft(
        "workload.deadline_s=0.005",
        "workload.num_requests=4",
        "objective.error=0",
        "topology.decision_budget_s=10",
    )
    with launch_live(scenario, profile=load_shipped_profile("digits-cnn")) as live:
        rewards, outcomes = play(live, scenario)

    assert [outcome.status for outcome in outcomes] == ["late"] * 4
    assert all(outcome.correct is not None for outcome in outcomes)
    assert len(rewards) == 4
    costs = [compute_cost(scenario.objective, outcome) for outcome in outcomes]
    assert sum(rewards) == pytest.approx(-sum(costs))
