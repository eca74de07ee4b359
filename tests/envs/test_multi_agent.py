"""Tests of the PettingZoo environment."""

from __future__ import annotations

import pytest

import drlctl
from drlctl.envs.objective import compute_cost
from drlctl.workflows.environments import make_sim

pettingzoo_test = pytest.importorskip(
    "pettingzoo.test", reason="the extra pettingzoo is not installed"
)
pytestmark = pytest.mark.slow

FLEET = drlctl.load_scenario(
    "congested", settings=["topology.num_devices=3", "workload.num_requests=8"]
)


# It recommends arrays as observations, names like player_0, and images.
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_it_passes_the_tests_of_pettingzoo() -> None:
    pettingzoo_test.api_test(drlctl.make_pettingzoo(FLEET), num_cycles=100)
    pettingzoo_test.seed_test(lambda: drlctl.make_pettingzoo(FLEET), num_cycles=20)


def test_each_agent_pays_for_its_own_requests() -> None:
    """Together they get the rewards of the Gymnasium environment."""
    env = drlctl.make_pettingzoo(FLEET, expected_error=False)
    env.reset(seed=3)
    returns = dict.fromkeys(env.agents, 0.0)
    for agent in env.agent_iter():
        _, reward, terminated, _, _ = env.last()
        returns[agent] += reward
        env.step(None if terminated else 3)

    single = make_sim(FLEET, shaping=False, expected_error=False)
    single.reset(seed=3)
    steps = [(single.step(3)[1], single.outcomes) for _ in range(FLEET.num_requests)]
    outcomes = [outcome for _, ended in steps for outcome in ended]
    assert sum(returns.values()) == pytest.approx(sum(reward for reward, _ in steps))
    assert returns["device-2"] == pytest.approx(
        -sum(
            compute_cost(FLEET.objective, outcome)
            for outcome in outcomes
            if outcome.request_id >= 16
        )
    )
