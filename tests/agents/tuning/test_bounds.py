"""Tests of rules that are chosen in the simulator, and of the clairvoyant bound."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.tuning.clairvoyant import find_clairvoyant_actions
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.agents.tuning.rules import find_best_fixed, simulate_fixed_costs
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.make import resolve
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.errors import InvalidConfig

pytestmark = pytest.mark.slow


def _short(num_requests: int) -> ProfiledScenario:
    scenario, profile = resolve("congested", None)
    return ProfiledScenario(
        msgspec.structs.replace(
            scenario, workload=msgspec.structs.replace(scenario.workload, num_requests=num_requests)
        ),
        profile,
    )


def test_a_single_request_gets_its_best_decision() -> None:
    """With one request and no later ones, the bound is the least cost of all fixed decisions in
    each episode.
    """
    scenario, profile = _short(1)
    few = build_action_set_costs(scenario, profile).decisions[::3]
    held_out = HeldOut(scenario, profile, few, 6)
    actions = find_clairvoyant_actions(
        scenario, profile, range(900_000, 900_006), decisions=few
    ).by_step
    bound = held_out.costs(lambda _: actions[:, 0])
    np.testing.assert_allclose(bound, simulate_fixed_costs(held_out).min(axis=0))


def test_the_bound_is_below_the_rule_that_it_improves() -> None:
    """With knowledge of what comes, the clairvoyant pays less than the queue price on the same
    episodes.
    """
    scenario, profile = _short(60)
    held_out = HeldOut(scenario, profile, None, 6)
    actions = iter(find_clairvoyant_actions(scenario, profile, range(900_000, 900_006)).by_step.T)
    bound = held_out.costs(lambda _: next(actions))
    assert bound.mean() < 0.95 * held_out.evaluate_policy(QueuePrice(held_out.cost_model)).mean()


def test_the_best_fixed_decision_is_chosen_on_other_episodes() -> None:
    """The decision is among the better half on unseen episodes, and never better than the best in
    hindsight.
    """
    scenario, profile = _short(40)
    held_out = HeldOut(
        scenario, profile, build_action_set_costs(scenario, profile).decisions[::4], 16
    )
    costs, chosen = (
        simulate_fixed_costs(held_out).mean(axis=1),
        find_best_fixed(scenario, profile, held_out.cost_model),
    )
    assert costs.min() <= held_out.evaluate_policy(chosen).mean() <= np.median(costs)


def test_the_bound_needs_the_compiled_simulator() -> None:
    """A scenario with a training job is refused."""
    _, profile = resolve("congested", None)
    with pytest.raises(InvalidConfig, match="training job"):
        find_clairvoyant_actions(load_scenario("rush-hours"), profile, [1])


def test_the_clairvoyant_does_not_know_which_answers_are_wrong() -> None:
    """Its choices stay the same if as many predictions are wrong, but for other examples."""
    scenario, profile = _short(1)
    # A lossy codec has answers of its own, whose overlap with the mirrored ones would differ.
    few = [
        decision
        for decision in build_action_set_costs(scenario, profile).decisions
        if decision.codec == "identity"
    ]
    mirrored = {
        name: msgspec.structs.replace(
            one,
            correct={
                split: tuple(bits[::-1] for bits in lines) for split, lines in one.correct.items()
            },
        )
        for name, one in profile.variants.items()
    }
    other = msgspec.structs.replace(profile, variants=mirrored)
    first, second = (
        find_clairvoyant_actions(scenario, each, range(64), decisions=few)
        for each in (profile, other)
    )
    np.testing.assert_array_equal(first, second)
