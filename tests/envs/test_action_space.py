"""Tests that action spaces compare by their meaning, and that no setting is silently ignored."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

import gymnasium
import pytest
from gymnasium import spaces
from stable_baselines3 import PPO
from stable_baselines3.common.env_util import make_vec_env

import drlctl
from drlctl.envs.action_space import make_action_space
from drlctl.envs.register import SIM_ID
from drlctl.runtime.errors import InvalidInput
from drlctl.workflows.environments import make_sim

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("scenario", ["congested", "demo"])
def test_spaces_are_equal_only_with_the_same_meaning(scenario: str) -> None:
    cost_model = make_sim(scenario).cost_model
    space = make_action_space(cost_model, ("deadline", "cost"))
    assert pickle.loads(pickle.dumps(space)) == make_action_space(cost_model, ["cost", "deadline"])

    reordered = cost_model.restrict(cost_model.decisions[::-1])
    for other in (
        make_action_space(reordered, ("deadline", "cost")),
        make_action_space(cost_model, ("uplink_queue", "cost")),
    ):
        assert space != other
        assert repr(space) != repr(other)


def test_a_space_of_gymnasium_is_compared_by_its_size_unless_it_has_a_meaning() -> None:
    """Agents of version 0.4.0 have such a space with a meaning."""
    space: Any = make_sim().action_space
    plain: Any = spaces.Discrete(space.n)
    assert plain == space != spaces.Discrete(space.n + 1)
    plain.meaning = space.meaning
    assert plain == space
    plain.meaning = (space.meaning[0][::-1], None, None)
    assert plain != space


def test_an_agent_is_loaded_only_into_an_environment_with_its_actions(tmp_path: Path) -> None:
    env = make_sim()
    PPO("MultiInputPolicy", env).save(path := tmp_path / "agent.zip")
    decisions = env.cost_model.decisions
    busier = drlctl.load_scenario("congested", settings=["workload.rate_per_s=30"])
    assert PPO.load(path, make_sim(busier)).action_space == env.action_space
    with pytest.raises(ValueError, match="Action spaces do not match"):
        PPO.load(path, make_sim(decisions=decisions[::-1]))


def test_changes_of_a_finished_environment_are_refused() -> None:
    single = gymnasium.make(SIM_ID)
    vector = gymnasium.make_vec(SIM_ID, 2)
    sync: Any = gymnasium.make_vec(SIM_ID, 1, "sync")
    sb3 = drlctl.make_sb3_vec(num_envs=2)
    for change in (
        lambda: single.set_wrapper_attr("scenario", "calm"),
        lambda: setattr(single.unwrapped, "objective", None),
        lambda: setattr(vector, "scenario", "calm"),
        lambda: sync.set_attr("scenario", "calm"),
        lambda: sb3.set_attr("scenario", "calm"),
    ):
        with pytest.raises(InvalidInput, match=r"cannot set '\w+'.* make a new environment"):
            change()

    options = {"scenario": "calm"}
    for change in (
        lambda: single.reset(options=options),
        lambda: vector.reset(options=options),
        lambda: sb3.set_options(options),
    ):
        with pytest.raises(InvalidInput, match="reset takes no options, got 'scenario'"):
            change()


def test_a_setting_that_reaches_only_a_wrapper_is_refused_with_the_next_episode() -> None:
    vector = make_vec_env(lambda: gymnasium.make("drlctl/Placement-v0"))
    vector.reset()
    vector.set_attr("scenario", "calm")
    with pytest.raises(InvalidInput, match="cannot set 'scenario'"):
        vector.reset()
