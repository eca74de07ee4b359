"""Checkpoints and a user's agent that 0.4.0 has written decide as they did, with more features."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from gymnasium import spaces
from gymnasium.vector.utils import batch_space

import drlctl
from drlctl.agents.learned.bundle import load_bundle
from drlctl.agents.own_policies import import_policies
from drlctl.agents.training.algorithms import get_scorer
from drlctl.agents.training.checkpoints import load_agent, save_agent
from drlctl.agents.training.configs import DQNConfig, PPOConfig
from drlctl.agents.training.train import make_agent, scale_rewards, train
from drlctl.agents.wrappers.request_env import RequestEnv
from drlctl.envs.features.encoder import Encoder, list_feature_names
from drlctl.envs.features.names import FeatureNames
from drlctl.envs.make import resolve
from drlctl.envs.observation_batch import RawState
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import Observation
from drlctl.runtime.storage.files import read_json
from tests.kept.contents import KEPT

pytestmark = pytest.mark.slow

FOLDER = KEPT / "0.4.0" / "training"
"""Two runs that were interrupted halfway, and a PPO of Stable-Baselines3 with random weights."""
SCENARIO = drlctl.load_scenario("congested", settings=["workload.num_requests=20"])


class Expected(msgspec.Struct):
    observations: list[Observation]
    best_scores: dict[str, list[float]]
    """By algorithm, from the checkpoint's network."""
    agent_actions: list[int]


EXPECTED = read_json(FOLDER / "expected.json", Expected, "kept decisions")
COST_MODEL = load_bundle(FOLDER / "ppo" / "bundle").manifest.cost_model


def insert_features(arrays: dict[str, Any]) -> dict[str, Any]:
    """As a later version might: a second feature of the state, and one of each candidate."""
    return arrays | {name: np.insert(arrays[name], 1, 0.7, -1) for name in ("state", "candidates")}


def make_later_agent(algo: str) -> tuple[Any, FeatureNames]:
    run = msgspec.json.decode((FOLDER / algo / "run.json").read_bytes())
    config = msgspec.convert(run["config"], PPOConfig if algo == "ppo" else DQNConfig)
    inner = OffloadVectorEnv(
        *resolve(SCENARIO, None),
        run["num_envs"],
        decisions=COST_MODEL.decisions,
        view=drlctl.AllFeatures,
        autoreset_mode="SameStep",
        pool_size=4,
    )
    sample = insert_features(dict(inner.single_observation_space.sample()))
    boxes = {name: spaces.Box(-5, 5, sample[name].shape) for name in ("state", "candidates")}
    space = spaces.Dict(inner.single_observation_space.spaces | boxes)

    class LaterEnv(RequestEnv):
        def reset(self, **arguments: Any) -> Any:
            features, infos = super().reset(**arguments)
            return insert_features(features), infos

        def step(self, actions: Any) -> Any:
            features, *rest, infos = super().step(actions)
            if "final_obs" in infos:
                infos["final_obs"] = insert_features(infos["final_obs"])
            return insert_features(features), *rest, infos

    env = LaterEnv(inner, COST_MODEL)
    env.single_observation_space = space
    env.observation_space = batch_space(space, env.num_envs)
    now = list_feature_names(COST_MODEL)
    later = FeatureNames(
        state=(now.state[0], "new", *now.state[1:]),
        candidates=(now.candidates[0], "newer", *now.candidates[1:]),
    )
    return make_agent(scale_rewards(env, 1.0), config, 1, None), later


@pytest.mark.parametrize("algo", ["ppo", "dqn"])
def test_a_checkpoint_has_its_scores_and_goes_on_learning(algo: str, tmp_path: Path) -> None:
    fresh, features = make_later_agent(algo)
    agent = load_agent(fresh, features, FOLDER / algo / "checkpoint.zip", decides_tau=False)

    seen = Encoder(COST_MODEL).encode(RawState.from_observations(EXPECTED.observations))
    tensors = {name: torch.tensor(part) for name, part in insert_features(seen.as_dict()).items()}
    scores = get_scorer(agent)(tensors).amax(dim=1).tolist()
    assert scores == pytest.approx(EXPECTED.best_scores[algo], rel=1e-4, abs=1e-4)

    agent.learn(256, reset_num_timesteps=False)
    assert agent.num_timesteps == 512
    assert get_scorer(agent).arrays()["state_weight"][:, 1].any(), "it learns the new feature"

    save_agent(agent, features, tmp_path / "later.zip")
    with pytest.raises(InvalidInput, match=r"upgrade drlctl .* feature new\b"):
        load_agent(fresh, list_feature_names(COST_MODEL), tmp_path / "later.zip", decides_tau=False)


def test_a_run_resumes_with_its_own_actions_unless_a_setting_of_its_training_differs(
    tmp_path: Path,
) -> None:
    folder = shutil.copytree(FOLDER / "ppo", tmp_path / "run")
    config = msgspec.json.decode((folder / "run.json").read_bytes())["config"]

    def resume(setting: str) -> Any:
        scenario = drlctl.load_scenario("congested", settings=["workload.num_requests=20", setting])
        sizes = {"timesteps": 512, "num_envs": 16, "num_evaluations": 2, "num_held_out": 4}
        return train(
            *resolve(scenario, None),
            seed=1,
            out_dir=folder,
            config=msgspec.convert(config, PPOConfig),
            resume=True,
            **sizes,
        )

    with pytest.raises(InvalidInput, match=r"began with objective\.miss = [\d.]+, got 77\.0;"):
        resume("objective.miss=77")
    result = resume("evaluation.num_requests=7")
    assert [point.timesteps for point in result.curve] == [0, 256, 512]
    assert result.bundle.manifest.cost_model.decisions == COST_MODEL.decisions


def test_an_agent_of_a_user_takes_its_actions() -> None:
    path = str(FOLDER / "agent.zip")
    policy = import_policies([path])[path](COST_MODEL, COST_MODEL)
    actions = [COST_MODEL.find(policy.decide(seen)) for seen in EXPECTED.observations]
    assert actions == EXPECTED.agent_actions
    assert len(set(actions)) > 1
