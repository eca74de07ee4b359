"""Tests that a user's agent gives the same figures in batches as request by request."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from stable_baselines3 import PPO
from stable_baselines3.common.vec_env import VecFrameStack, VecNormalize

import drlctl
from drlctl.envs.make import resolve
from drlctl.envs.scenario import Scenario
from drlctl.experiments.compare.comparison import Comparison, Contenders
from drlctl.experiments.compare.simulation import SimulatorRunner
from drlctl.runtime.errors import InvalidDecision, InvalidInput
from drlctl.workflows.environments import make_sim

pytestmark = pytest.mark.slow

VIEW = ("arrivals", "log_gap")
OVERLOADED_FLEET = (
    "topology.num_devices=2",
    "topology.max_in_flight=2",
    "workload.rate_per_s=40",
)


def _load(name: str, settings: Sequence[str] = ()) -> Scenario:
    return drlctl.load_scenario(name, settings=["workload.num_requests=15", *settings])


def _compare_simulators(scenario: Scenario, *policies: Any) -> dict[str, Any]:
    """Assert that all policies get the results of the first in the event-driven simulator."""

    def run(policy: Any, *, event_driven: bool) -> Any:
        comparison = Comparison(
            *resolve(scenario, None), Contenders(["own"], own={"own": [policy]})
        )
        runner = SimulatorRunner(3, first_seed=0, event_driven=event_driven)
        simulated = runner.simulate(comparison)
        assert simulated.simulator == ("event-driven" if event_driven else "compiled")
        return simulated.results["own"]

    expected = run(policies[0], event_driven=True)
    assert len({action.decision for action in expected.first_actions.values()}) > 1
    for policy in policies:
        columns = run(policy, event_driven=False).columns
        for name in ("cost", "miss", "uplink_bytes", "replaced"):
            np.testing.assert_allclose(
                columns[name], expected.columns[name], atol=1e-3, err_msg=name
            )
    return dict(expected.columns)


def test_a_function_with_stacked_frames_in_an_overloaded_fleet() -> None:
    """Its action depends on the oldest frame, and refused requests are in no history."""
    scenario = _load("congested", OVERLOADED_FLEET)
    env = VecFrameStack(VecNormalize(drlctl.make_sb3_vec(scenario, 2, view=VIEW, pool_size=2)), 3)

    def act(stacks: Any) -> Any:
        return (np.abs(stacks[..., 0]) * 20).astype(int) % 20

    columns = _compare_simulators(
        scenario, drlctl.as_policy(act, env), drlctl.as_policy(act, env, batched=True)
    )
    assert columns["failed"].any()


class Cycling:
    """Takes the actions in turn, from one that depends on the seed."""

    def reset(self, seed: int) -> None:
        self.count = seed

    def __call__(self, observation: Any) -> int:
        self.count += 1
        return self.count % 20


def test_an_object_with_a_memory_in_an_overloaded_fleet() -> None:
    _compare_simulators(_load("congested", OVERLOADED_FLEET), Cycling())


@pytest.mark.parametrize(("name", "is_recurrent"), [("demo", False), ("congested", True)])
def test_a_saved_agent(tmp_path: Path, name: str, *, is_recurrent: bool) -> None:
    """The first also chooses tau, and the second has a state for each device."""
    env = make_sim(_load(name), view=VIEW)
    if is_recurrent:
        agent = pytest.importorskip("sb3_contrib").RecurrentPPO("MlpLstmPolicy", env, seed=0)
    else:
        agent = PPO("MlpPolicy", env, seed=0)
    agent.save(path := tmp_path / "agent.zip")
    _compare_simulators(_load(name, OVERLOADED_FLEET if is_recurrent else ()), str(path))


def test_a_function_that_is_not_for_batches_is_refused(tmp_path: Path) -> None:
    scenario = _load("congested")
    env = make_sim(scenario)
    with pytest.raises(InvalidInput, match="must have no memory"):
        drlctl.as_policy(Cycling(), env, batched=True)

    for act, reason in (
        (lambda seen: seen["mask"].argmax(), r"in the shape \(2,\), got \(\)"),
        (lambda seen: [0, 99], "expected an action of integers in Discrete"),
    ):
        own = {"own": drlctl.as_policy(act, env, batched=True)}
        with pytest.raises(InvalidDecision, match=reason):
            drlctl.evaluate(scenario, ["greedy"], own=own, episodes=2, out=tmp_path)
