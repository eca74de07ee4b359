"""Tests of a saved agent of Stable-Baselines3 as a policy."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import gymnasium
import pytest
from gymnasium.wrappers import (
    DelayObservation,
    FlattenObservation,
    NormalizeObservation,
    TransformAction,
    TransformObservation,
    TransformReward,
)
from stable_baselines3 import DQN, PPO
from stable_baselines3.common.vec_env import SubprocVecEnv, VecFrameStack, VecNormalize

import drlctl
from drlctl.agents.own_policies import import_policies
from drlctl.runtime.errors import InvalidInput
from tests.support.envs.jobs import with_job
from tests.support.envs.profiles import make_profile
from tests.support.envs.simulated_job import BESIDE, make_job_scenario

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("algorithm", "has_job", "view"),
    [("ppo", True, None), ("dqn", False, ("deadline", "cost")), ("maskable", False, None)],
)
def test_the_file_decides_as_the_agent_in_its_environment(
    tmp_path: Path, algorithm: str, *, has_job: bool, view: Any
) -> None:
    scenario = make_job_scenario()
    scenario, profile = with_job(scenario, make_profile(scenario), BESIDE if has_job else None)
    env = gymnasium.make(
        "drlctl/OffloadSim-v2", scenario=scenario, profile=profile, view=view
    ).unwrapped
    if algorithm == "dqn":
        agent = DQN(
            "MlpPolicy",
            drlctl.make_sb3_vec(scenario, 2, profile=profile, view=view),
            buffer_size=10,
            seed=0,
        )
    else:
        agent = (PPO if algorithm == "ppo" else pytest.importorskip("sb3_contrib").MaskablePPO)(
            "MultiInputPolicy", env, seed=0
        )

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


SHORT = drlctl.load_scenario(
    "congested", settings=["workload.num_requests=20", "evaluation.num_requests=20"]
)


def _make_single(**options: Any) -> Any:
    return gymnasium.make("drlctl/OffloadSim-v2", scenario=SHORT, **options)


def _make_vec(**options: Any) -> Any:
    return drlctl.make_sb3_vec(SHORT, 2, pool_size=2, **options)


def _make_halved() -> Any:
    """Its wrapper keeps the observation space, and stays within its bounds."""
    return TransformObservation(_make_single(view=("cost",)), lambda seen: seen / 2, None)


def _train(path: Path, env: Any, algorithm: Any = PPO, **options: Any) -> Any:
    sizes = (
        {"n_steps": 8, "batch_size": 8, "n_epochs": 1} if algorithm is PPO else {"buffer_size": 50}
    )
    policy = (
        "MultiInputPolicy"
        if isinstance(env.observation_space, gymnasium.spaces.Dict)
        else "MlpPolicy"
    )
    agent = algorithm(policy, env, **{"seed": 0, **sizes, **options}).learn(16)
    agent.save(path)
    return agent


@pytest.mark.parametrize(
    "make_env",
    [
        lambda: FlattenObservation(_make_single()),
        lambda: VecNormalize(_make_vec(), norm_obs=False),
        lambda: TransformReward(_make_single(), abs),
    ],
)
def test_a_file_is_scored_if_its_observations_can_be_reproduced(
    tmp_path: Path, make_env: Any
) -> None:
    # Random weights choose many actions.
    agent = _train(tmp_path / "agent.zip", make_env(), learning_rate=0.0)
    function = drlctl.as_policy(
        lambda observation: agent.predict(observation, deterministic=True)[0], agent.get_env()
    )
    from_file, expected = (
        [one.decision for one in drlctl.simulate(SHORT, policy)]
        for policy in (f"{tmp_path}/agent.zip", function)
    )
    assert from_file == expected
    assert len(set(expected)) > 1


@pytest.mark.parametrize(
    ("algorithm", "make_env"),
    [
        (PPO, lambda: VecNormalize(_make_vec(), norm_obs_keys=["state"])),
        (PPO, lambda: VecNormalize(_make_vec(view=("uplink_log_rate",)))),
        (DQN, lambda: VecNormalize(_make_vec(view=("cost", "edge_backlog")))),
        (PPO, lambda: VecFrameStack(_make_vec(view=()), 2)),
        (PPO, lambda: NormalizeObservation(_make_single(view=()))),
        (PPO, _make_halved),
        (DQN, lambda: DelayObservation(_make_single(view=("deadline",)), 1)),
        (PPO, lambda: TransformAction(_make_single(), lambda _: 0, None)),
    ],
)
def test_a_file_without_its_wrapper_is_refused(
    tmp_path: Path, algorithm: Any, make_env: Any
) -> None:
    _train(tmp_path / "agent.zip", make_env(), algorithm)
    with pytest.raises(InvalidInput, match="as_policy"):
        drlctl.simulate(SHORT, f"{tmp_path}/agent.zip")


def test_a_file_keeps_its_wrappers_when_it_is_saved_again(tmp_path: Path) -> None:
    _train(path := tmp_path / "agent.zip", _make_halved())
    PPO.load(path).save(path)
    with pytest.raises(InvalidInput, match="behind TransformObservation,"):
        drlctl.simulate(SHORT, str(path))

    _train(path, _make_single(view=("cost",)))
    PPO.load(path, _make_halved()).learn(8).save(path)
    with pytest.raises(InvalidInput, match="behind TransformObservation,"):
        drlctl.simulate(SHORT, str(path))


@pytest.mark.long
def test_a_file_has_the_wrappers_of_other_processes(tmp_path: Path) -> None:
    env = SubprocVecEnv([_make_halved], start_method="spawn")
    agent = _train(path := tmp_path / "agent.zip", env)
    env.close()
    agent.save(path)
    with pytest.raises(InvalidInput, match="behind TransformObservation,"):
        drlctl.simulate(SHORT, str(path))


def test_an_older_file_is_judged_by_its_last_observations(tmp_path: Path) -> None:
    plain, normalised = _make_single(view=()), NormalizeObservation(_make_single(view=()))
    for name, env in (("plain", plain), ("normalised", normalised)):
        del env.action_space.wrappers
        _train(tmp_path / f"{name}.zip", env)

    assert len(drlctl.simulate(SHORT, f"{tmp_path}/plain.zip")) == 20
    with pytest.raises(InvalidInput, match="as_policy"):
        drlctl.simulate(SHORT, f"{tmp_path}/normalised.zip")


@pytest.mark.parametrize("algorithm", [PPO, DQN])
def test_files_are_training_seeds_only_with_the_same_hyperparameters(
    tmp_path: Path, algorithm: Any
) -> None:
    for name, options in {
        "first": {},
        "second": {"seed": 1},
        "other": {"seed": 2, "gamma": 0.5},
    }.items():
        _train(tmp_path / f"{name}.zip", _make_vec(view=()), algorithm, **options)

    def evaluate(*names: str) -> Any:
        return drlctl.evaluate(
            SHORT,
            ["greedy"],
            own={"mine": [tmp_path / f"{name}.zip" for name in names]},
            episodes=2,
            out=tmp_path,
        )

    assert evaluate("first", "second").policies["mine"].trainings == 2
    with pytest.raises(InvalidInput, match="differ in gamma;"):
        evaluate("first", "other")


def test_a_file_without_an_agent_of_drlctl_is_refused(tmp_path: Path) -> None:
    (tmp_path / "text.zip").write_text("no agent")
    PPO("MlpPolicy", "CartPole-v1").save(tmp_path / "other.zip")
    for name, reason in (("text", "cannot load"), ("other", "does not tell the decisions")):
        with pytest.raises(InvalidInput, match=reason):
            import_policies([f"{tmp_path}/{name}.zip"])


def test_a_file_with_features_of_a_newer_version_is_refused(tmp_path: Path) -> None:
    env = gymnasium.make("drlctl/OffloadSim-v2", scenario=SHORT).unwrapped
    env.action_space.feature_names["state"] += ("new",)
    PPO("MultiInputPolicy", env).save(path := str(tmp_path / "agent.zip"))
    with pytest.raises(InvalidInput, match=r"upgrade drlctl .* feature new"):
        import_policies([path])[path](env.cost_model, env.cost_model)
