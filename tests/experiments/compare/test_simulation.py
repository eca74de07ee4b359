"""Tests of `drlctl evaluate --simulated`."""

from __future__ import annotations

import csv
import itertools
import json
import pickle
from collections.abc import Iterator
from pathlib import Path

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

import drlctl
from drlctl.agents.heuristics import HEURISTICS, ONE_SERVER
from drlctl.agents.heuristics.selection import Static
from drlctl.agents.learned.bundle import save_bundle
from drlctl.agents.policy import NoDecision
from drlctl.agents.tuning.rules import TUNED
from drlctl.envs.make import resolve
from drlctl.envs.observation_batch import RawState
from drlctl.experiments.compare import simulation
from drlctl.experiments.compare.comparison import Comparison, Contenders, RunTarget
from drlctl.experiments.compare.report.summary import PolicySummary
from drlctl.experiments.compare.simulation import SimulatorRunner
from drlctl.experiments.compare.sweep import parse_sweep
from drlctl.experiments.spread import Function, Part
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.progress import Progress
from drlctl.workflows.site.on_site import _find_policy_spec
from tests.support.live.cli import RunHere
from tests.support.policies.random_bundles import make_bundle

pytestmark = pytest.mark.slow


SHORT = ["evaluation.num_requests=20", "workload.num_requests=20"]


def _read_csv(path: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(path.read_text().splitlines()))


def test_bundles_that_differ_only_in_their_seed_are_one_policy(tmp_path: Path) -> None:
    """Other settings give another row, and so do unknown ones."""
    for name, seed, digest in (
        ("first", 4, "a"),
        ("second", 7, "a"),
        ("copy", 7, "a"),
        ("other", 3, "b"),
        ("old", 1, ""),
        ("older", 2, ""),
    ):
        bundle = make_bundle(seed=seed)
        provenance = replace(bundle.manifest.provenance, seed=seed, settings_digest=digest)
        save_bundle(
            replace(bundle, manifest=replace(bundle.manifest, provenance=provenance)),
            tmp_path / name,
        )
    scenario = drlctl.load_scenario("congested", settings=SHORT)

    def count_trainings(*names: str) -> dict[str, int]:
        summary = drlctl.evaluate(
            scenario,
            ["greedy"],
            bundle=[tmp_path / name for name in names],
            episodes=2,
            out=tmp_path / "runs",
        )
        return {Path(name).name: policy.trainings for name, policy in summary.policies.items()}

    assert count_trainings("first", "second") == {"greedy": 1, "learned": 2}
    assert [
        row["training_seed"] for row in _read_csv(next(tmp_path.glob("runs/*/episodes.csv")))
    ] == ["", "", "4", "4", "7", "7"]
    assert count_trainings("first", "second", "other", "old", "older") == {
        "greedy": 1,
        "first": 2,
        "other": 1,
        "old": 1,
        "older": 1,
    }
    with pytest.raises(InvalidInput, match="same training seed, 7"):
        count_trainings("second", "copy")


def test_a_training_records_all_its_settings_but_the_seed(tmp_path: Path) -> None:
    def train(seed: int, *settings: str) -> str:
        scenario = drlctl.load_scenario(
            "congested",
            settings=[*SHORT, "training.num_envs=4", "training.varied_share=0", *settings],
        )
        return drlctl.train(
            scenario, timesteps=96, seed=seed, out=tmp_path
        ).bundle.manifest.provenance.settings_digest

    assert train(0) == train(1) != train(0, "training.settings.gamma=0.5")


@pytest.mark.long
@pytest.mark.parametrize("name", ONE_SERVER)
@pytest.mark.parametrize(("best", "slow"), [("edge", "cloud"), ("cloud", "edge")])
def test_a_published_baseline_gets_its_best_server(
    name: str, best: str, slow: str, tmp_path: Path
) -> None:
    speeds = ["topology.device.full_model_s=0.2", f"topology.{slow}.full_model_s=0.15"]
    scenario = drlctl.load_scenario("calm", settings=[*SHORT, *speeds, "workload.deadline_s=2"])
    found = drlctl.evaluate(
        scenario, [name, f"{name} {best}", f"{name} {slow}"], episodes=2, out=tmp_path
    ).policies
    assert (
        found[name].cost_mean
        == found[f"{name} {best}"].cost_mean
        < found[f"{name} {slow}"].cost_mean
    )


def test_a_site_is_evaluated_with_the_server_that_it_uses() -> None:
    assert [_find_policy_spec(policy_spec, ()) for policy_spec in ("dads", "dads cloud")] == [
        "dads edge",
        "dads cloud",
    ]


@pytest.mark.long
def test_no_file_has_a_percentile_among_the_misses(run_here: RunHere, tmp_path: Path) -> None:
    """The columns stay, and a summary that was stored with such a value loses it."""
    run_here(
        "evaluate",
        "--simulated",
        "--policy",
        "device-only",
        "--episodes",
        "2",
        "--name",
        "one",
        cwd=tmp_path,
    )
    run = tmp_path / "runs" / "one"
    stored = json.loads((run / "summary.json").read_text())
    assert stored["policies"]["device-only"]["latency_p99_s"] is None
    assert {
        row["latency_p99_s"]
        for name in ("episodes.csv", "tables/policies.csv")
        for row in _read_csv(run / name)
    } == {""}
    assert "$>$SLO" in (run / "tables/policies.tex").read_text()

    stored["policies"]["device-only"]["latency_p99_s"] = 0.3
    (run / "summary.json").write_text(json.dumps(stored))
    assert drlctl.load_summary(run).policies["device-only"].latency_p99_s is None


FUNCTIONS = """
def cheapest(observation):
    return observation["candidates"][:, 0].argmin()

def first(observation):
    return 0
"""


@pytest.mark.long
def test_functions_as_training_seeds_in_a_sweep(run_here: RunHere, tmp_path: Path) -> None:
    """Each value has the costs of a plain evaluation with that setting, and episodes.csv has the
    parts of their mean.
    """
    (tmp_path / "own.py").write_text(FUNCTIONS)
    policies = ("--policy", "greedy", "--policy", "mine=own.py:cheapest,own.py:first")
    arguments = (
        "evaluate",
        "--simulated",
        *policies,
        "--episodes",
        "2",
        "--requests",
        "20",
        "--json",
    )
    done = run_here(
        *arguments, "--sweep", "workload.deadline_s=100ms,400ms", "--name", "swept", cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr
    (plain,) = json.loads(
        run_here(*arguments, "--set", "workload.deadline_s=400ms", cwd=tmp_path).stdout
    )

    run = tmp_path / "runs" / "swept"
    costs = {
        (row["workload.deadline_s"], row["policy"]): float(row["cost_mean"])
        for row in _read_csv(run / "tables/sweep.csv")
    }
    assert (
        costs["400ms", "mine"] == plain["policies"]["mine"]["cost_mean"] != costs["100ms", "mine"]
    )
    assert (run / "plots/sweep.pdf").exists()

    rows = [row for row in _read_csv(run / "value-2/episodes.csv") if row["policy"] == "mine"]
    assert [(row["training_seed"], row["episode_seed"]) for row in rows] == list(
        itertools.product("01", ("700000", "700001"))
    )
    assert len({row["cost_mean"] for row in rows}) == 4
    assert np.mean([float(row["cost_mean"]) for row in rows]) == pytest.approx(
        costs["400ms", "mine"]
    )


@pytest.mark.parametrize(
    ("sweep", "reason"),
    [
        ("workload.rate_per_s=5", "at least two values"),
        ("workload.num_requests=10,20", "same scenario twice"),
        ("queue_factors=[1,1,1],[1.0,1,1]", "same scenario twice"),
        ("objective.error=0,50", "changes the action set"),
    ],
)
def test_a_misleading_sweep_is_refused(sweep: str, reason: str, tmp_path: Path) -> None:
    with pytest.raises(InvalidInput, match=reason):
        drlctl.sweep(
            "congested",
            *parse_sweep(sweep),
            ["greedy"],
            own={"first": lambda observation: 0},
            episodes=2,
            out=tmp_path,
        )
    assert not any(tmp_path.iterdir())


@pytest.mark.long
@pytest.mark.parametrize("needs_fallback", [False, True])
def test_parts_on_a_cluster_give_the_same(
    *, needs_fallback: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Episodes that are simulated in several parts give the same table as all at once, also if one
    part needs the other simulator.
    """
    scenario, profile = resolve("congested", None)
    few = msgspec.structs.replace(
        scenario, evaluation=msgspec.structs.replace(scenario.evaluation, num_requests=20)
    )
    choose = Static.choose

    def choose_for_pairs(self: Static, raw: RawState) -> np.ndarray:
        if needs_fallback and len(raw) != 2:
            raise NoDecision("only the full parts have two episodes")
        return choose(self, raw)

    def evaluate(ray: str) -> dict[str, PolicySummary]:
        comparison = Comparison(few, profile, Contenders(["greedy", "edge-only"]))
        _, summary = SimulatorRunner(5, ray).run(comparison, RunTarget(tmp_path))
        assert summary.simulator == ("event-driven" if needs_fallback else "compiled")
        return {
            name: msgspec.structs.replace(one, decision_p50_s=None, thinking_p50_s=None)
            for name, one in summary.policies.items()
        }

    def in_turn(
        function: Function[object], parts: list[Part], *, ray: str, progress: Progress
    ) -> Iterator[tuple[Part, object]]:
        return (
            (pickle.loads(pickle.dumps(part)), function(part, progress)) for part in reversed(parts)
        )

    monkeypatch.setattr(Static, "choose", choose_for_pairs)
    monkeypatch.setattr(simulation, "EPISODES_PER_PART", 2)
    whole = evaluate("")
    monkeypatch.setattr(simulation, "spread", in_turn)
    assert evaluate("auto") == whole


@pytest.mark.long
def test_differences_to_the_clairvoyant_are_regrets(tmp_path: Path) -> None:
    """The bound runs as the reference, and the heuristic costs more on the same episodes."""
    scenario, profile = resolve("congested", None)
    evaluation = msgspec.structs.replace(scenario.evaluation, num_requests=40)
    few = msgspec.structs.replace(scenario, evaluation=evaluation, queue_factors=(1.0, 0.3, 6.0))
    comparison = Comparison(few, profile, Contenders(["queue-price"], reference="clairvoyant"))
    _, summary = SimulatorRunner(96).run(comparison, RunTarget(tmp_path))
    regret = summary.policies["queue-price"].difference
    assert regret is not None
    assert regret.verdict == "dearer"


def test_an_unknown_reference_is_refused(tmp_path: Path) -> None:
    """The error names those that take part."""
    comparison = Comparison(*resolve("congested", None), Contenders(["greedy"], reference="best"))
    with pytest.raises(InvalidInput, match="greedy"):
        SimulatorRunner(2).run(comparison, RunTarget(tmp_path))
    assert not any(tmp_path.iterdir())


OWN_GREEDY = """
from drlctl.agents.heuristics.greedy import Greedy

class Own:
    def __init__(self, decisions, action_set):
        self.decide = Greedy(action_set).decide
"""


@pytest.mark.long
def test_greedy_with_only_decide_equals_greedy(run_here: RunHere, tmp_path: Path) -> None:
    """The output names the simulator, and `drlctl evaluate --report` reads the run."""
    (tmp_path / "own.py").write_text(OWN_GREEDY)
    policies = ("--policy", "greedy", "--policy", "own.py:Own")
    done = run_here(
        "evaluate",
        "--simulated",
        *policies,
        "--episodes",
        "3",
        "--requests",
        "30",
        "--name",
        "own",
        cwd=tmp_path,
    )
    assert done.returncode == 0, done.stderr
    assert "all policies in the event-driven simulator" in done.stdout
    assert run_here("evaluate", "--report", "runs/own", cwd=tmp_path).stdout == done.stdout
    summary = json.loads(
        run_here("evaluate", "--report", "runs/own", "--json", cwd=tmp_path).stdout
    )
    nothing = {"mean": 0.0, "low": 0.0, "high": 0.0}
    assert summary["policies"]["own.py:Own"]["difference"] == {
        "absolute": nothing,
        "relative": nothing,
    }
    assert not list(tmp_path.glob("runs/own/*.jsonl"))


@pytest.mark.long
def test_it_prints_all_heuristics_in_all_scenarios(run_here: RunHere, tmp_path: Path) -> None:
    """The command needs no nodes, and without --simulated it refuses several scenarios."""
    arguments = ("evaluate", "congested", "calm", "--requests", "10", "--json")
    done = run_here(*arguments, "--simulated", "--episodes", "3", "--name", "many", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    summaries = json.loads(done.stdout)
    assert [summary["scenario"] for summary in summaries] == ["congested", "calm"]
    fast = {*HEURISTICS, *TUNED, "small-model", "timeout-fallback"} - {"linucb", "mu-linucb"}
    assert all(len(summary["with_and_without"]) == 5 for summary in summaries)
    assert all(summary["policies"].keys() == fast for summary in summaries)
    many = tmp_path / "runs" / "many"
    assert {path.name for path in many.iterdir()} == {
        "scenarios.tex",
        *(summary["run"] for summary in summaries),
    }
    assert sorted(path.name for path in many.glob("*/tables/*")) == [
        "policies.csv",
        "policies.csv",
        "policies.tex",
        "policies.tex",
        "with-and-without.tex",
        "with-and-without.tex",
    ]
    assert run_here(*arguments, cwd=tmp_path).returncode == 2
