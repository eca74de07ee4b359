"""Tests of the pretrained policy."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.agents.heuristics.pretrained import WEIGHTS, make_pretrained_policy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.weight_files import load_weights
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.envs.cost.action_set import build_action_set_costs, sample_states
from drlctl.envs.make import resolve
from drlctl.envs.scenario import load_scenario
from drlctl.experiments.pretraining.distillation import FEATURES, IGNORED, SHAPE

pytestmark = pytest.mark.slow


def test_the_installed_weights_use_all_features_but_not_the_ignored_ones() -> None:
    weights = load_weights(WEIGHTS, FEATURES)
    assert weights.shape == SHAPE
    used = dict(zip(FEATURES.state, weights.arrays["state_weight"].any(axis=0), strict=True))
    assert {name for name in used if used[name]} == set(FEATURES.state) - set(IGNORED)


def test_prices_in_other_units_change_no_decision() -> None:
    """All weights of the objective times 7 mean the same problem."""
    scenario, profile = resolve("congested", None)
    model = build_action_set_costs(scenario, profile)
    dearer = {
        name: 7 * getattr(model.objective, name) for name in model.objective.__struct_fields__
    }
    other = msgspec.structs.replace(
        model, objective=msgspec.structs.replace(model.objective, **dearer)
    )
    states = sample_states(model, 200, np.random.default_rng(0))
    np.testing.assert_array_equal(
        make_pretrained_policy(model).choose(states), make_pretrained_policy(other).choose(states)
    )


def evaluate(name: str, settings: list[str]) -> tuple[float, float]:
    """The mean costs of the untuned queue price and of the pretrained policy."""
    held_out = HeldOut(*resolve(load_scenario(name, settings=settings), None), None, 48)
    rule, learned = (
        held_out.evaluate_policy(policy(held_out.cost_model)).mean()
        for policy in (QueuePrice, make_pretrained_policy)
    )
    return rule, learned


COSTLY_OVERLOAD = [
    "objective.miss=180",
    "topology.device.cores=4",
    "workload.deadline_s=1.4",
    "workload.rate_per_s=30",
    "workload.burst_rate_per_s=30",
    "background.rate_per_s=0",
    "background.burst_rate_per_s=0",
]


@pytest.mark.long
@pytest.mark.parametrize("name", ["calm", "cellular", "congested"])
def test_it_costs_hardly_more_than_the_untuned_heuristic(name: str) -> None:
    rule, learned = evaluate(name, [])
    assert learned < 1.02 * rule


@pytest.mark.long
def test_it_stays_near_the_heuristic_in_an_overload_with_costly_misses() -> None:
    """A single miss in the 48 episodes adds about 2 %."""
    rule, learned = evaluate("grocery-private", COSTLY_OVERLOAD)
    assert learned < 1.1 * rule


@pytest.mark.long
def test_costly_misses_buy_no_speed_with_errors_if_nothing_is_late() -> None:
    fast_link = "topology.uplink.rate.median_bytes_per_s=2500000"
    usual, dear = (evaluate("congested", [fast_link, f"objective.miss={m}"])[1] for m in (1, 50))
    assert dear < 1.03 * usual
