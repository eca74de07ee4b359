"""Tests of policies that the command line names as `module:factory`."""

from __future__ import annotations

import sys
from importlib.metadata import EntryPoint, EntryPoints
from pathlib import Path

import pytest

from drlctl.agents import own_policies
from drlctl.agents.own_policies import import_policies
from drlctl.agents.rollout import run_episode
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.make import resolve
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.runtime.errors import InvalidDecision, InvalidInput
from tests.support.envs.profiles import make_observation

MODULE = """
from drlctl.runtime.messages import Decision

class Fixed:
    name = "fixed"
    cuts = (0, 7)
    def __init__(self, decisions, action_set): pass
    def reset(self, seed): pass
    def decide(self, observation):
        return Decision(model=observation.model, variant="int8", cuts=self.cuts, exit=2)

class Wrong(Fixed):
    cuts = (0, 9)

def nothing(decisions, action_set): return None
def broken(decisions, action_set, more): return None
"""


@pytest.fixture
def in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The module is in the current folder, which is not on the path."""
    (tmp_path / "own_rules.py").write_text(MODULE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.delitem(sys.modules, "own_rules", raising=False)


@pytest.mark.slow
@pytest.mark.usefixtures("in_folder")
def test_own_policies_are_checked() -> None:
    """A valid policy decides every request; a wrong decision is an error that has the nearest valid
    one.
    """
    scenario, profile = resolve("congested", None)
    models = build_cost_model(profile, scenario), build_action_set_costs(scenario, profile)
    system = EventSystem(scenario, profile, split="test")
    made = import_policies(["own_rules:Fixed", "own_rules:Wrong, tau 5", "greedy"])
    assert list(made) == ["own_rules:Fixed", "own_rules:Wrong"]
    outcomes = run_episode(system, made["own_rules:Fixed"](*models), seed=1).outcomes
    assert {
        (outcome.first_decision or outcome.decision).cuts
        for outcome in outcomes
        if outcome.decision is not None
    } == {(0, 7)}
    with pytest.raises(
        InvalidDecision,
        match=r"the nearest one is int8 x2 d0-e7: variant='int8', cuts=\(0, 7\), exit=2",
    ):
        run_episode(system, made["own_rules:Wrong"](*models), seed=1)

    for name, message in (("nothing", "must return a policy"), ("broken", "raised TypeError")):
        factory = import_policies([f"own_rules:{name}"])[f"own_rules:{name}"]
        with pytest.raises(InvalidInput, match=message):
            factory(*models)


@pytest.mark.usefixtures("in_folder")
def test_packages_name_their_policies(monkeypatch: pytest.MonkeyPatch) -> None:
    """The entry points of installed packages are known by their names."""
    point = EntryPoint("edge-rule", "own_rules:Fixed", own_policies.GROUP)
    monkeypatch.setattr(own_policies, "entry_points", lambda **_: EntryPoints([point]))
    monkeypatch.syspath_prepend(str(Path.cwd()))
    assert own_policies.list_installed_policies() == ["edge-rule"]
    scenario, profile = resolve("congested", None)
    cost_model = build_cost_model(profile, scenario)
    assert import_policies([])["edge-rule"](cost_model, cost_model).decide(
        make_observation()
    ).cuts == (0, 7)


@pytest.mark.usefixtures("in_folder")
@pytest.mark.parametrize("name", ["own_rules:Absent", "absent_module:make", "own_rules:"])
def test_a_wrong_name_is_refused(name: str) -> None:
    """An error says which part of the name is wrong."""
    with pytest.raises(InvalidInput, match=r"Absent|absent_module|package\.module:factory"):
        import_policies([name])
