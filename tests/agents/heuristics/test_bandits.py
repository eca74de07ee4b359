"""Tests of the bandits, and of the outcomes that an episode gives to policies that learn."""

from __future__ import annotations

import numpy as np
import pytest

from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.heuristics.bandits import LinearEstimate, LinUCB, MuLinUCB
from drlctl.agents.rollout import run_episode
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.runtime.messages import Outcome
from tests.support.envs.profiles import make_observation, make_profile, make_scenario
from tests.support.policies.random_bundles import cost_models


def test_the_estimate_is_ridge_regression() -> None:
    """Mean and uncertainty equal those of the closed formula."""
    rng = np.random.default_rng(0)
    xs, values, estimate = (
        rng.standard_normal((20, 3)),
        rng.standard_normal(20),
        LinearEstimate(3, ridge=2.0),
    )
    for x, value in zip(xs, values, strict=True):
        estimate.add(x, value)

    gram = xs.T @ xs + 2 * np.eye(3)
    np.testing.assert_allclose(estimate.mean(xs), xs @ np.linalg.solve(gram, xs.T @ values))
    np.testing.assert_allclose(
        estimate.compute_uncertainty(xs), np.sqrt(np.diag(xs @ np.linalg.solve(gram, xs.T)))
    )


def test_mu_linucb_leaves_a_slow_edge() -> None:
    """After answers that took a whole deadline each, it computes on the device, except when it must
    explore.
    """
    everything, _ = cost_models()
    policy, left = MuLinUCB(everything), []
    for index in range(200):
        decision = policy.decide(make_observation(request_id=index))
        left.append(decision.cuts[0] < everything.exit_ends[-1])
        policy.observe(
            Outcome(
                request_id=index,
                status="ok",
                latency_s=everything.deadline_s,
                deadline_s=everything.deadline_s,
            )
        )

    assert left[0]
    assert [index % 4 for index in range(100, 200) if left[index]] == [3] * 25  # ceil(200^0.25) = 4


def test_linucb_begins_as_the_queue_price_and_learns() -> None:
    """Its first decision is that of the queue price.

    After bad outcomes of that decision it takes another one.
    """
    _, action_set = cost_models()
    policy = LinUCB(action_set)
    policy.ALPHA = 0.0
    first = policy.decide(make_observation(request_id=0))
    assert first == HEURISTICS["queue-price"](action_set, action_set).decide(make_observation())
    decisions = [first]
    for index in range(1, 200):
        policy.observe(
            Outcome(request_id=index - 1, status="expired", latency_s=1.0, deadline_s=1.0)
        )
        decisions.append(policy.decide(make_observation(request_id=index)))
    assert len(set(decisions)) > 1


@pytest.mark.slow
@pytest.mark.parametrize("name", ["linucb", "mu-linucb"])
def test_an_episode_gives_outcomes_to_policies_that_learn(name: str) -> None:
    """Every request's outcome reaches the policy, so none is open at the end."""
    scenario = make_scenario()
    policy = HEURISTICS[name](*cost_models())
    episode = run_episode(EventSystem(scenario, make_profile(scenario)), policy, seed=3)
    assert isinstance(policy, LinUCB | MuLinUCB)
    assert len(episode.outcomes) > 0
    assert policy.open == {}
