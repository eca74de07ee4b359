"""Tests of the whole workflow: profile, train, evaluate, report, and the demo that does all of
them.
"""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from drlctl.envs.scenario import load_scenario
from drlctl.experiments.results.stats import estimate_mean
from tests.support.live.cli import RunHere
from tests.support.live.processes import run_cli

pytestmark = [pytest.mark.live, pytest.mark.long]

SCENARIO = """
name = "small"
model = "digits-cnn"
codecs = []
[topology]
telemetry_period_s = 0.05
decision_budget_s = 2.0
[workload]
deadline_s = 3.0
rate_per_s = 40.0
burst_rate_per_s = 60.0
num_requests = 30
[training]
timesteps = 512
num_envs = 8
[evaluation]
seeds = [5]
num_requests = 15
max_repeats = 0
keep_awake = false
"""
LIMIT_S = 300.0


@pytest.fixture(scope="module")
def scenario_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A scenario that takes seconds, without emulation or codecs to measure, and with long
    deadlines for busy hosts.
    """
    path = tmp_path_factory.mktemp("pipeline") / "small.toml"
    path.write_text(SCENARIO)
    return path


@pytest.fixture(scope="module")
def measured(digits_model: Path, scenario_path: Path) -> dict[str, Any]:
    """The output of `drlctl profile`.

    Commands that run in the scenario's folder find that profile.
    """
    done = run_cli(
        "profile", str(scenario_path), "--json", timeout_s=LIMIT_S, cwd=scenario_path.parent
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.timeout(LIMIT_S)
def test_step_by_step(
    measured: dict[str, Any], scenario_path: Path, tmp_path: Path, run_here: RunHere
) -> None:
    """Each command uses the output of the previous one, and prints one JSON value with `--json`."""
    scenario, training = str(scenario_path), tmp_path / "training"

    def run(*arguments: str) -> dict[str, object]:
        done = run_here(*arguments, "--json", cwd=scenario_path.parent)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    assert measured["profile"]["scenario"] == "small"
    assert measured["profile"]["kept_awake"] is False
    assert measured["profile"]["real_links"] == ["uplink", "wan"]
    assert not any(machine["emulated"] for machine in measured["profile"]["machines"].values())
    trained = run("train", scenario, "--out", str(training), "--seed", "1")
    assert {"learned", "greedy"} <= set(trained["scores"])
    summary = run(
        "evaluate", scenario, "--bundle", str(training / "bundle"),
        "--policy", "greedy", "--policy", "edge-only",
        "--out", str(tmp_path / "runs"), "--name", "one",
    )  # fmt: skip
    assert set(summary["policies"]) == {"learned", "greedy", "edge-only"}
    assert summary["failures"] == []
    assert summary["policies"]["learned"]["decided_by"] == {"policy": 15}
    run_path = tmp_path / "runs" / "one"
    assert (run_path / "report.html").read_text(encoding="utf-8").startswith("<!DOCTYPE html>")
    assert {path.suffix for path in (run_path / "plots").glob("timeline.*")} == {
        ".pdf",
        ".png",
        ".svg",
    }
    printed = run_here("evaluate", "--report", str(run_path), "--json", cwd=tmp_path)
    assert json.loads(printed.stdout)["policies"] == summary["policies"]
    chosen = ("evaluate", scenario, "--policy")
    again = run_here(
        *chosen,
        "greedy",
        "--out",
        str(tmp_path / "runs"),
        "--name",
        "one",
        cwd=scenario_path.parent,
    )
    assert again.returncode == 65
    unknown = run_here(*chosen, "guess", cwd=scenario_path.parent)
    assert unknown.returncode == 65
    assert "greedy" in unknown.stderr


@pytest.mark.usefixtures("measured")
@pytest.mark.timeout(LIMIT_S)
def test_the_demo(scenario_path: Path, tmp_path: Path) -> None:
    """The demo prints five steps, simulates the baselines, runs the agent and the best one live,
    and writes a report and a bundle.
    """
    arguments = (
        str(scenario_path),
        "--out",
        str(tmp_path / "runs"),
        "--name",
        "demo",
    )
    done = run_cli(
        "demo", "--quick", *arguments, "--json", timeout_s=LIMIT_S, cwd=scenario_path.parent
    )
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert list(result["seconds"]) == ["prepare", "train", "simulate", "live", "report"]
    assert all(f"[{number}/5]" in done.stderr for number in range(1, 6))
    simulated = result["summary"]
    live = result["live"]
    assert (simulated["simulator"], len(simulated["policies"])) == ("compiled", 5)
    cheapest = [name for name in simulated["policies"] if name != "learned"][:1]
    compared = {row["policy"] for row in live["with_and_without"]}
    assert {"learned", "device-only", "small-model", "timeout-fallback"} < compared
    assert (
        live["policies"].keys()
        == live["sim_to_live"]["cost_simulated"].keys()
        == {*compared, *cheapest}
    )
    assert live["policies"]["learned"]["decided_by"] == {"policy": 15}
    assert live["failures"] == []
    assert load_scenario(f"{result['run']}/live/scenario.toml").workload.arrivals, (
        "a replay needs no --allow"
    )
    page = Path(result["report"]).read_text(encoding="utf-8")
    assert page.index("server only") < page.index("Request by request") < page.index("Timeline")
    assert (Path(result["bundle"]) / "manifest.json").is_file()

    episodes = list(csv.DictReader(Path(result["run"], "episodes.csv").read_text().splitlines()))
    for name, policy in simulated["policies"].items():
        costs = [np.array([float(row["cost_mean"])]) for row in episodes if row["policy"] == name]
        interval = estimate_mean(costs, is_cost=True)
        assert [interval.low, interval.high] == pytest.approx(policy["cost_ci95"])
