"""Tests of the compiled simulator; event_driven/test_exactness.py compares it with the nodes."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.envs.cost.decisions import list_valid_decisions
from drlctl.envs.objective import compute_cost
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.workload import draw_requests
from drlctl.runtime.errors import InvalidDecision, InvalidProfile
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile
from tests.support.envs.busy import busy_scenario
from tests.support.envs.compiled import NUM_ENVS, SEEDS, changed, random_actions, run_episode
from tests.support.envs.event_driven import with_free_results, without_overheads
from tests.support.envs.profiles import make_profile

pytestmark = pytest.mark.slow


def test_a_seed_s_episode_does_not_depend_on_its_neighbours() -> None:
    """A seed's episode does not depend on the other environments."""
    scenario, profile = busy_scenario(), make_profile()
    decisions = list_valid_decisions(profile)
    actions = random_actions(len(decisions))
    both = run_episode(VectorSim(scenario, profile, NUM_ENVS, decisions=decisions), actions)
    alone = VectorSim(scenario, profile, 1, decisions=decisions, pool_size=1)
    alone.reset(SEEDS[1:])
    latency_s = np.full(len(actions), np.nan)
    for _ in actions:
        ended = alone.step(actions[alone.request_ids, 1]).ended
        latency_s[ended.request] = ended.latency_s
    np.testing.assert_allclose(both.latency_s[:, 1], latency_s, rtol=0, atol=1e-9)


def test_every_request_of_every_episode_ends_once() -> None:
    """In every episode each request ends once, and the next one starts with empty queues."""
    scenario, profile = busy_scenario(), make_profile()
    sim = VectorSim(
        scenario, profile, NUM_ENVS, decisions=list_valid_decisions(profile), pool_size=8
    )
    sim.reset(SEEDS)
    num_ended = 0
    for row in random_actions(len(sim.decisions), 3 * sim.num_requests):
        step = sim.step(row)
        num_ended += len(step.ended.env)
        if step.done.all():
            assert num_ended % (NUM_ENVS * sim.num_requests) == 0
            assert (step.raw.num_in_flight == 0).all()
            assert (step.raw.uplink_outstanding_bytes == 0).all()
            assert (sim.pending_cost == 0).all()
    assert num_ended == 3 * NUM_ENVS * sim.num_requests


def test_the_same_seeds_give_the_same_episodes() -> None:
    """The same seeds repeat all episodes, also later ones, and other seeds give others."""
    scenario, profile = busy_scenario(), make_profile()
    sim = VectorSim(
        scenario, profile, NUM_ENVS, decisions=list_valid_decisions(profile), pool_size=4
    )
    actions = random_actions(len(sim.decisions), 2 * sim.num_requests)

    def rewards(seeds: tuple[int, int]) -> np.ndarray:
        sim.reset(seeds)
        return np.array([sim.step(row).reward for row in actions])

    first = rewards(SEEDS)
    assert (rewards(SEEDS) == first).all()
    assert not np.array_equal(rewards((7, 8)), first)


def test_pending_cost_is_the_cost_of_requests_in_flight() -> None:
    """The pending cost is the cost of the requests in flight if all undecided ones are dropped,
    plus the latency of those so far.
    """
    scenario, profile = with_free_results(busy_scenario()), without_overheads(make_profile())
    decisions = list_valid_decisions(profile)
    actions = random_actions(len(decisions))
    sim, watched = (
        VectorSim(scenario, profile, NUM_ENVS, decisions=decisions, pool_size=1) for _ in range(2)
    )
    sim.reset(SEEDS)
    watched.reset(SEEDS)
    ended: list[set[int]] = [set() for _ in SEEDS]
    decided: list[dict[int, Decision]] = [{} for _ in SEEDS]
    longest_wait_s = 0.0
    for index, row in enumerate(actions[:60]):
        for env, request in enumerate(sim.request_ids.tolist()):
            decided[env][request] = decisions[row[env]]
        expected, step = sim.step(row), watched.step(row)
        assert (step.reward == expected.reward).all()
        assert (step.raw.matrix == expected.raw.matrix).all()
        for env, request in zip(step.ended.env.tolist(), step.ended.request.tolist(), strict=True):
            ended[env].add(request)

        pending = watched.pending_cost
        if index % 20 == 19:
            for env, seed in enumerate(SEEDS):
                outcomes = EventSystem(scenario, profile).replay(seed, decided[env])
                left = [
                    compute_cost(scenario.objective, o)
                    for o in outcomes
                    if o.request_id in decided[env].keys() - ended[env]
                ]
                undecided_s = np.delete(
                    draw_requests(scenario.workload, seed, 1).arrival_s, list(decided[env])
                )
                waited_s = (sim.at_s[env] - undecided_s).clip(0).sum()
                longest_wait_s = max(longest_wait_s, waited_s)
                assert pending[env] == pytest.approx(
                    sum(left) + scenario.objective.latency_per_s * waited_s, abs=1e-9
                )
                assert left
    assert longest_wait_s > 0.01


def test_errors_may_be_expectations() -> None:
    """With `expected_error` a prediction costs its exit's average error, otherwise 0 or 1 times the
    weight of errors.
    """
    scenario, profile = changed(topology__hedge=False), make_profile()
    decisions = list_valid_decisions(profile)
    actions = random_actions(len(decisions))
    sims = [
        VectorSim(
            scenario, profile, NUM_ENVS, decisions=decisions, expected_error=flag, pool_size=1
        )
        for flag in (False, True)
    ]
    realised, expected = (run_episode(sim, actions) for sim in sims)
    answered, error = realised.answered, scenario.objective.error
    difference = (realised.cost - expected.cost)[answered]
    average = error * np.array(sims[0].cost_model.expected_error)[actions][answered]
    np.testing.assert_allclose(
        np.abs(difference + average) * np.abs(difference + average - error), 0.0, atol=1e-9
    )
    assert (realised.cost[~answered] == expected.cost[~answered]).all()


def test_the_action_set_is_the_default() -> None:
    """By default, actions are the action set's decisions."""
    sim = VectorSim(busy_scenario(), make_profile(), 1)
    assert 1 < len(sim.decisions) <= 64
    assert sim.decisions == sim.cost_model.decisions


def test_impossible_demands_are_refused() -> None:
    """Wrong actions, a wrong number of seeds, and a profile without the split raise errors."""
    profile: Profile = make_profile()
    sim = VectorSim(busy_scenario(), profile, 2, pool_size=1)
    sim.reset(SEEDS)
    for actions in ([0], [0, -1], [0, len(sim.decisions)]):
        with pytest.raises(InvalidDecision, match="expected 2 actions"):
            sim.step(np.array(actions))
    with pytest.raises(ValueError, match="one seed for each"):
        VectorSim(busy_scenario(), profile, 2, decisions=list_valid_decisions(profile)).reset([1])
    with pytest.raises(InvalidProfile, match="no accuracy"):
        VectorSim(busy_scenario(), profile, 2, split="unheard-of")
