"""The public API: the names that `drlctl` exports."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest

import drlctl
from drlctl.agents.heuristics.greedy import Greedy
from drlctl.experiments.compare.simulated_episodes import FIRST_SEED

ROOT = Path(__file__).parents[1]
SHORT = ["workload.num_requests=30", "evaluation.num_requests=30", "queue_factors=[1.0, 0.3, 6.0]"]


class OwnGreedy:
    def __init__(self, decisions: drlctl.CostModel, action_set: drlctl.CostModel) -> None:
        self.decide = Greedy(action_set).decide


def test_every_name_exists_and_is_documented() -> None:
    page = (ROOT / "docs" / "reference" / "python.md").read_text(encoding="utf-8")
    assert sorted(drlctl.__all__) == sorted(
        name for names in drlctl._MODULES.values() for name in names
    )
    for name in drlctl.__all__:
        assert getattr(drlctl, name).__name__ == name
        assert f"`drlctl.{name}`" in page


def test_examples_and_pages_use_nothing_else() -> None:
    files = [
        ROOT / "README.md",
        *(ROOT / "docs").rglob("*.md"),
        *(ROOT / "examples").glob("*.py"),
        *(ROOT / "examples").glob("*.ipynb"),
    ]
    text = "\n".join(path.read_text(encoding="utf-8") for path in files)
    assert re.findall(r"(?:from|import) drlctl\..*", text) == []
    imported = {
        name
        for names in re.findall(r"from drlctl import ([\w, ]+)", text)
        for name in names.split(", ")
    }
    called = set(re.findall(r"(?<![\w/.-])drlctl\.(?:\w+\.)*?(\w+)\(", text))
    assert {"train", "Decision"} <= imported | called <= {*drlctl.__all__, "infer", "infer_batch"}


@pytest.mark.slow
def test_a_class_of_ones_own_takes_part(tmp_path: Path) -> None:
    """`evaluate`, `simulate` and `load_summary` give the same costs."""
    scenario = drlctl.load_scenario("congested", settings=SHORT)
    summary = drlctl.evaluate(
        scenario, ["greedy"], own={"mine": OwnGreedy}, episodes=2, out=tmp_path
    )
    costs = [
        [request.cost for request in drlctl.simulate(scenario, OwnGreedy, seed=FIRST_SEED + index)]
        for index in range(2)
    ]
    assert (
        summary.policies["mine"].cost_mean
        == summary.policies["greedy"].cost_mean
        == pytest.approx(np.mean(costs))
    )
    assert (
        drlctl.load_summary(tmp_path / summary.run).policies["mine"].cost_mean
        == summary.policies["mine"].cost_mean
    )


@pytest.mark.long
@pytest.mark.parametrize("algo", ["ppo", "dqn"])
def test_a_trained_policy_is_loaded_and_compared(algo: str, tmp_path: Path) -> None:
    scenario = drlctl.load_scenario("congested", settings=SHORT)
    bundle = drlctl.train(scenario, algo=algo, timesteps=512, out=tmp_path / "train").bundle_path
    assert drlctl.load_policy(bundle).name == "learned"
    assert {request.policy for request in drlctl.simulate(scenario, bundle)} == {"learned"}
    assert drlctl.evaluate(
        scenario, ["greedy"], bundle=bundle, episodes=2, out=tmp_path
    ).policies.keys() == {"greedy", "learned"}


@pytest.mark.slow
def test_an_unknown_policy_is_refused() -> None:
    with pytest.raises(drlctl.DrlctlError, match="did you mean 'greedy'"):
        drlctl.simulate("calm", "gredy")
