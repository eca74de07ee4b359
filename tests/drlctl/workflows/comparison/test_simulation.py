"""Tests of `drlctl evaluate --simulated`."""

from __future__ import annotations

import json
import pickle
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from drlctl.agents.heuristics import HEURISTICS
from drlctl.agents.learned.bundle import save_bundle
from drlctl.agents.tuning.rules import TUNED
from drlctl.envs.make import resolve
from drlctl.experiments.studies.policies.simulated import SimulatedSummary
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.progress import Progress, silent
from drlctl.workflows.comparison import simulation
from drlctl.workflows.comparison.simulation import evaluate_simulated
from drlctl.workflows.spread import Function, Part
from tests.agents.bundles import make_bundle
from tests.drlctl.conftest import RunHere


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
        summary = evaluate_simulated(few, profile, bundles=bundles, names=["greedy"], reference=None, num_episodes=4, progress=silent)
        assert summary.reference == "greedy"
        return {name: policy.trainings for name, policy in summary.policies.items()}

    assert trainings(paths[:2]) == {"greedy": 1, "learned": 2}
    assert trainings(paths) == {"greedy": 1, str(paths[0]): 2, str(paths[2]): 1}


def test_parts_on_a_cluster_give_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    """Episodes that are simulated in several parts give the same table as all at once."""
    scenario, profile = resolve("congested", None)
    few = msgspec.structs.replace(scenario, evaluation=msgspec.structs.replace(scenario.evaluation, num_requests=20))

    def evaluate(ray: str) -> SimulatedSummary:
        return evaluate_simulated(
            few, profile, bundles=[], names=["greedy", "edge-only"], reference=None, num_episodes=5, ray=ray, progress=silent
        )

    def in_turn(function: Function[object], parts: list[Part], *, ray: str, progress: Progress) -> Iterator[tuple[Part, object]]:
        return ((pickle.loads(pickle.dumps(part)), function(part, progress)) for part in reversed(parts))

    monkeypatch.setattr(simulation, "EPISODES_PER_PART", 2)
    whole = evaluate("")
    monkeypatch.setattr(simulation, "spread", in_turn)
    assert evaluate("auto") == whole


def test_differences_to_the_clairvoyant_are_regrets() -> None:
    """As the reference the bound takes part, and the rule clearly costs more on the same episodes."""
    scenario, profile = resolve("congested", None)
    evaluation = msgspec.structs.replace(scenario.evaluation, num_requests=40)
    few = msgspec.structs.replace(scenario, evaluation=evaluation, queue_factors=(1.0, 0.3, 6.0))
    summary = evaluate_simulated(few, profile, bundles=[], names=["queue-price"], reference="clairvoyant", num_episodes=96, progress=silent)
    regret = summary.policies["queue-price"].difference
    assert regret is not None
    assert regret.verdict == "dearer"


def test_an_unknown_reference_is_refused() -> None:
    """The error names those that take part."""
    with pytest.raises(InvalidInput, match="greedy"):
        evaluate_simulated(*resolve("congested", None), bundles=[], names=["greedy"], reference="best", num_episodes=2, progress=silent)


def test_it_prints_all_heuristics_in_all_scenarios(run_here: RunHere, tmp_path: Path) -> None:
    """The command needs no nodes, and without --simulated it refuses several scenarios."""
    arguments = ("evaluate", "congested", "calm", "--requests", "10", "--json")
    done = run_here(*arguments, "--simulated", "--episodes", "3", "--name", "many", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    summaries = json.loads(done.stdout)
    assert [summary["scenario"] for summary in summaries] == ["congested", "calm"]
    fast = {*HEURISTICS, *TUNED} - {"linucb", "mu-linucb"}
    assert all(summary["policies"].keys() == fast for summary in summaries)
    files = {path.name for path in (tmp_path / "runs" / "many").iterdir()}
    assert files == {"congested.csv", "congested.tex", "calm.csv", "calm.tex", "scenarios.tex"}
    assert run_here(*arguments, cwd=tmp_path).returncode == 2
