"""Tests that every `System` must pass, live or simulated."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel
from drlctl.envs.live.system import LiveSystem
from drlctl.envs.make import load_shipped_profile
from drlctl.envs.objective import compute_cost
from drlctl.envs.offload import OffloadEnv
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.system import System, SystemStep
from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.host.steal import StealMeter, is_disturbed
from drlctl.runtime.messages import Decision, Observation, Outcome
from drlctl.runtime.node.launch import RunningNodes, launch_nodes
from drlctl.runtime.profiling.profile import Profile
from tests.support.envs.busy import busy_scenario

pytestmark = pytest.mark.timed

SLACK_S = 0.5
"""Longest time from a request's deadline to its outcome in a simulator."""
LIVE_SLACK_S = 30.0
"""The same for live nodes, which other processes can delay."""
SEED, OTHER_SEED = 21, 25
NUM_REQUESTS = 40

Episode = tuple[str, list[Observation], list[Outcome]]


def simulated(scenario: Scenario, profile: Profile, request: pytest.FixtureRequest) -> System:
    """The event-driven simulator."""
    return EventSystem(scenario, profile, split="test")


def live(scenario: Scenario, profile: Profile, request: pytest.FixtureRequest) -> System:
    """Real node processes, started once for the module."""
    nodes: RunningNodes = request.getfixturevalue("nodes")
    model_dir: Path = request.getfixturevalue("digits_model")
    return LiveSystem(
        scenario,
        nodes.device_address,
        nodes.edge_address,
        load_manifest(model_dir),
        load_examples(model_dir, "test"),
        profile=profile,
    )


SYSTEMS = {"simulated": simulated, "live": live}
"""Systems to test."""


@pytest.fixture(scope="module")
def profile() -> Profile:
    """The shipped profile."""
    return load_shipped_profile("digits-cnn")


@pytest.fixture(scope="module")
def cost_model(profile: Profile) -> CostModel:
    """A cost model with device-only, edge-only, cloud-only, and a decision that uses all three
    tiers.
    """
    decisions = [
        Decision(model="digits-cnn", variant="int8", cuts=cuts, exit=2)
        for cuts in ((7, 7), (0, 7), (0, 0), (2, 5))
    ]
    return build_cost_model(profile, busy_scenario(NUM_REQUESTS), decisions)


@pytest.fixture(scope="module")
def nodes(digits_model: Path) -> Iterator[RunningNodes]:
    """The topology of the busy scenario."""
    with launch_nodes(busy_scenario(NUM_REQUESTS).topology, digits_model) as running:
        yield running


@pytest.fixture(params=SYSTEMS)
def system(request: pytest.FixtureRequest, profile: Profile) -> Iterator[System]:
    """Each system in turn."""
    made = SYSTEMS[request.param](busy_scenario(NUM_REQUESTS), profile, request)
    yield made
    made.close()


def run_episode(
    system: System, cost_model: CostModel, seed: int = SEED
) -> tuple[list[Observation], list[Outcome], dict[int, Decision]]:
    """Run an episode with all decisions in turn.

    Returns the observations, the outcomes, and the decisions by request id.
    """
    step: SystemStep = system.reset(seed)
    observed, outcomes, decided = [], list(step.outcomes), {}
    while step.observation is not None:
        observed.append(step.observation)
        decision = cost_model.decisions[len(observed) % cost_model.num_decisions]
        decided[step.observation.request_id] = decision
        step = system.execute(decision)
        outcomes.extend(step.outcomes)
    return observed, outcomes, decided


@pytest.fixture(scope="module", params=SYSTEMS)
def episode(request: pytest.FixtureRequest, profile: Profile, cost_model: CostModel) -> Episode:
    """The name of each system in turn, with the observations and outcomes of one episode."""
    with closing(SYSTEMS[request.param](busy_scenario(NUM_REQUESTS), profile, request)) as system:
        observed, outcomes, _ = run_episode(system, cost_model)
    return request.param, observed, outcomes


def test_every_request_has_exactly_one_outcome(episode: Episode) -> None:
    """Every request has exactly one outcome, and is observed at most once."""
    _, observed, outcomes = episode
    assert sorted(outcome.request_id for outcome in outcomes) == list(range(NUM_REQUESTS))
    ids = [observation.request_id for observation in observed]
    assert len(set(ids)) == len(ids)


def test_outcomes_have_their_decisions(system: System, cost_model: CostModel) -> None:
    """An outcome has the decision for its request, unless the device had to decide itself."""
    meter = StealMeter()
    _, outcomes, decided = run_episode(system, cost_model)
    by_controller = [outcome for outcome in outcomes if outcome.decided_by == "controller"]
    stalled = isinstance(system, LiveSystem) and is_disturbed(meter.fraction())
    # With steal time, the device decides requests for which the test was too late.
    assert len(by_controller) >= (1 if stalled else 30)
    for outcome in by_controller:
        assert outcome.decision == decided[outcome.request_id]


def test_deadlines_hold(episode: Episode) -> None:
    """Every request ends by its deadline plus a tolerance, with a response or a reason."""
    kind, _, outcomes = episode
    slack_s = LIVE_SLACK_S if kind == "live" else SLACK_S
    for outcome in outcomes:
        assert outcome.latency_s <= outcome.deadline_s + slack_s
        assert outcome.status == "ok" or outcome.message
        assert (outcome.correct is not None) == (outcome.status == "ok")


def test_breakdowns_tile_the_latency(episode: Episode) -> None:
    """The parts of a breakdown sum to the latency."""
    _, _, outcomes = episode
    for outcome in outcomes:
        assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s, abs=1e-6)


def test_outcomes_show_the_used_resources(episode: Episode) -> None:
    """Bytes, compute times, leakage and energy are positive exactly for the links and tiers that a
    decision uses.
    """
    _, _, outcomes = episode
    # No hedges.
    for outcome in [
        outcome
        for outcome in outcomes
        if outcome.status == "ok" and outcome.decided_by == "controller"
    ]:
        assert outcome.decision is not None
        p, q = outcome.decision.cuts
        assert (outcome.link_bytes[0] > 0, outcome.link_bytes[1] > 0) == (p < 7, q < 7)
        assert (outcome.leakage > 0) == (p < 7)
        assert outcome.energy_joules > 0
        assert [seconds > 0 for seconds in outcome.breakdown.compute_s] == [p > 0, q > p, q < 7]


@pytest.mark.long
def test_the_same_seed_is_the_same_workload(system: System, cost_model: CostModel) -> None:
    """The same seed gives about the same arrival times, and another seed gives others.

    A busy host may delay one of the episodes.
    """
    meter = StealMeter()
    *alike, other = (
        {one.request_id: one.at_s for one in run_episode(system, cost_model, seed)[0]}
        for seed in (SEED, SEED, SEED, OTHER_SEED)
    )
    if is_disturbed(steal := meter.fraction()):
        pytest.skip(
            f"this machine's host took {steal:.0%} of its processor time away: when requests ask"
            " says nothing of the workload"
        )

    def measure_distance_s(these: dict[int, float], those: dict[int, float]) -> float:
        return statistics.median(
            abs(these[index] - those[index]) for index in these.keys() & those.keys()
        )

    same = min(measure_distance_s(*pair) for pair in itertools.combinations(alike, 2))
    assert same < measure_distance_s(alike[-1], other) / 4


def test_closing_twice_is_once(system: System, cost_model: CostModel) -> None:
    """A system can be closed twice, even during an episode."""
    system.reset(SEED)
    system.execute(cost_model.decisions[0])
    system.close()
    system.close()


def test_rewards_sum_to_costs(system: System, cost_model: CostModel) -> None:
    """An episode's rewards sum to minus the costs of its outcomes."""
    env = OffloadEnv(system, cost_model, expected_error=False)
    env.reset(seed=SEED)
    total, outcomes, over = 0.0, [], False
    while not over:
        _, reward, terminated, truncated, info = env.step(env.action_space.sample())
        over = terminated or truncated
        total += reward - info["reward_terms"]["slow_agent"]  # a busy host may delay a decision
        outcomes += env.outcomes

    assert terminated
    assert not truncated
    assert len(outcomes) == NUM_REQUESTS
    assert total == pytest.approx(
        -sum(compute_cost(env.objective, outcome) for outcome in outcomes)
    )
