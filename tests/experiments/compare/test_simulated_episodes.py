"""Tests of evaluations on many simulated episodes."""

from __future__ import annotations

import io

import msgspec
import numpy as np
import pytest

from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.heuristics.greedy import Greedy
from drlctl.agents.policy import NoDecision, Policy
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.make import resolve
from drlctl.envs.observation_batch import RawState
from drlctl.envs.pairing import ProfiledScenario
from drlctl.experiments.compare.report.conclusions import list_caveats
from drlctl.experiments.compare.report.report import make_policies_report
from drlctl.experiments.compare.report.summarise import summarise
from drlctl.experiments.compare.report.tables import make_scenarios_grid
from drlctl.experiments.compare.simulated_episodes import FIRST_SEED, Clairvoyant, simulate
from drlctl.experiments.results.columns import Results, join_trainings
from drlctl.experiments.results.metrics import compute_accuracy
from drlctl.runtime.console.terminal import print_report
from drlctl.runtime.messages import Decision, Observation, Outcome
from drlctl.runtime.profiling.profile import Overheads
from tests.support.experiments.summaries import INFO

SEEDS = range(FIRST_SEED, FIRST_SEED + 3)


class OneByOne:
    """A policy without its method for batches."""

    def __init__(self, policy: Policy) -> None:
        self.name = policy.name
        self._policy = policy

    def reset(self, seed: int) -> None:
        """Start an episode."""
        self._policy.reset(seed)

    def decide(self, observation: Observation) -> Decision:
        """The policy's decision."""
        return self._policy.decide(observation)


@pytest.fixture(scope="module")
def short() -> ProfiledScenario:
    """`congested` with episodes of 60 requests, without the runtime's overheads, which the
    simulators place differently.
    """
    scenario, profile = resolve("congested", None)
    profile = msgspec.structs.replace(profile, overheads=Overheads())
    return ProfiledScenario(
        msgspec.structs.replace(
            scenario, workload=msgspec.structs.replace(scenario.workload, num_requests=60)
        ),
        profile,
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["greedy", "cloud-only"])
def test_both_simulators_give_the_same_table(short: ProfiledScenario, name: str) -> None:
    """A policy has the same costs and quantities whether it decides requests together or one by
    one.
    """
    policy = HEURISTICS[name](
        build_cost_model(short.profile, short.scenario), build_action_set_costs(*short)
    )
    together, one_by_one = (
        simulate(*short, {name: [each]}, SEEDS, policy) for each in (policy, OneByOne(policy))
    )
    assert (together.simulator, one_by_one.simulator) == ("compiled", "event-driven")
    for column, values in together.results[name].columns.items():
        assert values == pytest.approx(one_by_one.results[name].columns[column], abs=1e-6), column

    chosen = together.results[name].first_actions
    assert len(chosen) == 60
    # But for failovers.
    assert (
        sum(
            chosen[index] == action
            for index, action in one_by_one.results[name].first_actions.items()
        )
        > 50
    )


class Undecided(Greedy):
    """Has no decision for any request."""

    def choose(self, raw: RawState) -> np.ndarray:
        raise NoDecision("out of my depth")


class Observing(Greedy):
    """Decides many requests at once, and needs their outcomes."""

    num_outcomes = 0

    def observe(self, outcome: Outcome) -> None:
        self.num_outcomes += 1


@pytest.mark.slow
def test_all_policies_run_in_the_same_simulator() -> None:
    """Copies of greedy that the compiled simulator cannot run cost exactly as much as greedy, with
    the runtime's overheads.
    """
    scenario, profile = resolve("congested", None)
    scenario = msgspec.structs.replace(
        scenario, workload=msgspec.structs.replace(scenario.workload, num_requests=30)
    )
    action_set = build_action_set_costs(scenario, profile)
    greedy = Greedy(action_set)
    observing = Observing(action_set)
    alone = simulate(scenario, profile, {"greedy": [greedy]}, SEEDS, greedy)
    for copy in (OneByOne(greedy), Undecided(action_set), observing):
        simulator, results = simulate(
            scenario, profile, {"greedy": [greedy], "copy": [copy]}, SEEDS, greedy
        )
        assert simulator == "event-driven"
        assert np.array_equal(results["copy"].columns["cost"], results["greedy"].columns["cost"])
        assert results["greedy"].mean("cost") == pytest.approx(
            alone.results["greedy"].mean("cost"), rel=0.02
        )
    assert observing.num_outcomes == 30 * len(SEEDS)


@pytest.mark.slow
def test_the_bound_follows_its_plan_in_both_simulators(
    short: ProfiledScenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also if the compiled one runs the episodes in several groups."""
    monkeypatch.setattr("drlctl.experiments.compare.simulated_episodes.NUM_TOGETHER", 2)
    scenario = msgspec.structs.replace(short.scenario, queue_factors=(1.0, 0.3, 6.0))
    bound = Clairvoyant(scenario, short.profile, build_action_set_costs(*short).decisions, SEEDS)
    fast, slow = (
        simulate(*short, {"bound": [bound]}, SEEDS, bound, event_driven=flag)
        for flag in (False, True)
    )
    assert (fast.simulator, slow.simulator) == ("compiled", "event-driven")
    assert fast.results["bound"].columns["cost"] == pytest.approx(
        slow.results["bound"].columns["cost"], abs=1e-6
    )


def trained(*costs: np.ndarray) -> Results:
    """Results of one request per episode, with these costs for each training."""
    names = ("cost", "latency_s", "miss", "arrival_s")
    return join_trainings(
        [
            Results(
                seeds=tuple(range(len(each))), columns=dict.fromkeys(names, each[None, :, None])
            )
            for each in costs
        ]
    )


def test_trainings_are_one_row_with_a_longer_interval(short: ProfiledScenario) -> None:
    """The interval of a policy that was trained several times includes the differences between its
    trainings.
    """
    costs = np.random.default_rng(0).gamma(4, 0.25, size=100)
    results = {
        "greedy": trained(costs),
        "steady": trained(0.8 * costs, 0.8 * costs, 0.8 * costs),
        "lucky": trained(0.5 * costs, 0.8 * costs, 1.1 * costs),
    }
    info = msgspec.structs.replace(INFO, seeds=tuple(range(100)), reference="greedy")
    summary = summarise(info, short.scenario, results, simulator="compiled")
    steady, lucky, greedy = (
        summary.policies[name].difference for name in ("steady", "lucky", "greedy")
    )
    assert greedy is None
    assert steady is not None
    assert lucky is not None
    assert steady.relative is not None
    assert (steady.relative.low, steady.relative.high) == pytest.approx((-0.2, -0.2))
    assert (steady.verdict, lucky.verdict) == ("cheaper", "unclear")
    assert summary.policies["lucky"].trainings == 3
    assert list_caveats(summary)[0].startswith("SIMULATED")
    stream = io.StringIO()
    print_report(make_policies_report(summary, short.scenario), stream, wide=True)
    assert (
        "100 episodes of 60 requests, SIMULATED, all policies in the compiled simulator"
        in stream.getvalue()
    )
    assert "-20.0% (-20.0% to -20.0%)" in make_scenarios_grid([summary, summary]).get_column(2)


@pytest.mark.slow
@pytest.mark.parametrize("event_driven", [False, True])
def test_progress_names_a_policy_and_advances_while_it_runs(
    short: ProfiledScenario, *, event_driven: bool
) -> None:
    greedy = Greedy(build_action_set_costs(*short))
    steps = []
    simulate(
        *short,
        {"greedy": [greedy]},
        SEEDS,
        greedy,
        event_driven=event_driven,
        progress=lambda *told: steps.append(told),
    )
    shares = [share for _, share in steps]
    assert shares == sorted(set(shares))
    assert 0.5 <= shares[-1] < 1
    assert all(step.endswith("simulator: greedy") for step, _ in steps)


def test_a_model_without_labels_has_no_accuracy(short: ProfiledScenario) -> None:
    scenario, labelled = short
    all_correct = dict.fromkeys(("validation", "test"), (1.0,) * len(labelled.exit_ends))
    variants = {
        name: msgspec.structs.replace(info, accuracy=all_correct)
        for name, info in labelled.variants.items()
    }
    policy = HEURISTICS["greedy"](
        build_cost_model(labelled, scenario), build_action_set_costs(*short)
    )
    for profile in (labelled, msgspec.structs.replace(labelled, variants=variants)):
        results = simulate(scenario, profile, {"greedy": [policy]}, SEEDS, policy).results["greedy"]
        assert (compute_accuracy(results) is not None) == (profile is labelled)
