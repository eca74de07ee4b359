"""Tests that the benchmark's tasks are frozen, hard enough, and usable with standard tools."""

from __future__ import annotations

import hashlib
from typing import Any

import gymnasium
import msgspec
import numpy as np
import pytest
from gymnasium import spaces
from gymnasium.utils.env_checker import check_env
from stable_baselines3.common.vec_env import VecFrameStack

import drlctl
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.rules import tune_queue_price
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.features.encoder import STATE
from drlctl.envs.features.job import JOB_FIELDS
from drlctl.envs.scenario import SCENARIO_DIR, extend_tables
from drlctl.envs.tasks import TASKS, TEST_SEEDS
from drlctl.runtime.config.parsing import load_toml
from drlctl.runtime.errors import InvalidDecision
from drlctl.workflows.environments import load_task
from drlctl.workflows.tasks import score_baselines

pytestmark = pytest.mark.slow

AGGREGATION = "drlctl/Aggregation-v0"
BLOCKED = "drlctl/BlockedUplink-v0"
FROZEN = {
    "drlctl/Placement-v0": ("c4f6bb9c6f0f", 0.602, 0.5128),
    "drlctl/EarlyExit-v0": ("eac72b12623b", 2.631, 0.363),
    "drlctl/PrivateSplit-v0": ("f449a66d4142", 2.042, 0.6089),
    "drlctl/ThinUplink-v0": ("ea1571ce023a", 2.77, 0.5833),
    AGGREGATION: ("3a64eee14c81", 5.023, 0.6991),
    BLOCKED: ("33c7e1cf5889", 1.051, 0.358),
}
"""Task -> the digest of its definition, and the cost and mean absolute observation of a random
agent.

Do not edit an entry. If a task has to change, raise its version, and replace the entry.
"""


def measure_task(task_id: str) -> tuple[str, float, float]:
    task = TASKS[task_id]
    tables = extend_tables(load_toml(SCENARIO_DIR / f"{task.scenario}.toml"), task.scenario)
    del tables["description"]
    tables.get("topology", {}).pop("recheck_links", None)  # it keeps the rule of the tasks' time
    digest = hashlib.sha256(msgspec.json.encode([task, tables], order="sorted")).hexdigest()[:12]

    rng = np.random.default_rng(0)
    sizes = []

    def act(observations: np.ndarray) -> np.ndarray:
        sizes.append(np.abs(observations).mean())
        return rng.integers(task.num_actions, size=len(observations))

    cost = drlctl.score_task(task_id, act).cost
    return digest, cost, float(np.mean(sizes))


@pytest.mark.parametrize("task_id", TASKS)
def test_a_task_is_frozen(task_id: str) -> None:
    """The random agent also notices changes of the profile, the features and the nodes' rules."""
    digest, *figures = measure_task(task_id)
    frozen_digest, *frozen_figures = FROZEN[task_id]
    assert digest == frozen_digest
    assert figures == pytest.approx(frozen_figures, rel=0.005)


@pytest.mark.long
@pytest.mark.parametrize("task_id", TASKS)
def test_greedy_and_every_constant_action_are_well_behind_the_reference(task_id: str) -> None:
    reference, greedy, constant = (costs.mean() for costs in score_baselines(task_id))
    assert reference == pytest.approx(TASKS[task_id].reference_cost, rel=0.01)
    if task_id != BLOCKED:  # there, the reference is not the policy to beat
        assert min(greedy, constant) >= (1.05 if task_id == AGGREGATION else 1.10) * reference


@pytest.mark.long
@pytest.mark.parametrize(
    ("task_id", "is_kept"),
    [
        pytest.param(
            "drlctl/Placement-v0", lambda decision: decision.cuts[0] > 0, id="partition point"
        ),
        pytest.param("drlctl/EarlyExit-v0", lambda decision: decision.exit == 2, id="exit"),
        pytest.param(
            "drlctl/PrivateSplit-v0", lambda decision: decision.variant == "int8", id="variant"
        ),
    ],
)
def test_the_reference_needs_each_kind_of_action(task_id: str, is_kept: Any) -> None:
    """For tau, the test of constant actions shows that."""
    scenario, profile, decisions = load_task(task_id)
    fewer = build_cost_model(profile, scenario, tuple(filter(is_kept, decisions)))
    episodes = HeldOut(
        scenario, profile, decisions, len(TEST_SEEDS), split="test", first_seed=TEST_SEEDS[0]
    )
    assert (
        episodes.evaluate_policy(tune_queue_price(scenario, profile, fewer)).mean()
        > 1.03 * TASKS[task_id].reference_cost
    )


@pytest.mark.parametrize("task_id", TASKS)
def test_a_task_is_a_standard_environment_with_measurements_only(task_id: str) -> None:
    env = gymnasium.make(task_id)
    assert env.observation_space.shape == (len(TASKS[task_id].measurements),)
    assert isinstance(env.observation_space, spaces.Box)
    assert isinstance(env.action_space, spaces.Discrete)
    with pytest.warns(UserWarning, match="different from the unwrapped version"):
        check_env(env, skip_render_check=True)

    positions = STATE | {field.name: len(STATE) + index for index, field in enumerate(JOB_FIELDS)}
    order = [positions[name] for name in TASKS[task_id].measurements]
    assert order == sorted(order)
    # Prices and predictions.
    assert not any(STATE["latency_price"] <= position < len(STATE) for position in order)


@pytest.mark.parametrize("task_id", ["drlctl/ThinUplink-v0", AGGREGATION])
def test_the_score_is_that_of_the_single_environment(task_id: str) -> None:
    env: Any = gymnasium.make(task_id, split="test")
    cost_model = env.unwrapped.cost_model
    env.reset(seed=TEST_SEEDS[3])
    total, is_over = 0.0, False
    while not is_over:
        _, reward, is_over, _, _ = env.step(2)
        total -= reward
    if cost_model.job is not None:
        total += cost_model.objective.loss_drop * cost_model.job.initial_loss

    score = drlctl.score_task(task_id, lambda observations: np.full(len(observations), 2))

    num_requests = load_task(task_id)[0].num_requests
    assert score.episode_costs[3] == pytest.approx(total / num_requests, rel=0.02)
    assert score.gap_percent == pytest.approx(
        100 * (score.episode_costs.mean() / TASKS[task_id].reference_cost - 1)
    )


@pytest.mark.parametrize("task_id", TASKS)
def test_the_single_and_the_vector_environment_have_the_same_reward_in_each_step(
    task_id: str,
) -> None:
    single = gymnasium.make(task_id)
    vector: Any = gymnasium.make_vec(task_id, 1, pool_size=1)
    single.reset(seed=1)
    vector.reset(seed=1)
    assert (
        single.get_wrapper_attr("action_masks")().shape
        == vector.action_masks()[0].shape
        == (TASKS[task_id].num_actions,)
    )

    actions = np.random.default_rng(0).integers(TASKS[task_id].num_actions, size=(40, 1))
    assert [vector.step(each)[1][0] for each in actions] == pytest.approx(
        [single.step(each[0])[1] for each in actions], abs=0.01
    )


def test_each_test_episode_has_its_own_frame_stack() -> None:
    task_id = "drlctl/EarlyExit-v0"
    stacks = []

    def act(observations: np.ndarray) -> np.ndarray:
        stacks.append(np.split(observations, 2, axis=1))
        return np.zeros(len(observations), int)

    drlctl.score_task(task_id, act, VecFrameStack(drlctl.make_sb3_vec(task_id, 2), 2))
    older, newer = np.moveaxis(np.array(stacks), 1, 0)
    assert not older[0].any()
    np.testing.assert_array_equal(older[1:], newer[:-1])
    assert (newer[-1, 0] != newer[-1, 1]).any()


def test_another_scenario_keeps_the_actions_or_is_refused() -> None:
    busier = drlctl.load_scenario("thin-uplink", settings=["workload.num_requests=7"])
    env: Any = gymnasium.make_vec("drlctl/ThinUplink-v0", 2, scenario=busier)
    assert (env.single_action_space.n, env.scenario.num_requests) == (9, 7)
    with pytest.raises(drlctl.InvalidInput, match="does not allow the action 'int8 x2 d0-e8'"):
        gymnasium.make("drlctl/ThinUplink-v0", scenario="private-split")

    with pytest.raises(drlctl.InvalidInput, match="has the taus"):
        gymnasium.make(
            AGGREGATION,
            scenario=drlctl.load_scenario("aggregation", settings=["job.taus=[1,3,10,20,50]"]),
        )

    with pytest.raises(drlctl.InvalidInput, match="has a fixed `view`"):
        gymnasium.make(AGGREGATION, view=())


def test_wrong_ids_and_actions_are_refused() -> None:
    with pytest.raises(drlctl.InvalidInput, match="drlctl/Placement-v0"):
        drlctl.score_task("drlctl/Placement-v7", lambda _: 0)
    with pytest.raises(InvalidDecision):
        drlctl.score_task(AGGREGATION, lambda observations: np.full(len(observations), 5))


@pytest.mark.long
@pytest.mark.live
@pytest.mark.parametrize("task_id", ["drlctl/Placement-v0", AGGREGATION])
def test_the_live_version_has_the_spaces_of_its_task(task_id: str) -> None:
    """The other tasks need a model that takes 20 minutes to build."""
    task = TASKS[task_id]
    short = drlctl.load_scenario(task.scenario, settings=["workload.num_requests=8"])
    simulated = gymnasium.make(task_id)
    with gymnasium.make(task.live_id, scenario=short) as env:
        assert (env.observation_space, env.action_space) == (
            simulated.observation_space,
            simulated.action_space,
        )
        env.reset(seed=1)
        steps = [env.step(1)]
        while not steps[-1][2]:
            steps.append(env.step(1))

    assert sum(info["num_ended"] for *_, info in steps) == 8
    assert (sum(info["loss_drop"] for *_, info in steps) != 0) == (task_id == AGGREGATION)
