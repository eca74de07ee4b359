"""Tests of an evaluation of all heuristics on the simulator."""

from __future__ import annotations

import msgspec
import pytest

from drlctl.agents.heuristics import HEURISTICS
from drlctl.envs.cost.action_set import build_action_set
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.owner_rules import build_owner_rules
from drlctl.envs.scenario import EvaluationConfig
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.experiments.compare.evaluate import adapt_for_evaluation
from drlctl.experiments.compare.make_records import RecordSources, make_latency_forecast
from drlctl.experiments.compare.matchup import Matchup, compare
from drlctl.experiments.compare.report.summary import Summary
from drlctl.experiments.results.records import Record, read_records
from drlctl.experiments.results.runs import create_run
from tests.support.envs.profiles import EXIT_ENDS, NUM_EXAMPLES, make_profile, make_scenario

SEEDS = (1001, 1002)


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> tuple[Summary, list[Record]]:
    """A run of all heuristics on the congested scenario, with the simulator for live nodes."""
    shipped = make_scenario()
    scenario = adapt_for_evaluation(
        msgspec.structs.replace(shipped, evaluation=EvaluationConfig(seeds=SEEDS, num_requests=30))
    )
    profile = make_profile(scenario)
    every = build_cost_model(profile, scenario)
    action_set = every.restrict(build_action_set(every, samples=500).decisions)
    policies = {name: make(every, action_set) for name, make in HEURISTICS.items()}
    matchup = Matchup(
        scenario=scenario,
        policies=policies,
        rules=build_owner_rules(scenario, profile),
        make_system=lambda: EventSystem(scenario, profile, split="test"),
        simulated_policies=policies,
        make_simulator=lambda: EventSystem(scenario, profile, split="test"),
        sources=RecordSources(
            exit_ends=EXIT_ENDS,
            num_examples=NUM_EXAMPLES,
            forecast=make_latency_forecast(every),
            replayer=EventSystem(scenario, profile, split="test"),
        ),
    )
    folder = create_run(
        tmp_path_factory.mktemp("runs"), scenario, command=["x"], seeds=SEEDS, learned="greedy"
    )
    return compare(matchup, folder), read_records(folder.records)


@pytest.mark.long
def test_the_simulator_agrees_with_itself(results: tuple[Summary, list[Record]]) -> None:
    """Replaying the simulator's own decisions gives exactly the same outcomes and costs."""
    gap = results[0].sim_to_live
    assert gap is not None
    assert gap.latency_median_abs_pct_error == pytest.approx(0.0, abs=1e-9)
    assert gap.status_agreement == 1.0
    assert gap.cost_pct_error_by_policy == pytest.approx(dict.fromkeys(HEURISTICS, 0.0), abs=1e-9)
    assert gap.rank_spearman == pytest.approx(1.0)
    assert gap.same_winner is True


@pytest.mark.long
def test_every_heuristic_plays_every_request(results: tuple[Summary, list[Record]]) -> None:
    """Every heuristic has a record of every request, with placement and prediction."""
    summary, records = results
    assert summary.failures == ()
    assert {name: policy.requests for name, policy in summary.policies.items()} == dict.fromkeys(
        HEURISTICS, 60
    )
    decided = [record for record in records if record.decision is not None]
    assert len(decided) > 0.9 * len(records)
    assert all(record.placement for record in decided)
    assert all(record.example is not None for record in decided)
    assert all(
        record.predicted_latency_s is not None
        for record in decided
        if record.decided_by not in ("fallback", "client")
    )


@pytest.mark.long
def test_static_heuristics_are_where_they_say(results: tuple[Summary, list[Record]]) -> None:
    """The static heuristics choose only their own tier.

    The device may compute what that refuses.
    """
    for tier in ("device", "edge", "cloud"):
        decided = [
            record
            for record in results[1]
            if record.policy == f"{tier}-only" and record.decided_by != "fallback"
        ]
        assert {record.placement for record in decided} == {tier}


@pytest.mark.long
def test_latency_parts_tile_the_latency(results: tuple[Summary, list[Record]]) -> None:
    """The parts of each breakdown sum to the latency."""
    for record in results[1]:
        if not record.failed:
            assert record.breakdown.total_s() == pytest.approx(record.latency_s, abs=1e-6)
