"""Tests of the generalist and of the random worlds in which it learns."""

from __future__ import annotations

import itertools
from pathlib import Path

import msgspec
import numpy as np
import pytest
from safetensors.numpy import load_file

from benchmarks.train_generalist.__main__ import IGNORED, draw_worlds, train_generalist
from benchmarks.train_generalist.mixed_env import MixedEnv
from benchmarks.train_generalist.worlds import World
from drlctl.agents.heuristics.generalist import WEIGHTS, make_generalist
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.envs.cost.catalogue import MAX_DECISIONS, build_catalogue_costs, sample_states
from drlctl.envs.features.encoder import STATE_FIELDS
from drlctl.envs.make import load_shipped_profile, resolve
from drlctl.envs.vector_env import OffloadVectorEnv

pytestmark = pytest.mark.slow


def first_worlds() -> list[World]:
    return [each.world for each in itertools.islice(draw_worlds([load_shipped_profile("digits-cnn")], first_seed=0), 3)]


@pytest.fixture(scope="module")
def worlds() -> list[World]:
    return first_worlds()


@pytest.mark.long
def test_worlds_depend_only_on_their_seed(worlds: list[World]) -> None:
    """The same seed gives the same world, and others differ in machines, links and load."""
    assert msgspec.json.encode(first_worlds()) == msgspec.json.encode(worlds)
    assert len({world.scenario.workload.deadline_s for world in worlds}) == 3


@pytest.mark.long
def test_a_mixed_environment_joins_its_parts(worlds: list[World]) -> None:
    """Each part's observations and rewards are those of the part alone, missing candidates are masked, and ended parts go."""

    def make(number: int) -> OffloadVectorEnv:
        scenario, profile, _ = worlds[number]
        return OffloadVectorEnv(scenario, profile, 2, pool_size=2)

    mixed, alone = MixedEnv(map(make, itertools.cycle(range(3))), 2, MAX_DECISIONS), make(1)
    joined, _ = mixed.reset(seed=5)
    separate, _ = alone.reset(seed=[np.random.default_rng(5).integers(2**31, size=2)[1]] * 2)
    for _ in range(3):
        num = separate["mask"].shape[1]
        np.testing.assert_array_equal(joined["candidates"][2:, :num], separate["candidates"])
        assert joined["mask"].shape == (4, MAX_DECISIONS)
        assert not joined["mask"][2:, num:].any()
        joined, rewards, *_ = mixed.step(np.zeros(4, np.int64))
        separate, expected, *_ = alone.step(np.zeros(2, np.int64))
        np.testing.assert_array_equal(rewards[2:], expected)
    first = list(mixed.envs)
    while not (ended := mixed.step(np.zeros(4, np.int64))[2]).any():
        assert mixed.envs == first
    assert [now is not before for now, before in zip(mixed.envs, first, strict=True)] == ended[::2].tolist()


@pytest.mark.long
def test_a_training_writes_weights_like_the_installed_ones(tmp_path: Path) -> None:
    """Both have the same shapes, and give no weight to the ignored features, one of which tells the value network about the world."""
    train_generalist([load_shipped_profile("digits-cnn")], num_steps=2000, num_worlds=2, num_judged=1, seed=0, path=tmp_path / "weights")
    trained, installed = load_file(tmp_path / "weights"), load_file(WEIGHTS)
    assert {name: array.shape for name, array in trained.items()} == {name: array.shape for name, array in installed.items()}
    for arrays in (trained, installed):
        assert arrays["state_weight"].any(axis=0).tolist() == [field.name not in IGNORED for field in STATE_FIELDS]


def test_prices_in_other_units_change_no_decision() -> None:
    """All weights of the objective times 7 mean the same problem."""
    scenario, profile = resolve("congested", None)
    model = build_catalogue_costs(scenario, profile)
    dearer = {name: 7 * getattr(model.objective, name) for name in model.objective.__struct_fields__}
    other = msgspec.structs.replace(model, objective=msgspec.structs.replace(model.objective, **dearer))
    states = sample_states(model, 200, np.random.default_rng(0))
    np.testing.assert_array_equal(make_generalist(model).choose(states), make_generalist(other).choose(states))


@pytest.mark.long
@pytest.mark.parametrize("name", ["calm", "cellular", "congested"])
def test_it_is_about_as_good_as_the_rule_anywhere(name: str) -> None:
    """Where it was never trained, it costs at most 2 % more than the queue price with its usual factors."""
    scenario, profile = resolve(name, None)
    held_out = HeldOut(scenario, profile, None, 48)
    rule, learned = (held_out.evaluate_policy(policy(held_out.cost_model)).mean() for policy in (QueuePrice, make_generalist))
    assert learned < 1.02 * rule
