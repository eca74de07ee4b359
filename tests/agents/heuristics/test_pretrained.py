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
from drlctl.experiments.pretraining.distillation import FEATURES, IGNORED, SHAPE

pytestmark = pytest.mark.slow


def test_the_installed_weights_use_all_features_but_the_ignored_ones() -> None:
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


@pytest.mark.long
@pytest.mark.parametrize("name", ["calm", "cellular", "congested"])
def test_it_is_about_as_good_as_the_rule_anywhere(name: str) -> None:
    """Where it was never trained, it costs at most 2 % more than the queue price with its usual
    factors.
    """
    scenario, profile = resolve(name, None)
    held_out = HeldOut(scenario, profile, None, 48)
    rule, learned = (
        held_out.evaluate_policy(policy(held_out.cost_model)).mean()
        for policy in (QueuePrice, make_pretrained_policy)
    )
    assert learned < 1.02 * rule
