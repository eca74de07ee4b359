"""Tests of the Gymnasium environments, single and vectorised."""

from __future__ import annotations

import importlib.metadata
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import gymnasium
import msgspec
import numpy as np
import pytest
from gymnasium.utils.env_checker import check_env
from gymnasium.wrappers import vector as wrappers
from stable_baselines3.common.env_checker import check_env as check_env_for_sb3

import drlctl
import drlctl.envs
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.model import CostModel
from drlctl.envs.make import resolve
from drlctl.envs.objective import TERMS, compute_cost
from drlctl.envs.offload import OffloadEnv
from drlctl.envs.register import LIVE_ID, SIM_ID, register_envs
from drlctl.envs.scenario import load_scenario
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.system import SystemStep
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.runtime.errors import (
    InvalidConfig,
    InvalidDecision,
    InvalidProfile,
    SystemFailure,
    UnknownModel,
)
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import save_profile
from drlctl.workflows.environments import make_sim
from tests.support.envs.busy import busy_scenario
from tests.support.envs.event_driven import with_free_results, without_overheads
from tests.support.envs.profiles import make_profile


class Breaking(EventSystem):
    """A system that fails at a given decision, or has no requests."""

    def __init__(self, breaks_at: int, *, empty: bool = False) -> None:
        super().__init__(busy_scenario(), make_profile())
        self._left, self._empty = breaks_at, empty
        self.num_closed = 0

    def reset(self, seed: int) -> SystemStep:
        step = super().reset(seed)
        return SystemStep(observation=None, outcomes=()) if self._empty else step

    def execute(self, decision: Decision) -> SystemStep:
        self._left -= 1
        if self._left < 0:
            raise SystemFailure("the edge's process is gone")
        return super().execute(decision)

    def close(self) -> None:
        self.num_closed += 1


@pytest.fixture(scope="module")
def cost_model() -> CostModel:
    """The cost model of the action set for `congested`."""
    return build_action_set_costs(busy_scenario(), make_profile(), "validation")


@pytest.fixture
def env(cost_model: CostModel) -> Iterator[OffloadEnv]:
    """An environment with the simulator."""
    made = OffloadEnv(
        EventSystem(busy_scenario(), make_profile()), cost_model, expected_error=False
    )
    yield made
    made.close()
    made.close()


@pytest.mark.slow
def test_an_episode_s_rewards_sum_to_its_costs(env: OffloadEnv) -> None:
    """An episode reports each outcome once, and its rewards sum to minus their costs."""
    env.reset(seed=3)
    env.action_space.seed(3)
    total, ids, outcomes, done = 0.0, [], [], False
    while not done:
        observation, reward, done, truncated, info = env.step(env.action_space.sample())
        assert not truncated
        assert env.observation_space.contains(observation)
        assert set(info["reward_terms"]) == {*TERMS, "shaping", "slow_agent"}
        assert reward == pytest.approx(-sum(env.charges.values()))
        assert env.charges[info["request_id"]] > 0
        assert reward == pytest.approx(sum(info["reward_terms"].values()))
        assert env.cost_model.find(env.decision) >= 0
        total += reward
        ids.append(info["request_id"])
        outcomes += env.outcomes

    assert sorted(outcome.request_id for outcome in outcomes) == list(range(300))
    assert ids == sorted(set(ids))
    assert total == pytest.approx(
        -sum(compute_cost(env.objective, outcome) for outcome in outcomes)
    )
    assert info["is_success"] == pytest.approx(
        np.mean([outcome.status == "ok" for outcome in outcomes])
    )


@pytest.mark.slow
def test_the_same_seed_is_the_same_episode(env: OffloadEnv) -> None:
    """The same seed repeats an episode, and a reset without a seed starts another."""

    def run_episode(seed: int | None) -> list[float]:
        env.reset(seed=seed)
        return [env.step(np.int64(index % env.action_space.n))[1] for index in range(60)]  # type: ignore[attr-defined]

    assert run_episode(5) == run_episode(5)
    assert run_episode(None) != run_episode(None)


def test_a_broken_system_truncates() -> None:
    """If the system fails, `step` truncates the episode and puts the reason in `info`."""
    system = Breaking(4)
    env = OffloadEnv(system, build_action_set_costs(busy_scenario(), make_profile(), "validation"))
    env.reset(seed=1)
    for _ in range(4):
        assert not env.step(np.int64(0))[3]

    observation, reward, terminated, truncated, info = env.step(np.int64(0))
    assert (reward < 0, terminated, truncated) == (True, False, True)
    assert "the edge's process is gone" in info["error"]
    assert env.observation_space.contains(observation)
    with pytest.raises(SystemFailure, match="reset first"):
        env.step(np.int64(0))

    env.close()
    assert system.num_closed == 1


def test_an_empty_episode_is_a_failure(cost_model: CostModel) -> None:
    """A system without requests raises SystemFailure on `reset`."""
    with pytest.raises(SystemFailure, match="before any request needed a decision"):
        OffloadEnv(Breaking(9, empty=True), cost_model).reset(seed=1)


def test_masks_are_those_observed(env: OffloadEnv) -> None:
    """`action_masks` returns the observation's mask, and fails before the first `reset`."""
    with pytest.raises(SystemFailure, match="reset first"):
        env.action_masks()
    observation, _ = env.reset(seed=1)
    assert env.action_masks().dtype == np.bool_
    assert (env.action_masks() == observation["mask"]).all()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Your observation candidates has an unconventional shape")
def test_both_libraries_accept_it(env: OffloadEnv) -> None:
    """The environment passes the checkers of Gymnasium and stable-baselines3."""
    check_env(env, skip_render_check=True)
    check_env_for_sb3(env)


def test_ids_make_environments() -> None:
    """Environments can be made by id, and their specification survives JSON."""
    register_envs()
    with gymnasium.make(
        SIM_ID, scenario=busy_scenario(), profile=make_profile(), disable_env_checker=True
    ) as env:
        observation, _ = env.reset(seed=1)
        assert observation["state"].shape == (48,)
        assert observation["candidates"].shape[1:] == (19,)

    assert (
        gymnasium.envs.registration.EnvSpec.from_json(gymnasium.spec(SIM_ID).to_json()).id == SIM_ID
    )
    assert gymnasium.spec(LIVE_ID).nondeterministic
    assert (
        Path(drlctl.envs.__file__).resolve().parent == Path(__file__).resolve().parents[2] / "envs"
    )


def test_scenarios_and_profiles_are_found_by_name_and_file(tmp_path: Path) -> None:
    """Scenarios and profiles can be given by name, file or value, and are refused if they do not
    match.
    """
    save_profile(make_profile(), tmp_path / "profile.json")
    assert resolve("congested", tmp_path / "profile.json") == (
        load_scenario("congested"),
        make_profile(),
    )
    assert resolve(busy_scenario(), None)[1].model == "digits-cnn"
    with pytest.raises(InvalidConfig, match="unknown scenario"):
        make_sim("nowhere")

    with pytest.raises(InvalidProfile, match="only one of them"):
        make_sim(profile=make_profile(), model="grocery")
    assert (
        make_sim(busy_scenario().replace_model("other"), model="digits-cnn").cost_model.model
        == "digits-cnn"
    )
    with pytest.raises(UnknownModel):
        make_sim(msgspec.structs.replace(busy_scenario(), model="other"))


def output_of(code: str, cwd: Path | None = None) -> list[str]:
    """Output lines of a new Python process."""
    return subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd=cwd
    ).stdout.splitlines()


@pytest.mark.slow
@pytest.mark.parametrize(
    "order",
    [
        "import drlctl, gymnasium",
        "import gymnasium, drlctl",
        "import drlctl, importlib.util as u; u.find_spec('gymnasium'); import gymnasium",
    ],
)
def test_importing_drlctl_registers_and_is_light(order: str) -> None:
    """`import drlctl` registers the environments in either import order, and loads neither
    Gymnasium, numpy nor torch.
    """
    code = (
        f"import sys; {order}; print('{SIM_ID}' in gymnasium.registry, '{LIVE_ID}' in"
        " gymnasium.registry, 'torch' in sys.modules);import drlctl.envs.register; print('torch'"
        " in sys.modules)"
    )
    alone = (
        "import sys, drlctl; print([name for name in ('gymnasium', 'numpy', 'torch') if name in"
        " sys.modules])"
    )
    assert output_of(code) == ["True True False", "False"]
    assert output_of(alone) == ["[]"]
    assert drlctl.__version__ == importlib.metadata.version("drlctl").partition("+")[0]


@pytest.mark.slow
def test_environments_are_made_in_a_project_with_folders_of_the_same_names(tmp_path: Path) -> None:
    """drlctl works in a project that has its own packages `agents` and `envs`."""
    for name in ("agents", "envs", "experiments", "runtime"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").write_text(f"print('own {name}')")
    code = (
        f"import agents, drlctl, gymnasium; gymnasium.make('{SIM_ID}',"
        " scenario='calm').reset(seed=0); import envs"
    )
    assert output_of(code, tmp_path) == ["own agents", "own envs"]


@pytest.mark.slow
def test_the_vectorised_environment_equals_single_ones(cost_model: CostModel) -> None:
    """The vectorised environment gives the same rewards and observations as single ones with the
    same seeds.

    Only link estimates differ in the first seconds, because the single environment's nodes measure
    links before an episode, and the vectorised one's at its start.
    """
    scenario, profile = with_free_results(busy_scenario()), without_overheads(make_profile())
    plain = {"shaping": False, "expected_error": False}
    vector = OffloadVectorEnv(
        scenario,
        profile,
        3,
        decisions=cost_model.decisions,
        pool_size=3,
        autoreset_mode="SameStep",
        **plain,
    )
    env = OffloadEnv(EventSystem(scenario, profile), vector.cost_model, **plain)
    actions = np.random.default_rng(0).integers(cost_model.num_decisions, size=(300, 3))
    many, _ = vector.reset(seed=10)
    one, _ = env.reset(seed=11)
    agreement = []
    for row in actions[:-1]:
        agreement.append(
            [
                np.isclose(many[name][1], value, rtol=1e-4, atol=1e-4).mean()
                for name, value in one.items()
            ]
        )
        many, rewards, *_ = vector.step(row)
        one, reward, *_ = env.step(row[1])
        assert rewards[1] == pytest.approx(reward, abs=1e-9)

    assert np.mean(agreement, axis=0).min() > 0.98
    many, rewards, terminated, truncated, infos = vector.step(actions[-1])
    assert rewards[1] == pytest.approx(env.step(actions[-1][1])[1], abs=1e-9)
    assert terminated.all()
    assert not truncated.any()
    assert infos["final_obs"]["state"].shape == many["state"].shape
    assert infos["_final_obs"].all()


@pytest.mark.slow
def test_the_vectorised_environment_follows_gymnasium() -> None:
    """The vectorised environment has batched spaces, resets itself, and accepts a list of seeds or
    none.
    """
    env = gymnasium.make_vec(
        SIM_ID,
        num_envs=4,
        scenario=busy_scenario(),
        profile=make_profile(),
        pool_size=8,
        autoreset_mode="SameStep",
    )
    assert env.metadata["autoreset_mode"] == gymnasium.vector.AutoresetMode.SAME_STEP
    for seed in (None, 3, [1, 2, None, 4]):
        observation, _ = env.reset(seed=seed)
        assert env.observation_space.contains(observation)

    env.action_space.seed(0)
    num_ended = np.zeros(4, dtype=np.int64)
    for _ in range(2 * 300):
        observation, _, _, _, infos = env.step(env.action_space.sample())
        num_ended += infos["num_ended"]
        assert (infos["num_answered"] <= infos["num_ended"]).all()

    assert env.observation_space.contains(observation)
    assert (num_ended == 600).all()
    assert env.unwrapped.action_masks().shape == (4, env.single_action_space.n)  # type: ignore[attr-defined]
    env.close()


@pytest.mark.slow
def test_an_image_of_each_step(cost_model: CostModel) -> None:
    """`render` returns an array, whose content changes with the decisions; without a render mode it
    returns nothing.
    """
    made = OffloadEnv(
        EventSystem(busy_scenario(), make_profile()), cost_model, render_mode="rgb_array"
    )
    made.reset(seed=1)
    first = made.render()
    assert first.shape == (240, 640, 3)
    assert first.dtype == np.uint8
    made.step(np.int64(0))
    assert (made.render() != first).any()
    made.close()


def test_rewards_and_observations_of_ones_own(cost_model: CostModel) -> None:
    """The single environment takes the same functions and names as the vectorised one, and has the
    raw observation.
    """
    made = OffloadEnv(
        EventSystem(busy_scenario(), make_profile()),
        cost_model,
        own_price=lambda request: {"late": request.miss},
        view=("deadline", "cost"),
    )
    features, info = made.reset(seed=1)
    assert made.observation_space.contains(features)
    assert made.observed.request_id == info["request_id"]
    _, reward, _, _, info = made.step(np.int64(0))
    assert info["reward_terms"].keys() == {"late", "shaping", "slow_agent"}
    assert reward == sum(info["reward_terms"].values())
    made.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed",
    [7, np.int64(7), [7, 8, 9], np.array([7, 8, 9])],
    ids=["int", "numpy int", "list", "array"],
)
def test_resets_without_a_seed_follow_from_the_last_seeds(seed: Any) -> None:
    def second_episodes(first: Any) -> list[list[float]]:
        envs = gymnasium.make_vec("drlctl/OffloadSim-v2", num_envs=3, scenario="calm", pool_size=3)
        envs.reset(seed=first)
        return envs.reset()[0]["state"].tolist()

    assert second_episodes(seed) == second_episodes(seed) != second_episodes(np.add(seed, 10))


@pytest.mark.slow
def test_each_environment_needs_a_seed() -> None:
    with pytest.raises(ValueError, match="each of the 3 environments, got 2"):
        gymnasium.make_vec("drlctl/OffloadSim-v2", num_envs=3, scenario="calm").reset(seed=[7, 8])


@pytest.mark.parametrize(("mode", "num_frames"), [("human", 2), ("rgb_array", 0)])
def test_only_a_window_is_drawn_without_a_call_of_render(
    cost_model: CostModel, monkeypatch: pytest.MonkeyPatch, mode: str, num_frames: int
) -> None:
    renderer = Mock()
    monkeypatch.setattr("drlctl.envs.offload.Renderer", lambda _: renderer)
    with OffloadEnv(
        EventSystem(busy_scenario(), make_profile()), cost_model, render_mode=mode
    ) as made:
        made.reset(seed=1)
        made.step(np.int64(0))
    assert renderer.draw.call_count == num_frames


@pytest.mark.slow
def test_vector_wrappers_report_the_same_episodes_with_and_without_shaping() -> None:
    scenario = load_scenario("congested", settings=["workload.num_requests=10"])
    returns = []
    for shaping in (True, False):
        counted = wrappers.RecordEpisodeStatistics(
            gymnasium.make_vec(SIM_ID, 2, scenario=scenario, shaping=shaping, pool_size=2)
        )
        envs = wrappers.DictInfoToList(
            wrappers.NormalizeObservation(wrappers.FlattenObservation(counted))
        )
        envs.reset(seed=0)
        rewards = np.array([envs.step(np.ones(2, int))[1] for _ in range(21)])
        assert list(counted.length_queue) == [10] * 4
        assert rewards[:10].all() == shaping
        returns.append(list(counted.return_queue))
    assert returns[0] == pytest.approx(returns[1])


def test_a_lone_request_pays_its_expected_error_and_nearly_all_of_its_cost_at_its_decision() -> (
    None
):
    env = make_sim(load_scenario("calm", settings=["workload.num_requests=1"]))
    action = int(np.argmax(env.cost_model.device_s))
    env.reset(seed=0)
    predicted = env._rewards.predict_costs(env._raw, np.array([action])).item()
    _, reward, _, _, info = env.step(np.int64(action))
    assert -reward == pytest.approx(predicted, rel=0.05)
    assert 0 < info["costs"]["error"] == env.cost_model.expected_error[action]


@pytest.mark.parametrize("action", [-1, 64, 0.5, True, [0, 0], None])
def test_an_action_outside_the_space_is_refused_and_changes_nothing(
    env: OffloadEnv, action: Any
) -> None:
    _, info = env.reset(seed=0)
    with pytest.raises(InvalidDecision):
        env.step(action)
    assert env.step(np.int64(0))[-1]["request_id"] == info["request_id"]
    with pytest.raises(InvalidDecision):
        OffloadVectorEnv(
            busy_scenario(), make_profile(), 1, decisions=env.cost_model.decisions
        ).step(np.array([action]))


@pytest.mark.long
@pytest.mark.parametrize(
    "setting",
    [
        "workload.deadline_s=0.15",
        "workload.rate_per_s=2",
        "topology.uplink.rate.median_bytes_per_s=1e4",
        "topology.device.full_model_s=0.37",
        "topology.edge.full_model_s=0.1",
        "topology.edge.cores=4",
        "topology.num_devices=3",
    ],
)
def test_actions_keep_their_meaning_in_a_sweep(setting: str) -> None:
    assert (
        make_sim(load_scenario("congested", settings=[setting])).cost_model.decisions
        == make_sim().cost_model.decisions
    )
