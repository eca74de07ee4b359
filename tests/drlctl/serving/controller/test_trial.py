"""Tests of a learner's candidates: who may sign them, the shadow, the trial, and the way back."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.agents.learned.bundle import save_bundle
from drlctl.envs.objective import Objective
from drlctl.runtime.errors import InvalidBundle, InvalidConfig
from drlctl.runtime.keys.keyring import Keyring, allow, make_keys, revoke
from drlctl.serving.controller.bundle_source import BundleSource
from drlctl.serving.decisions import LoadedPolicy, prepare
from tests.drlctl.serving.world import rule_bundle, share_on, supervised, true_model


def for_edge(slowdown: float) -> LoadedPolicy:
    return prepare(rule_bundle(true_model().slowed({"device": 1, "edge": slowdown, "cloud": 1})))


@pytest.mark.slow
def test_a_candidate_that_fits_ends_the_drift_and_a_reload_goes_back() -> None:
    supervisor, world = supervised()
    world.slowdowns = {"edge": 15}
    world.run(5)
    supervisor.offer(candidate := for_edge(15))
    assert {each.decided_by for each in world.run(9)} == {"fallback"}, "in the shadow it decides nothing"
    assert {each.decided_by for each in world.run(10)} == {"fallback", "policy"}
    assert "on trial" in supervisor.learning
    world.run(50)
    assert supervisor.loaded is candidate
    assert {each.decided_by for each in world.run(5)} == {"policy"}
    supervisor.replace(operators := prepare(rule_bundle()))
    assert supervisor.loaded is operators
    world.run(0.25)
    assert world.policies.present.ref.digest == operators.digest


@pytest.mark.slow
@pytest.mark.parametrize(("wrong", "reason"), [("speed", "other machines"), ("policy", "predicted cost")])
def test_the_shadow_rejects_a_candidate_before_it_decides(wrong: str, reason: str) -> None:
    supervisor, world = supervised()
    supervisor.offer(for_edge(15) if wrong == "speed" else prepare(rule_bundle(replace(true_model(), queue_factors=(0.0, 1e4, 1e4)))))
    assert share_on("edge", world.run(15)) == 1
    assert "rejected" in supervisor.learning
    assert reason in supervisor.learning


@pytest.mark.slow
def test_a_candidate_that_costs_more_than_predicted_is_rolled_back() -> None:
    supervisor, world = supervised()
    before, candidate = supervisor.loaded, prepare(rule_bundle(made_at="2021"))
    world.hidden_joules = lambda origin: 5.0 if origin.digest == candidate.digest else 0.0
    supervisor.offer(candidate)
    assert any(each.energy_joules for each in world.run(35))
    assert "rolled back" in supervisor.learning
    assert supervisor.loaded is before
    assert not any(each.energy_joules for each in world.run(10))


def test_a_candidate_may_not_change_scenario_objective_or_accuracies() -> None:
    supervisor, model = supervised()[0], true_model()
    for bundle in (
        rule_bundle(replace(model, link_ranges=())),
        rule_bundle(replace(model, edge_s=(1e9,) * model.num_exit_paths)),
        rule_bundle(scenario="other"),
        rule_bundle(replace(model, objective=Objective(miss=0.0))),
        rule_bundle(replace(model, expected_error=(0.0,) * model.num_exit_paths)),
        rule_bundle(model.restrict(model.decisions[1:])),
    ):
        with pytest.raises(InvalidBundle):
            supervisor.offer(prepare(bundle))
    assert not supervisor.is_testing


def test_a_learner_is_trusted_for_new_candidates_of_its_scenario_only(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    for folder in (keys, tmp_path / "learner"):
        make_keys(folder)
    key, source = Keyring(tmp_path / "learner").own, BundleSource(tmp_path / "bundle", tmp_path, keys)
    save_bundle(rule_bundle(), source.bundle, Keyring(keys).own)
    operators = source.operators()

    def offer(year: int) -> LoadedPolicy | None:
        save_bundle(rule_bundle(made_at=f"{year}-01-01T00:00:00+00:00"), tmp_path / "candidate", key)
        return source.new_candidate(operators)

    with pytest.raises(InvalidConfig, match="one scenario"):
        allow(keys, "learner", key.public, ("learner",))
    allow(keys, "learner", key.public, ("learner",), "other")
    with pytest.raises(InvalidBundle, match="--role learner --scenario congested"):
        offer(2023)
    allow(keys, "learner", key.public, ("learner",), "congested")
    source.remember(offer(2023), of_learner=True)
    assert source.new_candidate(operators) is None
    for year, reason in ((2022, "was in use"), (2999, "future")):
        with pytest.raises(InvalidBundle, match=reason):
            offer(year)
    assert source.operators().digest == operators.digest, "the controller can still start"
    with pytest.raises(InvalidBundle, match="not trusted"):
        BundleSource(tmp_path / "candidate", keys=keys).operators()
    revoke(keys, "learner")
    with pytest.raises(InvalidBundle, match="not signed by a learner"):
        offer(2024)
