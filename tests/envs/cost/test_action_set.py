"""Tests of the action set of candidate decisions."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from drlctl.envs.cost.action_set import (
    LEAST_GAIN,
    MAX_DECISIONS,
    _choose_decisions,
    _cover,
    build_action_set,
    build_action_set_costs,
    build_general_action_set,
    hash_decisions,
    list_always_included,
    sample_prices,
    sample_states,
)
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.decisions import list_valid_decisions
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.lossy import LossyConfig
from drlctl.envs.make import list_shipped_profiles, load_shipped_profile, resolve
from drlctl.envs.objective import TERMS, Objective, Term
from drlctl.envs.scenario import list_shipped_scenarios, load_scenario
from drlctl.runtime.artifacts.losses import find_techniques
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import Decision
from tests.support.envs.profiles import make_deep_profile, make_fixed_scenario, make_profile
from tests.support.envs.regret import regret

MODEL = build_cost_model(make_profile(), make_fixed_scenario())


@pytest.fixture(scope="module")
def action_set() -> CostModel:
    return build_action_set(MODEL)


def brute_force_regret(
    model: CostModel, chosen: tuple[Decision, ...], samples: int, seed: int, *, priced: bool
) -> np.ndarray:
    """Relative regret in each sampled state, computed from float64 predictions and the objective's
    terms.
    """
    rng = np.random.default_rng(seed)
    raw, prices, objective = (
        sample_states(model, samples, rng),
        sample_prices(model, samples, rng),
        model.objective,
    )
    device_price, sending_price, edge_price = prices.per_s[:, :, None] * priced
    prediction, factor = (
        Predictor(model).predict(raw),
        {name: factors[:, None] for name, factors in prices.factors.items()},
    )
    deadline_s, miss, error = (
        raw.deadline_s[:, None],
        prediction.miss,
        np.array(model.expected_error),
    )
    cost = (
        factor["latency"] * objective.latency_per_s * np.minimum(prediction.latency_s, deadline_s)
    )
    cost = (
        cost
        + factor["miss"] * objective.miss * miss
        + factor["error"] * objective.error * (miss + (1 - miss) * error)
    )

    # Other weights are 0 in the fixed scenario.
    cost = cost + factor["energy"] * objective.energy_per_joule * prediction.energy_joules
    cost = cost + device_price * np.array(model.device_s) + edge_price * np.array(model.edge_s)
    cost = np.where(
        prediction.allowed,
        cost + sending_price * np.minimum(prediction.sending_s, deadline_s),
        np.inf,
    )
    members = [model.find(decision) for decision in chosen]
    losses: np.ndarray = cost[:, members].min(axis=1) / cost.min(axis=1) - 1
    return losses


@pytest.mark.long
def test_coverage_against_brute_force(action_set: CostModel) -> None:
    """The action set's mean regret over 10,000 new states is at most 0.5 %, with and without prices
    on shared resources.
    """
    assert len(action_set.decisions) < MODEL.num_decisions
    for priced in (True, False):
        assert (
            brute_force_regret(MODEL, action_set.decisions, 10_000, seed=777, priced=priced).mean()
            <= 0.005
        )


@pytest.mark.slow
def test_reported_regret_is_brute_forces(action_set: CostModel) -> None:
    """`regret` agrees with the brute-force computation."""
    chosen = action_set.decisions[:6]
    mean, worst = regret(MODEL, [MODEL.find(decision) for decision in chosen], 3000, seed=5)
    losses = brute_force_regret(MODEL, chosen, 3000, seed=5, priced=True)
    assert mean == pytest.approx(losses.mean(), rel=1e-2)
    assert mean > 1e-3
    assert worst == pytest.approx(losses.max(), rel=1e-2)


@pytest.mark.parametrize("limit", [6, 8, 12, MAX_DECISIONS])
def test_always_included_and_within_the_limit(limit: int) -> None:
    """Every action set has device-, edge- and cloud-only for the full fp32 model, and device-only
    for every exit.
    """
    decisions = build_action_set(MODEL, limit=limit, samples=2000).decisions
    assert len(decisions) <= limit
    assert len(set(decisions)) == len(decisions)
    for exit, cuts in ((0, (3, 3)), (1, (5, 5)), (2, (7, 7)), (2, (0, 7)), (2, (0, 0))):
        assert Decision(model=MODEL.model, variant="fp32", cuts=cuts, exit=exit) in decisions


@pytest.mark.slow
def test_more_members_lose_less() -> None:
    """Mean regret falls as the limit rises."""
    action_sets = [build_action_set(MODEL, limit=limit, samples=2000) for limit in (5, 6, 7, 8, 16)]
    regrets = [
        regret(MODEL, [MODEL.find(decision) for decision in each.decisions], 2000, seed=1)[0]
        for each in action_sets
    ]
    assert regrets == sorted(regrets, reverse=True)
    assert regrets[0] > 10 * regrets[-1]


@pytest.mark.slow
def test_greedy_chooses_as_exhaustive_evaluation_would() -> None:
    """Lazy greedy selection chooses the same members as evaluating all gains in every step."""
    model = build_cost_model(make_profile(), make_fixed_scenario(), MODEL.decisions[:67])
    chosen = list_always_included(model)
    relative = np.stack(
        [
            brute_force_regret(model, (decision,), 600, 0, priced=True)
            for decision in model.decisions
        ],
        axis=1,
    )
    lazy = set(_cover(relative.T, chosen, 9))
    while len(chosen) < 9:
        best = relative[:, chosen].min(axis=1)
        gains = np.maximum(best[:, None] - relative, 0).sum(axis=0)
        if gains.max() < LEAST_GAIN * 600:
            break
        chosen.append(int(gains.argmax()))
    assert lazy == set(chosen)


@pytest.mark.slow
def test_the_same_arguments_give_the_same_action_set(action_set: CostModel) -> None:
    """The same arguments give the same action set and digest."""
    _choose_decisions.cache_clear()
    again = build_action_set(MODEL)
    assert again == action_set
    assert hash_decisions(again.decisions) == hash_decisions(action_set.decisions)
    indices = [MODEL.find(decision) for decision in action_set.decisions]
    assert indices == sorted(indices)


@pytest.mark.slow
def test_the_deadline_and_the_load_have_no_influence(action_set: CostModel) -> None:
    """So the cache may leave them out of its key."""
    other = msgspec.structs.replace(MODEL, deadline_s=7.0, link_ranges=(), shortest_gap_s=0.001)
    assert _choose_decisions(other, MAX_DECISIONS, 10_000) == action_set.decisions


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        name
        for name in list_shipped_scenarios()
        if load_scenario(name).model in list_shipped_profiles()
    ],
)
def test_an_action_means_the_same_on_every_split(name: str) -> None:
    """Cost models for both splits have the same decisions in the same order, with different
    accuracies.
    """
    # The shipped profile has only the demo's job.
    scenario = msgspec.structs.replace(load_scenario(name), job=None)
    profile = load_shipped_profile(scenario.model)
    validation, test = (
        build_action_set_costs(scenario, profile, split) for split in ("validation", "test")
    )
    assert test.decisions == validation.decisions
    assert test == build_cost_model(profile, scenario, validation.decisions, "test") != validation


def test_digest_is_of_the_decisions_and_their_order(action_set: CostModel) -> None:
    """The digest depends on the members and their order, and stays the same across versions."""
    decisions = action_set.decisions
    copy = msgspec.json.decode(msgspec.json.encode(action_set), type=CostModel)
    assert (
        hash_decisions(copy.decisions)
        == hash_decisions(action_set.decisions)
        == hash_decisions(list(decisions))
    )
    assert (
        hash_decisions(decisions[::-1])
        != hash_decisions(action_set.decisions)
        != hash_decisions(decisions[:-1])
    )
    known = (Decision(model="m", variant="fp32", cuts=(0, 2), exit=0),)
    assert (
        hash_decisions(known) == "74f8d1a4e4d3a2005b8a12bf3bd0ec80afa1bfb673da0a3716e83b61750b4cf5"
    )


def test_sampled_states_are_plausible() -> None:
    """Sampled states lie in the documented ranges, and about half of all queues are empty."""
    raw = sample_states(MODEL, 5000, np.random.default_rng(1))
    deadline_s = MODEL.deadline_s
    assert 2e4 <= raw.uplink_rate_bytes_per_s.min() < 4e4
    assert 2.5e7 < raw.uplink_rate_bytes_per_s.max() <= 5e7
    assert deadline_s / 2 <= raw.deadline_s.min()
    assert raw.deadline_s.max() <= 2 * deadline_s
    for backlog_s in (
        raw.device_backlog_s,
        raw.edge_backlog_s,
        raw.uplink_outstanding_bytes / raw.uplink_rate_bytes_per_s,
    ):
        assert 0.4 < (backlog_s == 0).mean() < 0.6
        assert backlog_s.max() <= 2 * deadline_s * (1 + 1e-12)
    assert 0.9 < raw.edge_reachable.mean() < 1.0


def test_a_new_term_without_a_weight_leaves_the_action_set(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new term of the objective does not change the sampled factors of the others."""
    before = sample_prices(MODEL, 100, np.random.default_rng(0))
    monkeypatch.setitem(TERMS, "new", Term("wan_per_byte", "wan_bytes"))
    after = sample_prices(MODEL, 100, np.random.default_rng(0))
    assert list(after.factors) == list(TERMS) == [*before.factors, "new"]
    assert all((after.factors[name] == factor).all() for name, factor in before.factors.items())
    assert (after.per_s == before.per_s).all()
    assert min(factor.min() for factor in after.factors.values()) >= 0.25
    assert max(factor.max() for factor in after.factors.values()) <= 4.0


def test_a_term_with_a_weight_plays_a_part() -> None:
    """Another weight of the objective changes the action set."""
    model = msgspec.structs.replace(MODEL, objective=Objective(wan_per_byte=1e-3))
    assert (
        build_action_set(model, limit=12, samples=2000).decisions
        != build_action_set(MODEL, limit=12, samples=2000).decisions
    )


def test_without_a_weight_of_latency_the_queues_still_have_a_price() -> None:
    """Otherwise the action set lacks the decisions that spare a thin link or a busy edge."""
    model = msgspec.structs.replace(MODEL, objective=Objective(latency_per_s=0.0))
    assert (sample_prices(model, 100, np.random.default_rng(0)).per_s.max(axis=1) > 1).all()


def test_impossible_requests_are_refused() -> None:
    """A limit below the number of required members, and zero samples, raise InvalidInput."""
    with pytest.raises(InvalidInput, match="limit >= 5"):
        build_action_set(MODEL, limit=4)
    with pytest.raises(InvalidInput, match="samples >= 1"):
        build_action_set(MODEL, samples=0)


def test_a_cost_model_without_the_usual_members_has_an_action_set() -> None:
    """An action set can be built if none of the required members exists."""
    remote = MODEL.restrict(
        [d for d in MODEL.decisions if d.variant == "int8" and d.cuts[0] < MODEL.exit_ends[d.exit]][
            :20
        ]
    )
    action_set = build_action_set(remote, limit=4, samples=500)
    assert 1 <= len(action_set.decisions) <= 4


@pytest.mark.slow
def test_thousands_of_decisions_are_few_enough() -> None:
    """For 1,892 decisions of a deep model, 64 members have a mean regret of at most 0.5 %."""
    profile = make_deep_profile(42)
    assert len(list_valid_decisions(profile)) == 1892
    model = build_cost_model(profile, make_fixed_scenario())
    action_set = build_action_set(model, samples=2000)
    assert len(action_set.decisions) <= MAX_DECISIONS
    assert (
        regret(model, [model.find(one) for one in action_set.decisions], 2000, seed=1_000_003)[0]
        <= 0.005
    )
    assert model.num_decisions == 1892


@pytest.mark.slow
def test_degradation_keeps_each_variant_and_exact_partitions_although_losses_seem_free() -> None:
    scenario, profile = resolve("congested", None)
    every = build_cost_model(
        profile, msgspec.structs.replace(scenario, lossy=LossyConfig(under_pressure=("all",)))
    )
    chosen = build_general_action_set(
        msgspec.structs.replace(every, expected_error=(0.0,) * every.num_exit_paths), 10
    ).decisions
    assert {each.variant for each in chosen if each.cuts == (0, profile.num_stages)} == set(
        profile.variants
    )
    assert sum(not find_techniques(profile, each) for each in chosen) > 3
