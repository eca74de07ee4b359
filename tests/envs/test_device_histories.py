"""Tests that each device of a fleet has its own history, in training and in evaluation."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from contextlib import closing
from typing import Any

import gymnasium
import numpy as np
import pytest
from gymnasium import spaces, wrappers
from stable_baselines3.common.vec_env import DummyVecEnv, SubprocVecEnv, VecFrameStack, VecNormalize

import drlctl
from drlctl.envs.register import SIM_ID
from drlctl.runtime.errors import InvalidInput

pytestmark = pytest.mark.slow

NUM_DEVICES, NUM_EACH, NUM_FRAMES = 3, 6, 3
FLEET = drlctl.load_scenario(
    "congested",
    settings=[f"topology.num_devices={NUM_DEVICES}", f"workload.num_requests={NUM_EACH}"],
)


class Rate:
    """One number that differs between observations, and is never 0."""

    def __init__(self, cost_model: Any) -> None:
        self.space: Any = spaces.Box(0, np.inf, (1,))

    def __call__(self, raw: Any, features: Any) -> Any:
        return raw.arrival_rate_per_s[:, None].astype(np.float32)


def _make_single() -> Any:
    return gymnasium.make(SIM_ID, scenario=FLEET, view=Rate)


def _check_stacks(steps: list[tuple[int, Any]], *, pads_with_first: bool) -> None:
    """Each stack of an episode has the latest frames of its device."""
    frames = defaultdict(list)
    for device, stack in steps:
        frames[device].append(stack.ravel()[-1])
        padding = [frames[device][0] if pads_with_first else 0] * NUM_FRAMES
        assert stack.ravel().tolist() == (padding + frames[device])[-NUM_FRAMES:]
    assert [len(each) for each in frames.values()] == [NUM_EACH] * NUM_DEVICES


@pytest.mark.parametrize("padding", ["reset", "zero"])
def test_gymnasium_stacks_the_frames_of_one_device(padding: str) -> None:
    env = wrappers.FrameStackObservation(_make_single(), NUM_FRAMES, padding_type=padding)
    for seed in (1, 2):
        stack, info = env.reset(seed=seed)
        steps = []
        for _ in range(FLEET.num_requests):
            assert info["device"] == env.unwrapped.observed.request_id // NUM_EACH
            steps.append((info["device"], stack))
            stack, *_, info = env.step(0)
        _check_stacks(steps, pads_with_first=padding == "reset")


@pytest.mark.parametrize(
    "make_env",
    [
        lambda: drlctl.make_sb3_vec(FLEET, 2, view=Rate, pool_size=2),
        lambda: VecNormalize(drlctl.make_sb3_vec(FLEET, 2, view=Rate, pool_size=2), norm_obs=False),
        lambda: DummyVecEnv([_make_single, _make_single]),
    ],
)
def test_stable_baselines_stacks_the_frames_of_one_device(make_env: Callable[[], Any]) -> None:
    """The stacks are not copied, because a learner also keeps them until after the next step."""
    env = VecFrameStack(make_env(), NUM_FRAMES)
    env.seed(1)
    stacks: Any = env.reset()
    infos = env.unwrapped.reset_infos
    for _ in range(2):
        steps = []
        for _ in range(FLEET.num_requests):
            steps.append(([info["device"] for info in infos], stacks))
            stacks, _, dones, infos = env.step(np.zeros(2, int))

        assert dones.all()
        for row in range(2):
            _check_stacks([(each[row], seen[row]) for each, seen in steps], pads_with_first=False)
            last = steps[-1][1][row]
            assert infos[row]["terminal_observation"].tolist() == [*last[1:], last[-1]]
        if isinstance(env.unwrapped, DummyVecEnv):  # its last infos are of the ended episodes
            infos = env.unwrapped.reset_infos


def test_a_vector_environment_names_the_device_of_each_observation() -> None:
    env = gymnasium.make_vec(SIM_ID, 2, scenario=FLEET, pool_size=2)
    single = _make_single()
    devices = [(env.reset(seed=1)[1]["device"][0], single.reset(seed=1)[1]["device"])]
    for _ in range(FLEET.num_requests - 1):
        infos, info = env.step(np.zeros(2, int))[4], single.step(0)[4]
        devices.append((infos["device"][0], info["device"]))
    assert set(devices) == {(device, device) for device in range(NUM_DEVICES)}


def test_a_memory_that_would_mix_devices_is_refused() -> None:
    with pytest.raises(InvalidInput, match=r"DelayObservation would mix .* 3 devices"):
        wrappers.DelayObservation(_make_single(), 1).reset()

    recurrent = pytest.importorskip("sb3_contrib").RecurrentPPO
    with pytest.raises(InvalidInput, match="RecurrentPPO would mix"):
        recurrent("MlpLstmPolicy", drlctl.make_sb3_vec(FLEET, 2, view=Rate, pool_size=2)).learn(1)


@pytest.mark.long
def test_a_stack_is_refused_if_the_environments_are_in_other_processes() -> None:
    with closing(SubprocVecEnv([_make_single], start_method="spawn")) as vector:
        vector.reset()
        assert type(vector.reset_infos[0]["device"]) is int
        with pytest.raises(InvalidInput, match=r"VecFrameStack would mix .* without SubprocVecEnv"):
            VecFrameStack(vector, NUM_FRAMES).reset()


def test_each_device_of_a_simulation_has_its_own_policy() -> None:
    counts = []

    class Counting:
        def __init__(self, decisions: Any, action_set: Any) -> None:
            self.decision = action_set.decisions[0]
            self.count = 0

        def decide(self, observation: Any) -> Any:
            self.count += 1
            counts.append(self.count)
            return self.decision

    drlctl.simulate(FLEET, Counting)
    assert sorted(counts) == sorted([*range(1, NUM_EACH + 1)] * NUM_DEVICES)
