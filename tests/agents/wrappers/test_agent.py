"""Tests of a saved agent of Stable-Baselines3 as a policy."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import gymnasium
import pytest
from stable_baselines3 import DQN, PPO

import drlctl
from drlctl.agents.own_policies import import_policies
from drlctl.runtime.errors import InvalidInput
from tests.envs.jobs import with_job
from tests.envs.profiles import make_profile
from tests.envs.simulation.compiled import test_job_view

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("algorithm", "has_job", "view"),
    [("ppo", True, None), ("dqn", False, ("deadline", "cost")), ("maskable", False, None)],
)
def test_the_file_decides_as_the_agent_in_its_environment(tmp_path: Path, algorithm: str, has_job: bool, view: Any) -> None:
    scenario = test_job_view.scenario()
    scenario, profile = with_job(scenario, make_profile(scenario), test_job_view.BESIDE if has_job else None)
    env = gymnasium.make("drlctl/OffloadSim-v1", scenario=scenario, profile=profile, view=view).unwrapped
    if algorithm == "dqn":
        agent = DQN("MlpPolicy", drlctl.make_sb3_vec(scenario, 2, profile=profile, view=view), buffer_size=10, seed=0)
    else:
        agent = (PPO if algorithm == "ppo" else pytest.importorskip("sb3_contrib").MaskablePPO)("MultiInputPolicy", env, seed=0)
    agent.save(path := str(tmp_path / "agent.zip"))
    make = import_policies([path])[path]
    reordered = env.cost_model.restrict(env.cost_model.decisions[::-1])
    policy = make(reordered, reordered)
    features, _ = env.reset(seed=1)
    taus = set()
    while env.observed is not None:
        decision = policy.decide(env.observed)
        masks = {"action_masks": env.action_masks()} if algorithm == "maskable" else {}
        features, *_ = env.step(agent.predict(features, deterministic=True, **masks)[0])
        assert decision == env.decision
        taus.add(decision.tau)
    assert (taus != {None}) == has_job
    with pytest.raises(InvalidInput, match="not allowed here"):
        make(reordered.restrict(reordered.decisions[1:]), reordered)


def test_a_file_without_an_agent_of_drlctl_is_refused(tmp_path: Path) -> None:
    (tmp_path / "text.zip").write_text("no agent")
    PPO("MlpPolicy", "CartPole-v1").save(tmp_path / "other.zip")
    for name, reason in (("text", "cannot load"), ("other", "does not tell the decisions")):
        with pytest.raises(InvalidInput, match=reason):
            import_policies([f"{tmp_path}/{name}.zip"])
