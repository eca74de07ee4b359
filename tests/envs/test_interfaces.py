"""Tests that all interfaces of the environment have the same actions and rewards, and infos that
standard tools can read.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import gymnasium
import numpy as np
import pytest
from gymnasium.wrappers import RecordEpisodeStatistics
from gymnasium.wrappers import vector as wrappers
from msgspec.structs import replace

import drlctl
from drlctl.envs.make import resolve
from drlctl.envs.objective import price_miss
from drlctl.envs.offload import OffloadEnv
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.register import SIM_ID
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.system import SystemStep
from drlctl.runtime.messages import Decision
from drlctl.runtime.training.profile.job_profile import hash_job
from drlctl.workflows import environments

pytestmark = pytest.mark.slow

NUM_REQUESTS = 40
SEED = 5
DEMO = drlctl.load_scenario(
    "demo",
    settings=[
        f"workload.num_requests={NUM_REQUESTS}",
        "workload.rate_per_s=4",
        "workload.burst_rate_per_s=4",
        "topology.uplink.rate.median_bytes_per_s=1_250_000",
        'lossy={always=["exits"], under_pressure=["all"]}',
    ],
)
"""It has a training job, and forbids int8 most of the time."""
ACTION = np.array([20, 0])

Steps = list[tuple[float, dict[str, Any]]]


def play_single() -> Steps:
    """The reward and the info of each step."""
    env = RecordEpisodeStatistics(gymnasium.make(SIM_ID, scenario=DEMO))
    json.dumps(env.reset(seed=SEED)[1])
    return [env.step(ACTION)[1::3] for _ in range(NUM_REQUESTS)]


def play_vector(mode: str, **options: Any) -> Steps:
    """The same for the first of two environments."""
    env = wrappers.DictInfoToList(
        wrappers.RecordEpisodeStatistics(
            gymnasium.make_vec(SIM_ID, 2, mode, scenario=DEMO, **options)
        )
    )
    env.reset(seed=SEED)
    steps = [env.step(np.stack([ACTION] * 2)) for _ in range(NUM_REQUESTS)]
    env.close()
    assert steps[-1][4][0]["episode"]["l"] == NUM_REQUESTS
    return [(rewards[0], infos[0]) for _, rewards, _, _, infos in steps]


def play_sb3() -> Steps:
    """The same in Stable-Baselines3."""
    env = drlctl.make_sb3_vec(DEMO, 1, pool_size=1)
    env.seed(SEED)
    env.reset()
    return [
        (rewards[0], infos[0])
        for _, rewards, _, infos in (env.step(ACTION[None]) for _ in range(NUM_REQUESTS))
    ]


def play_pettingzoo() -> Steps:
    """The same in PettingZoo."""
    pytest.importorskip("pettingzoo")
    env = drlctl.make_pettingzoo(DEMO)
    env.reset(seed=SEED)
    steps = []
    for _ in range(NUM_REQUESTS):
        env.step(ACTION)
        steps.append(env.last()[1::3])
    json.dumps(steps)
    return steps


@pytest.mark.parametrize(
    "play",
    [
        pytest.param(lambda: play_vector("sync"), id="sync"),
        pytest.param(
            lambda: play_vector("async", vector_kwargs={"context": "spawn"}),
            id="async",
            marks=pytest.mark.long,
        ),
        pytest.param(lambda: play_vector("vector_entry_point", pool_size=1), id="compiled"),
        pytest.param(
            lambda: play_vector("vector_entry_point", pool_size=1, autoreset_mode="SameStep"),
            id="same step",
        ),
        play_sb3,
        play_pettingzoo,
    ],
)
def test_each_interface_has_the_return_of_the_single_environment(play: Callable[[], Steps]) -> None:
    expected = play_single()
    assert sum(info["job_reward"] for _, info in expected) > 1
    assert any(info["is_replaced"] for _, info in expected)

    steps = play()

    assert sum(reward for reward, _ in steps) == pytest.approx(
        sum(reward for reward, _ in expected), abs=0.2
    )
    assert [info["is_replaced"] for _, info in steps] == [
        info["is_replaced"] for _, info in expected
    ]


def test_all_infos_are_json_with_the_same_keys_and_types() -> None:
    """Vector environments take the type of an entry from the first environment, and collectors
    stack the steps.
    """

    def describe(value: Any) -> Any:
        return (
            {key: describe(each) for key, each in value.items()}
            if isinstance(value, dict)
            else type(value)
        )

    first, *others = [info for _, info in play_single()[:-1]]
    assert json.loads(json.dumps(first)) == first
    assert all(describe(info) == describe(first) for info in others)


def test_the_live_environment_has_the_actions_and_rewards_of_the_simulated_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Given the same outcomes."""

    def launch(scenario: Any, *, profile: Any, **_: Any) -> Mock:
        return Mock(wraps=EventSystem(scenario, profile), other_devices=())

    monkeypatch.setattr(environments, "launch_live", launch)
    env = environments.make_live(DEMO)
    env.reset(seed=SEED)
    assert [env.step(ACTION)[1] for _ in range(NUM_REQUESTS)] == [
        reward for reward, _ in play_single()
    ]


class PausedSystem(EventSystem):
    """Reports a pause with two unfinished requests in each step."""

    def execute(self, decision: Decision) -> SystemStep:
        return replace(super().execute(decision), waited_s=1.0, num_late=2)


def test_a_slow_agent_pays_a_miss_for_each_late_request_and_earns_no_job_reward() -> None:
    env = OffloadEnv(PausedSystem(*resolve(DEMO, None)), environments.make_sim(DEMO).cost_model)
    env.reset(seed=SEED)
    penalty = 2 * price_miss(DEMO.objective, DEMO.workload.deadline_s)
    expected = [reward - max(info["job_reward"], 0.0) - penalty for reward, info in play_single()]
    assert [env.step(ACTION)[1] for _ in range(NUM_REQUESTS)] == pytest.approx(expected)


def test_a_scenario_that_no_shipped_profile_fits_is_profiled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    scenario = drlctl.load_scenario("rush-hours")
    shipped = resolve("demo", None).profile
    assert shipped.job is not None
    measured = replace(shipped, job=replace(shipped.job, digest=hash_job(scenario.fit)))
    monkeypatch.setattr(
        environments, "ensure_pair", lambda *_: ProfiledScenario(scenario, measured)
    )
    with gymnasium.make(SIM_ID, scenario=scenario) as env:
        env.reset(seed=SEED)
        assert env.step(ACTION)[1] < 0
