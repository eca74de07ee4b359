"""Tests of a learner's candidates: who may sign them, the shadow, the trial, and the way back."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.agents.learned.bundle import save_bundle
from drlctl.envs.objective import Objective
from drlctl.runtime.errors import InvalidBundle, InvalidConfig
from drlctl.runtime.keys.keyring import Keyring, allow, make_keys, revoke
from drlctl.serving.controller.release_source import Proposal, ReleaseSource
from drlctl.serving.decisions import LoadedPolicy
from tests.drlctl.serving.world import learned, released, rule_bundle, share_on, supervised, true_model


def for_edge(slowdown: float) -> LoadedPolicy:
    return learned(rule_bundle(true_model().slowed({"device": 1, "edge": slowdown, "cloud": 1})))


@pytest.mark.slow
def test_a_candidate_that_fits_ends_the_drift_and_a_reload_goes_back() -> None:
    supervisor, world = supervised()
    world.slowdowns = {"edge": 15}
    world.run(5)
    supervisor.offer(candidate := for_edge(15))
    assert {each.decided_by for each in world.run(9)} == {"fallback"}, "in the shadow it decides nothing"
    assert {each.decided_by for each in world.run(10)} == {"fallback", "policy"}
    assert "on trial" in supervisor.view.news
    world.run(50)
    assert supervisor.loaded is candidate
    assert {each.decided_by for each in world.run(5)} == {"policy"}
    supervisor.offer(operators := released(rule_bundle()), "direct")
    assert supervisor.loaded is operators
    world.run(0.25)
    assert world.policies.present.digest == operators.digest


@pytest.mark.slow
@pytest.mark.parametrize(("wrong", "reason"), [("speed", "other machines"), ("policy", "predicted cost")])
def test_the_shadow_rejects_a_candidate_before_it_decides(wrong: str, reason: str) -> None:
    supervisor, world = supervised()
    supervisor.offer(for_edge(15) if wrong == "speed" else learned(rule_bundle(replace(true_model(), queue_factors=(0.0, 1e4, 1e4)))))
    assert share_on("edge", world.run(15)) == 1
    assert "rejected" in supervisor.view.news
    assert reason in supervisor.view.news


@pytest.mark.slow
def test_a_candidate_that_costs_more_than_predicted_is_rolled_back() -> None:
    supervisor, world = supervised()
    before, candidate = supervisor.loaded, learned(rule_bundle(made_at="2021"))
    world.hidden_joules = lambda origin: 5.0 if origin.digest == candidate.digest else 0.0
    supervisor.offer(candidate)
    assert any(each.energy_joules for each in world.run(35))
    assert "rolled back" in supervisor.view.news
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
            supervisor.offer(learned(bundle))
    assert not supervisor.is_testing


def test_a_learner_is_trusted_for_new_candidates_of_its_scenario_only(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    for folder in (keys, tmp_path / "learner"):
        make_keys(folder)
    key = Keyring(tmp_path / "learner").own
    operators = save_bundle(rule_bundle(), tmp_path / "bundle", Keyring(keys).own)
    source = ReleaseSource(tmp_path / "bundle", None, tmp_path, keys)

    def offer(year: int) -> Proposal | None:
        save_bundle(rule_bundle(made_at=f"{year}-01-01T00:00:00+00:00"), tmp_path / "candidate", key)
        return source.learned(source.first)

    with pytest.raises(InvalidConfig, match="one scenario"):
        allow(keys, "learner", key.public, ("learner",))
    allow(keys, "learner", key.public, ("learner",), "other")
    with pytest.raises(InvalidBundle, match="--role learner --scenario congested"):
        offer(2023)
    allow(keys, "learner", key.public, ("learner",), "congested")
    assert offer(2023) is not None
    source.close()
    source = ReleaseSource(tmp_path / "bundle", None, tmp_path, keys)
    assert source.learned(source.first) is None, "a restart does not test it again"
    for year, reason in ((2022, "was in use"), (2999, "future")):
        with pytest.raises(InvalidBundle, match=reason):
            offer(year)
    assert source.first.digest == operators.manifest.digest, "the controller can still start"
    with pytest.raises(InvalidBundle, match="not trusted"):
        ReleaseSource(tmp_path / "candidate", keys=keys)
    revoke(keys, "learner")
    with pytest.raises(InvalidBundle, match="not signed by a learner"):
        offer(2024)
    source.close()


def test_an_older_bundle_does_not_come_back_after_a_restart_unless_it_is_accepted(tmp_path: Path) -> None:
    make_keys(tmp_path)

    def start(year: int, *, older: bool = False) -> None:
        save_bundle(rule_bundle(made_at=f"{year}"), tmp_path / "bundle", Keyring(tmp_path).own)
        ReleaseSource(tmp_path / "bundle", keys=tmp_path, older=older).close()

    for year in (2020, 2026, 2026):
        start(year)
    with pytest.raises(InvalidBundle, match="--older"):
        start(2025)
    start(2025, older=True)
    start(2025)
