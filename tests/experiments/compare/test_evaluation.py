"""The defaults of `drlctl evaluate`."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.envs.make import resolve
from drlctl.envs.scenario import load_scenario
from drlctl.experiments.compare.comparison import Comparison, RunTarget
from drlctl.experiments.compare.local_nodes import describe_duration, plan_live
from drlctl.experiments.compare.simulation import SimulatorRunner
from drlctl.runtime.profiling.profile import save_profile

pytestmark = pytest.mark.slow


def test_a_slow_model_gets_a_short_evaluation_unless_the_user_chooses(tmp_path: Path) -> None:
    given, profile = resolve("congested", None)
    path = tmp_path / "slow.json"
    save_profile(replace(profile, model="slow", host_full_model_s=0.05), path)
    short, _ = plan_live(given, "", path, seeds=(), num_requests=None)
    assert "3 policies x 3 seeds x 42 requests take about 3 min" in describe_duration(short, 3)
    chosen, _ = plan_live(given, "", path, seeds=(7,), num_requests=500)
    assert (chosen.evaluation.seeds, chosen.evaluation.num_requests) == ((7,), 500)
    for scenario, file in (
        (given, None),
        (load_scenario("congested", settings=["evaluation.num_requests=99"]), path),
    ):
        assert (
            plan_live(scenario, "", file, seeds=(), num_requests=None).scenario.evaluation
            == scenario.evaluation
        )


@pytest.mark.long
@pytest.mark.parametrize("is_table", [False, True])
def test_cloud_only_is_no_default_without_a_cloud(*, is_table: bool, tmp_path: Path) -> None:
    scenario, profile = resolve(
        load_scenario("calm", settings=["evaluation.num_requests=5", "queue_factors=[1,1,1]"]), None
    )
    unmeasured = {
        name: replace(info, stage_s=info.stage_s | {"cloud": ()})
        for name, info in profile.variants.items()
    }
    profile = (
        replace(profile, variants=unmeasured, table="a.csv")
        if is_table
        else replace(profile, has_cloud=False)
    )
    _, summary = SimulatorRunner(2).run(Comparison(scenario, profile), RunTarget(tmp_path))
    assert {name for name in summary.policies if name.endswith("-only")} == {
        "device-only",
        "edge-only",
    }
