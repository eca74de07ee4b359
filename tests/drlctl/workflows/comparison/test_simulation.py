"""Tests of `drlctl evaluate --simulated`."""

from __future__ import annotations

import json
import pickle
from collections.abc import Iterator
from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.heuristics.selection import Static
from drlctl.agents.learned.bundle import save_bundle
from drlctl.agents.policy import NoDecision
from drlctl.agents.tuning.rules import TUNED
from drlctl.envs.make import resolve
from drlctl.envs.observation_batch import RawState
from drlctl.experiments.studies.policies.summary import PolicySummary
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.progress import Progress, ignore_progress
from drlctl.workflows.comparison import simulation
from drlctl.workflows.comparison.simulation import evaluate_simulated
from drlctl.workflows.spread import Function, Part
from tests.agents.bundles import make_bundle
from tests.drlctl.conftest import RunHere

pytestmark = pytest.mark.slow


def test_bundles_that_differ_in_their_seed_are_one_policy(tmp_path: Path) -> None:
    """Two trainings are one row, and one with other settings is another."""
    scenario, profile = resolve("congested", None)
    longer = make_bundle(seed=3)
    provenance = msgspec.structs.replace(longer.manifest.provenance, timesteps=9)
    longer = msgspec.structs.replace(longer, manifest=msgspec.structs.replace(longer.manifest, provenance=provenance))
    paths = [tmp_path / name for name in ("first", "second", "longer")]
    for path, bundle in zip(paths, (make_bundle(seed=1), make_bundle(seed=2), longer), strict=True):
        save_bundle(bundle, path)
    few = msgspec.structs.replace(scenario, evaluation=msgspec.structs.replace(scenario.evaluation, num_requests=20))

    def trainings(bundles: list[Path]) -> dict[str, int]:
        _, summary = evaluate_simulated(
            few, profile, bundles=bundles, names=["greedy"], num_episodes=4, root=tmp_path, progress=ignore_progress
        )
        assert summary.reference == "greedy"
        return {name: policy.trainings for name, policy in summary.policies.items()}

    assert trainings(paths[:2]) == {"greedy": 1, "learned": 2}
    assert trainings(paths) == {"greedy": 1, str(paths[0]): 2, str(paths[2]): 1}


@pytest.mark.long
@pytest.mark.parametrize("needs_fallback", [False, True])
def test_parts_on_a_cluster_give_the_same(needs_fallback: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Episodes that are simulated in several parts give the same table as all at once, also if one part needs the other simulator."""
    scenario, profile = resolve("congested", None)
    few = msgspec.structs.replace(scenario, evaluation=msgspec.structs.replace(scenario.evaluation, num_requests=20))
    choose = Static.choose

    def choose_for_pairs(self: Static, raw: RawState) -> np.ndarray:
        if needs_fallback and len(raw) != 2:
            raise NoDecision("only the full parts have two episodes")
        return choose(self, raw)

    def evaluate(ray: str) -> dict[str, PolicySummary]:
        _, summary = evaluate_simulated(
            few, profile, names=["greedy", "edge-only"], num_episodes=5, root=tmp_path, ray=ray, progress=ignore_progress
        )
        assert summary.simulator == ("event-driven" if needs_fallback else "compiled")
        return {name: msgspec.structs.replace(one, decision_p50_s=None, thinking_p50_s=None) for name, one in summary.policies.items()}

    def in_turn(function: Function[object], parts: list[Part], *, ray: str, progress: Progress) -> Iterator[tuple[Part, object]]:
        return ((pickle.loads(pickle.dumps(part)), function(part, progress)) for part in reversed(parts))

    monkeypatch.setattr(Static, "choose", choose_for_pairs)
    monkeypatch.setattr(simulation, "EPISODES_PER_PART", 2)
    whole = evaluate("")
    monkeypatch.setattr(simulation, "spread", in_turn)
    assert evaluate("auto") == whole


@pytest.mark.long
def test_differences_to_the_clairvoyant_are_regrets(tmp_path: Path) -> None:
    """As the reference the bound takes part, and the rule clearly costs more on the same episodes."""
    scenario, profile = resolve("congested", None)
    evaluation = msgspec.structs.replace(scenario.evaluation, num_requests=40)
    few = msgspec.structs.replace(scenario, evaluation=evaluation, queue_factors=(1.0, 0.3, 6.0))
    _, summary = evaluate_simulated(
        few, profile, names=["queue-price"], reference="clairvoyant", num_episodes=96, root=tmp_path, progress=ignore_progress
    )
    regret = summary.policies["queue-price"].difference
    assert regret is not None
    assert regret.verdict == "dearer"


def test_an_unknown_reference_is_refused(tmp_path: Path) -> None:
    """The error names those that take part."""
    with pytest.raises(InvalidInput, match="greedy"):
        evaluate_simulated(
            *resolve("congested", None), names=["greedy"], reference="best", num_episodes=2, root=tmp_path, progress=ignore_progress
        )
    assert not any(tmp_path.iterdir())


OWN_GREEDY = """
from drlctl.agents.heuristics.greedy import Greedy

class Own:
    def __init__(self, decisions, catalogue):
        self.decide = Greedy(catalogue).decide
"""


@pytest.mark.long
def test_greedy_with_only_decide_equals_greedy(run_here: RunHere, tmp_path: Path) -> None:
    """The output names the simulator, and `drlctl report` reads the run."""
    (tmp_path / "own.py").write_text(OWN_GREEDY)
    policies = ("--policy", "greedy", "--policy", "own.py:Own")
    done = run_here("evaluate", "--simulated", *policies, "--episodes", "3", "--requests", "30", "--name", "own", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "all policies in the event-driven simulator" in done.stdout
    assert run_here("report", "runs/own", "--no-html", cwd=tmp_path).stdout == done.stdout
    summary = json.loads(run_here("report", "runs/own", "--no-html", "--json", cwd=tmp_path).stdout)
    nothing = {"mean": 0.0, "low": 0.0, "high": 0.0}
    assert summary["policies"]["own.py:Own"]["difference"] == {"absolute": nothing, "relative": nothing}
    assert not list(tmp_path.glob("runs/own/*.jsonl"))


@pytest.mark.long
def test_it_prints_all_heuristics_in_all_scenarios(run_here: RunHere, tmp_path: Path) -> None:
    """The command needs no nodes, and without --simulated it refuses several scenarios."""
    arguments = ("evaluate", "congested", "calm", "--requests", "10", "--json")
    done = run_here(*arguments, "--simulated", "--episodes", "3", "--name", "many", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    summaries = json.loads(done.stdout)
    assert [summary["scenario"] for summary in summaries] == ["congested", "calm"]
    fast = {*HEURISTICS, *TUNED} - {"linucb", "mu-linucb"}
    assert all(summary["policies"].keys() == fast for summary in summaries)
    many = tmp_path / "runs" / "many"
    assert {path.name for path in many.iterdir()} == {"scenarios.tex", *(summary["run"] for summary in summaries)}
    assert sorted(path.name for path in many.glob("*/tables/*")) == ["policies.csv", "policies.csv", "policies.tex", "policies.tex"]
    assert run_here(*arguments, cwd=tmp_path).returncode == 2
