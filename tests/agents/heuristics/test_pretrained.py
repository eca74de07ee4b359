"""Tests of the pretrained policy and of the random scenarios in which it learns."""

from __future__ import annotations

import itertools
from collections import Counter
from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.agents.heuristics.pretrained import WEIGHTS, make_pretrained_policy
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.learned.network import ScoringNetwork, price_first_feature
from drlctl.agents.learned.weight_files import load_weights
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.envs.cost.action_set import build_action_set_costs, sample_states
from drlctl.envs.features.encoder import CANDIDATE
from drlctl.envs.features.names import NUMBERED
from drlctl.envs.make import load_shipped_profile, resolve
from drlctl.envs.scenario import load_scenario
from drlctl.experiments.pretraining.__main__ import pretrain
from drlctl.experiments.pretraining.experience import Race, VariedPrices, play
from drlctl.experiments.pretraining.improvement import FEATURES, IGNORED, SHAPE, Improver
from drlctl.experiments.pretraining.scenarios import BASE_MODELS, SampledScenario, draw_scenarios
from drlctl.runtime.errors import InvalidInput

pytestmark = pytest.mark.slow


def draw_first(count: int) -> list[SampledScenario]:
    profiles = [load_shipped_profile(name) for name in BASE_MODELS]
    return list(itertools.islice(draw_scenarios(profiles, first_seed=0), count))


def test_scenarios_depend_only_on_their_seed() -> None:
    sampled_scenarios = draw_first(3)
    assert msgspec.json.encode(draw_first(3)) == msgspec.json.encode(sampled_scenarios)
    assert len({drawn.scenario.workload.deadline_s for drawn in sampled_scenarios}) == 3


@pytest.mark.long
def test_the_scenarios_cover_all_actions_and_kinds_of_site() -> None:
    counts = Counter[str]()
    for scenario, profile, decisions in draw_first(150):
        has_variant = any(each.variant != profile.full_variant for each in decisions)
        traits = {
            "partition": any(0 < each.cuts[0] < profile.end(each) for each in decisions),
            "cloud": any(each.cuts[1] < profile.end(each) for each in decisions),
            "early exit": any(profile.end(each) < profile.num_stages for each in decisions),
            "confident exit": any(each.early_exit for each in decisions),
            "codec": any(each.codec != "identity" for each in decisions),
            "free variant": has_variant and bool(scenario.lossy.always),
            "degradation": has_variant and bool(scenario.lossy.under_pressure),
            "exact": not scenario.lossy.named,
            "privacy": scenario.workload.max_similarity < 1,
            "large fleet": scenario.topology.num_devices >= 16,
            "fast server": profile.machines["device"].full_model_s
            > 20 * profile.machines["edge"].full_model_s,
            "soft SLO": scenario.workload.soft_slo,
            "hot device": scenario.topology.device.thermal.throttles,
            "radio wake-up": scenario.topology.radio_wake_delay,
            "video": scenario.workload.inputs.video is not None,
            "dear misses": scenario.objective.miss > 30,
            "price of traffic": scenario.objective.uplink_per_byte > 0,
            "cascade": any(each.first for each in decisions),
        }
        counts.update(traits)

    assert 60 <= counts["soft SLO"] <= 90
    assert counts.pop("cascade") >= 2
    assert min(counts.values()) >= 8, counts


@pytest.mark.parametrize(("log_price", "sign"), [(3.0, -1), (5.0, 1)])
def test_varied_prices_lead_a_fleet_towards_the_best_use_of_its_edge(
    log_price: float, sign: int
) -> None:
    """The network prices the predicted cost, and the time on the edge.

    The fleet costs least at a log price of about 4.
    """
    settings = [
        "topology.num_devices=32",
        "workload.num_requests=16",
        "workload.rate_per_s=16",
        "workload.burst_rate_per_s=18",
    ]
    scenario, profile = resolve(load_scenario("grocery", settings=settings), None)
    drawn = SampledScenario(scenario, profile, profile.list_tier_decisions("int8")[:2])
    shape, arrays = price_first_feature(SHAPE)
    arrays["output_bias"][[CANDIDATE["extra_cost"], CANDIDATE["edge_s"]]] = 2.0, log_price

    rng = np.random.default_rng(0)
    varied = VariedPrices(32, 1, scenario.num_requests, rng)
    (experience,) = play(drawn, ScoringNetwork(shape, arrays), [varied], rng)
    samples = experience.decisions
    assert (
        samples["weights"] * samples["candidates"][:, :, CANDIDATE["edge_s"]]
    ).sum().sign() == sign


@pytest.mark.parametrize("feature", ["queue_regret", "edge_s"])
def test_only_a_network_that_loses_the_race_imitates_the_heuristic(feature: str) -> None:
    """The first decides like the heuristic, and the second keeps everything off the edge."""
    scenario, profile = resolve(
        load_scenario("grocery", settings=["workload.num_requests=60"]), None
    )
    drawn = SampledScenario(scenario, profile, profile.list_tier_decisions("fp32")[:2])
    shape, arrays = price_first_feature(SHAPE)
    arrays["output_bias"][[0, CANDIDATE[feature]]] = -30.0, 5.0

    rng = np.random.default_rng(0)
    found = play(drawn, ScoringNetwork(shape, arrays), [Race(scenario.num_requests, rng)], rng)
    assert [each.heuristic_lead > 0.1 for each in found] == [True] * (feature == "edge_s")


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")  # pytest has threads
def test_a_stopped_training_goes_on_to_the_same_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drlctl.experiments.pretraining.improvement.NUM_NEW", 3)
    monkeypatch.setattr("drlctl.experiments.pretraining.improvement.NUM_UPDATES", 2)
    profiles = [load_shipped_profile("digits-cnn")]

    def train(name: str, seed: int = 0) -> dict[str, np.ndarray]:
        return pretrain(
            profiles, num_rounds=2, seed=seed, checkpoint=tmp_path / name
        ).scorer.arrays()

    play_round = Improver.play_round

    def stop_in_last_round(improver: Improver, first_seed: int, progress: float) -> None:
        if progress == 1:
            raise KeyboardInterrupt
        play_round(improver, first_seed, progress)

    whole = train("whole")
    with monkeypatch.context() as patch:
        patch.setattr(Improver, "play_round", stop_in_last_round)
        with pytest.raises(KeyboardInterrupt):
            train("stopped")
    with pytest.raises(InvalidInput, match="with --seed 0, got 1"):
        train("stopped", seed=1)
    np.testing.assert_equal(train("stopped"), whole)


def test_the_installed_weights_use_the_default_features_but_not_the_ignored_ones() -> None:
    weights = load_weights(WEIGHTS, FEATURES)
    assert weights.shape == SHAPE
    used = dict(zip(FEATURES.state, weights.arrays["state_weight"].any(axis=0), strict=True))
    assert {name for name in used if used[name]} == set(NUMBERED["8"].state) - set(IGNORED)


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
