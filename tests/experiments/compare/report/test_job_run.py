"""Tests of evaluations with a concurrent training job, on the simulator."""

from __future__ import annotations

import io

import msgspec
import numpy as np
import pytest

from drlctl.agents.heuristics.greedy import Greedy
from drlctl.agents.heuristics.tau_rules import DecreasingTau, ThresholdTau
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.agents.rollout import EvaluatedPolicy, WithTau, run_episode
from drlctl.envs.cost.action_set import build_action_set
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.owner_rules import build_owner_rules
from drlctl.envs.job_config import make_adaptive_tau, make_decided_tau, make_fixed_tau
from drlctl.envs.objective import TRAINING_TERM, Objective
from drlctl.envs.scenario import EvaluationConfig, Scenario, load_scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.experiments.compare.evaluate import adapt_for_evaluation
from drlctl.experiments.compare.make_records import RecordSources
from drlctl.experiments.compare.matchup import Matchup, compare
from drlctl.experiments.compare.report.report import make_policies_report
from drlctl.experiments.compare.report.summary import Summary
from drlctl.experiments.compare.report.tables import make_job_grid
from drlctl.experiments.compare.simulated_episodes import simulate
from drlctl.experiments.results.columns import name_term_column
from drlctl.experiments.results.records import Record, read_records
from drlctl.experiments.results.runs import create_run
from drlctl.runtime.console.terminal import print_report
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.profiling.profile import Profile
from tests.support.envs.jobs import with_job
from tests.support.envs.profiles import NUM_EXAMPLES, make_profile, make_scenario
from tests.support.envs.simulated_job import BESIDE
from tests.support.experiments.toy_system import EDGE, Fixed, QueueSystem, toy_scenario
from tests.support.policies.random_bundles import make_bundle

SEEDS, NUM_REQUESTS, WORTH = (1001, 1002), 120, 3.0
OWN, FAST, ADAPTIVE = "greedy", "greedy, tau 1", "greedy, adaptive tau"


def problem() -> tuple[Scenario, Profile]:
    """The congested scenario with a training job."""
    evaluation = EvaluationConfig(
        seeds=SEEDS, num_requests=NUM_REQUESTS, max_repeats=0, keep_awake=False
    )
    shipped = msgspec.structs.replace(
        make_scenario(), evaluation=evaluation, objective=Objective(loss_drop=WORTH)
    )
    return with_job(adapt_for_evaluation(shipped), make_profile(shipped), BESIDE)


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> tuple[Summary, list[Record]]:
    """Greedy with three rules for tau, on the simulator."""
    scenario, profile = problem()
    every = build_cost_model(profile, scenario)
    greedy = Greedy(every.restrict(build_action_set(every, samples=500).decisions))
    rules = {
        FAST: make_fixed_tau(scenario.fit, 1),
        ADAPTIVE: msgspec.structs.replace(make_adaptive_tau(scenario.fit), phi=5e-5),
    }
    policies: dict[str, EvaluatedPolicy] = {OWN: greedy} | {
        name: WithTau(name=name, policy=greedy, tau=rule) for name, rule in rules.items()
    }
    matchup = Matchup(
        scenario=scenario,
        policies=policies,
        rules=build_owner_rules(scenario, profile),
        make_system=lambda: EventSystem(scenario, profile, split="test"),
        sources=RecordSources(
            num_examples=NUM_EXAMPLES, replayer=EventSystem(scenario, profile, split="test")
        ),
    )
    folder = create_run(
        tmp_path_factory.mktemp("runs"), scenario, command=["x"], seeds=SEEDS, learned=OWN
    )
    return compare(matchup, folder), read_records(folder.records)


@pytest.mark.long
def test_costs_include_the_jobs_reward(results: tuple[Summary, list[Record]]) -> None:
    """Costs include an equal share of the reward for the decrease of the loss."""
    summary, records = results
    for name, policy in summary.policies.items():
        assert policy.job is not None
        for seed in SEEDS:
            episode = [record for record in records if (record.policy, record.seed) == (name, seed)]
            (report,) = {record.job for record in episode}
            assert report is not None
            own = sum(
                cost
                for record in episode
                for term, cost in record.cost_terms.items()
                if term != TRAINING_TERM
            )
            assert -policy.cost_by_seed[str(seed)] * NUM_REQUESTS == pytest.approx(
                WORTH * report.loss_drop - own
            )
        assert TRAINING_TERM in policy.cost_terms


@pytest.mark.long
def test_rules_of_tau_are_followed(results: tuple[Summary, list[Record]]) -> None:
    """The mean number of local steps follows the rule, and shorter rounds give more of them."""
    jobs = {name: policy.job for name, policy in results[0].policies.items()}
    own, fast, adaptive = jobs[OWN], jobs[FAST], jobs[ADAPTIVE]
    assert own is not None
    assert fast is not None
    assert adaptive is not None
    assert (own.steps_per_round, fast.steps_per_round) == (5.0, 1.0)
    assert adaptive.steps_per_round not in (1.0, 5.0)
    assert fast.rounds_mean > own.rounds_mean


@pytest.mark.long
def test_the_objectives_have_a_table(results: tuple[Summary, list[Record]]) -> None:
    """The best objective is first. It is minus the mean cost of an episode."""
    summary, records = results
    grid = make_job_grid(summary)
    assert grid is not None
    assert set(grid.get_column(0)) == {OWN, FAST, ADAPTIVE}
    assert grid.get_column(1) == sorted(grid.get_column(1), key=float, reverse=True)
    objective = -sum(record.cost for record in records if record.policy == FAST) / len(SEEDS)
    assert grid.get_column(1)[grid.get_column(0).index(FAST)] == f"{objective:.2f}"
    text = io.StringIO()
    print_report(make_policies_report(summary, load_scenario("calm")), text, wide=True)
    assert "local steps per round" in text.getvalue()


@pytest.mark.long
def test_replays_follow_the_rule_too(results: tuple[Summary, list[Record]]) -> None:
    """Replayed episodes follow the same rule for tau."""
    for record in results[1]:
        if record.simulated_latency_s is not None:
            assert record.simulated_latency_s == pytest.approx(record.latency_s, abs=1e-9)


@pytest.mark.slow
def test_rules_for_tau_cost_alike_in_both_simulators() -> None:
    """The rules that a controller applies change tau, in the compiled simulator as in the loop of
    live episodes.
    """
    scenario, profile = problem()
    greedy = Greedy(build_action_set(build_cost_model(profile, scenario), samples=500))
    rules = {
        "fixed": None,
        "decreasing": DecreasingTau(BESIDE.taus, 5, 2.1, 0.2),
        "threshold": ThresholdTau((1, 1, 5, 5), 1e5, 40.0),
    }
    policies = {
        name: [WithTau(name=name, policy=greedy, tau=make_decided_tau(scenario.fit, 20), rule=rule)]
        for name, rule in rules.items()
    }
    compiled, events = (
        simulate(scenario, profile, policies, SEEDS, greedy, event_driven=slow)
        for slow in (False, True)
    )
    assert (compiled.simulator, events.simulator) == ("compiled", "event-driven")
    of_job = [
        {name: one.mean(name_term_column(TRAINING_TERM)) for name, one in each.results.items()}
        for each in (compiled, events)
    ]
    assert of_job[0] == pytest.approx(of_job[1], rel=0.02)
    assert all(each["fixed"] not in (each["decreasing"], each["threshold"]) for each in of_job)


@pytest.mark.slow
def test_a_bundle_that_decides_no_tau_runs_beside_a_job() -> None:
    """The job keeps its first tau, as with a heuristic."""
    scenario, profile = problem()
    learned = BundlePolicy(make_bundle())
    simulated = simulate(scenario, profile, {"learned": [learned]}, SEEDS, learned)
    assert simulated.simulator == "compiled"
    assert simulated.results["learned"].mean(name_term_column(TRAINING_TERM)) < 0


def test_the_requests_of_a_compiled_episode_share_the_jobs_reward() -> None:
    """Together they get the worth of the loss's decrease once."""
    scenario, profile = problem()
    every = build_cost_model(profile, scenario)
    greedy = Greedy(every.restrict(every.decisions[:1]))
    sim = VectorSim(
        scenario,
        profile,
        len(SEEDS),
        split="test",
        decisions=greedy.decisions,
        pool_size=len(SEEDS),
    )
    sim.reset(SEEDS)
    loss_drop = sum(sim.step(np.zeros(len(SEEDS), np.int64)).loss_drop for _ in range(NUM_REQUESTS))
    shares = (
        simulate(scenario, profile, {OWN: [greedy]}, SEEDS, greedy)
        .results[OWN]
        .columns[name_term_column(TRAINING_TERM)]
    )
    assert (loss_drop > 0).all()
    assert shares[0].sum(axis=1) == pytest.approx(-WORTH * loss_drop)


def test_a_system_without_a_job_has_no_rule_to_follow() -> None:
    """A rule for tau is refused if the system trains no job."""
    scenario, _ = problem()
    policy = WithTau(
        name="edge-only, tau 1",
        policy=Fixed("edge-only", EDGE),
        tau=make_fixed_tau(scenario.fit, 1),
    )
    with pytest.raises(InvalidInput, match="has no training job"):
        run_episode(QueueSystem(toy_scenario()), policy, seed=1)
