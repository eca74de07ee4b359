"""Models that are only tables, in scenarios and in both simulators."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from drlctl.envs.live.system import launch_live
from drlctl.envs.make import resolve
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.runtime.errors import InvalidConfig, InvalidProfile
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Profile, load_profile, save_profile
from drlctl.runtime.profiling.tables.assemble import build_table_profile
from drlctl.runtime.profiling.tables.config import TableConfig
from drlctl.workflows.environments import make_sim

TABLE = """\
tier,block,seconds,bytes,joules
,0,,30000,
device,1,0.2,9000,2
device,2,0.3,8,3
edge,1,0.02,9000,1
edge,2,0.03,8,1
"""


@pytest.fixture
def profile(tmp_path: Path) -> Profile:
    """The profile of the table, written and read again."""
    (tmp_path / "phone.csv").write_text(TABLE, encoding="utf-8")
    save_profile(
        build_table_profile([TableConfig(file=str(tmp_path / "phone.csv"))]),
        tmp_path / "phone.json",
    )
    return load_profile(tmp_path / "phone.json")


def scenario(folder: Path, text: str) -> Scenario:
    """`calm` with changes."""
    (folder / "what-if.toml").write_text(
        f'name = "what-if"\nextends = "calm"\n{text}', encoding="utf-8"
    )
    return load_scenario(folder / "what-if.toml")


def test_a_shipped_scenario_is_stretched_for_a_slow_table(profile: Profile) -> None:
    """The table's device takes 0.5 s, and that of `calm` 60 ms, so a deadline of 0.2 s becomes 1.8
    s.

    The table's speeds stay.
    """
    chosen, same = resolve("calm", profile)
    assert chosen.workload.deadline_s == pytest.approx(0.2 * 9)
    assert same.variants["fp32"].stage_s == profile.variants["fp32"].stage_s


def test_a_slower_edge_is_a_changed_line(profile: Profile, tmp_path: Path) -> None:
    _, slower = resolve(scenario(tmp_path, "[topology.edge]\nslowdown = 2.0"), profile)
    assert slower.variants["fp32"].stage_s["edge"] == pytest.approx((0.04, 0.06))
    assert slower.variants["fp32"].stage_s["device"] == (0.2, 0.3)


def test_speeds_count_in_a_scenario_for_the_table_s_model(profile: Profile, tmp_path: Path) -> None:
    text = 'model = "phone"\n[workload]\ndeadline_s = 1.0\n[topology.device]\nfull_model_s = 0.25'
    chosen, faster = resolve(scenario(tmp_path, text), profile)
    assert faster.variants["fp32"].stage_s["device"] == pytest.approx((0.1, 0.15))
    assert chosen.workload.deadline_s == 1.0


def test_a_table_needs_emulated_links(profile: Profile) -> None:
    with pytest.raises(
        InvalidConfig, match=r"only a table; give the link a rate: \[topology.uplink\]"
    ):
        resolve(Scenario(name="real", model="phone"), profile)


def test_background_requests_need_the_whole_model_on_the_edge(tmp_path: Path) -> None:
    (tmp_path / "phone.csv").write_text(TABLE.partition("edge")[0], encoding="utf-8")
    with pytest.raises(
        InvalidConfig,
        match=(
            r"has \[background\] requests to the edge, but phone.csv has no times of the whole"
            r" model there"
        ),
    ):
        resolve("congested", build_table_profile([TableConfig(file=str(tmp_path / "phone.csv"))]))


def test_a_table_cannot_run_live(profile: Profile) -> None:
    with pytest.raises(
        InvalidProfile,
        match=r"'phone' is only a table of measurements \(phone.csv\), so no node can run it",
    ):
        launch_live(load_scenario("calm"), profile=profile)


def test_decisions_use_only_measured_tiers(profile: Profile) -> None:
    with make_sim("calm", profile) as env:
        env.reset(seed=1)
        # Nothing runs in the cloud.
        assert {decision.cuts[1] for decision in env.unwrapped.cost_model.decisions} == {2}


@pytest.mark.slow
def test_both_simulators_charge_the_table_s_energy(profile: Profile, tmp_path: Path) -> None:
    """Block 1 on the device and block 2 on the edge take 2 + 1 joules, whatever the radio sends."""
    weights = "latency_per_s = 0\nmiss = 0\nerror = 0\nenergy_per_joule = 1"
    load = "rate_per_s = 2\nburst_rate_per_s = 2"
    text = f'model = "phone"\n[objective]\n{weights}\n[workload]\n{load}'
    chosen, fitting = resolve(scenario(tmp_path, text), profile)
    decision = Decision(model="phone", variant="fp32", cuts=(1, 2), exit=0)
    for kind in (VectorSim, EventSim):
        sim = kind(chosen, fitting, 1, decisions=[decision])
        sim.reset([1])
        costs = np.concatenate([sim.step(np.array([0])).ended.cost for _ in range(20)])
        assert costs == pytest.approx(np.full(len(costs), 3.0))
        assert len(costs) > 5


def test_a_budget_of_modelled_energy_is_refused_beside_the_table_s(
    profile: Profile, tmp_path: Path
) -> None:
    with pytest.raises(InvalidConfig, match="the profile has measured joules"):
        VectorSim(
            *resolve(scenario(tmp_path, 'model = "phone"\n[goals]\nenergy_joules = 1e6'), profile),
            1,
        )
