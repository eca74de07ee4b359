"""Tests of functions from observation to action as policies."""

from __future__ import annotations

from typing import Any

import gymnasium
import numpy as np
import pytest
from gymnasium import wrappers
from stable_baselines3.common.vec_env import DummyVecEnv, VecFrameStack, VecNormalize

import drlctl
from drlctl.agents.wrappers.replay import take_row
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.make import resolve
from drlctl.envs.offload import OffloadEnv
from drlctl.envs.scenario import override_settings
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.experiments.compare.simulated_episodes import FIRST_SEED, SPLIT
from drlctl.runtime.errors import InvalidDecision, InvalidInput

pytestmark = pytest.mark.slow

NUM_REQUESTS = 12
SHORT = drlctl.load_scenario(
    "congested",
    settings=[f"{table}.num_requests={NUM_REQUESTS}" for table in ("workload", "evaluation")],
)


class Spy:
    """Takes the actions in turn, and keeps the observations of the last episode."""

    def reset(self, seed: int) -> None:
        self.seen: list[Any] = []

    def __call__(self, observation: Any) -> int:
        self.seen.append(observation)
        return len(self.seen)


def _make(decisions: Any = None, **options: Any) -> Any:
    """The default environment on the inputs of an evaluation."""
    scenario, profile = resolve(SHORT, None)
    cost_model = build_action_set_costs(scenario, profile, decisions=decisions)
    return OffloadEnv(EventSystem(scenario, profile, split=SPLIT), cost_model, **options)


def _play(env: Any, seed: int) -> list[Any]:
    """The observations of a Spy in a `VecEnv`."""
    spy = Spy()
    spy.reset(seed)
    env.seed(seed)
    observations = env.reset()
    for _ in range(NUM_REQUESTS):
        observations = env.step(np.full(env.num_envs, spy(take_row(observations, 0))))[0]
    return spy.seen


def _evaluate(policy: Any, out: Any) -> None:
    drlctl.evaluate(SHORT, ["device-only"], own={"spy": policy}, episodes=2, out=out)


def test_a_plain_function_has_the_default_environment(tmp_path: Any) -> None:
    _evaluate(spy := Spy(), tmp_path)
    np.testing.assert_equal(spy.seen, list(map(dict, _play(DummyVecEnv([_make]), FIRST_SEED + 1))))


def test_wrappers_of_gymnasium_are_reproduced(tmp_path: Any) -> None:
    """The statistics stay frozen, the stack begins anew in each episode, and the actions are those
    of the environment.
    """
    normalised = wrappers.NormalizeObservation(
        wrappers.FlattenObservation(_make(decisions=_make().unwrapped.cost_model.decisions[::-1]))
    )
    env = DummyVecEnv([lambda: wrappers.FrameStackObservation(normalised, 3)])
    _play(env, 0)
    _evaluate(drlctl.as_policy(spy := Spy(), env), tmp_path)
    normalised.update_running_mean = False
    np.testing.assert_equal(spy.seen, _play(env, FIRST_SEED + 1))


@pytest.mark.parametrize("view", [None, ("cost", "deadline")])
def test_wrappers_of_stable_baselines_are_reproduced(tmp_path: Any, view: Any) -> None:
    def make_one() -> Any:
        return (
            _make(view=view)
            if view
            else wrappers.FilterObservation(_make(), ["state", "candidates"])
        )

    normalised = VecNormalize(DummyVecEnv([make_one, make_one]))
    env = VecFrameStack(normalised, 2)
    _play(env, 0)
    _evaluate(drlctl.as_policy(spy := Spy(), env), tmp_path)
    normalised.training = False
    np.testing.assert_equal(spy.seen, _play(env, FIRST_SEED + 1))


def test_each_device_of_a_fleet_has_its_own_stack(tmp_path: Any) -> None:
    """Only a device's first observation has the same frame twice."""
    stacks = []

    def act(observation: Any) -> int:
        stacks.append(observation)
        return 0

    fleet = override_settings(SHORT, ["topology.num_devices=3"])
    policy = drlctl.as_policy(act, wrappers.FrameStackObservation(_make(view=()), 2))
    drlctl.evaluate(fleet, ["device-only"], own={"stacked": policy}, episodes=2, out=tmp_path)
    assert sum(np.array_equal(*stack) for stack in stacks) == 2 * 3


class WithMask(gymnasium.ObservationWrapper):
    def observation(self, observation: Any) -> Any:
        return observation | {"mask": self.unwrapped.action_masks()}


def test_what_cannot_be_reproduced_is_refused() -> None:
    with pytest.raises(InvalidInput, match="what StickyAction does"):
        drlctl.as_policy(Spy(), wrappers.StickyAction(_make(), 0.5))
    with pytest.raises(InvalidInput, match="WithMask needs more than the observations"):
        drlctl.as_policy(Spy(), WithMask(_make()))


@pytest.mark.parametrize("action", [-1, 64, 0.5, (np.array(1), None)])
def test_an_action_outside_the_space_is_refused(action: Any) -> None:
    with pytest.raises(InvalidDecision, match="expected an action of integers in Discrete"):
        drlctl.simulate(SHORT, lambda observation: action)
