"""Tests of the comparison of techniques, off and on."""

from __future__ import annotations

import io

import msgspec
import pytest

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.decisions import list_cascades
from drlctl.envs.cost.model import CostModel
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.experiments.compare.evaluate import EpisodeFailure
from drlctl.experiments.results.columns import tabulate_records
from drlctl.experiments.studies.techniques.effects import (
    compute_change,
    compute_effects,
    measure_setting,
)
from drlctl.experiments.studies.techniques.report import (
    describe_failures,
    make_effect_grid,
    make_technique_report,
)
from drlctl.experiments.studies.techniques.trials import (
    Technique,
    make_all_techniques,
    make_decision_techniques,
    make_node_techniques,
    make_sharing_techniques,
)
from drlctl.runtime.console.terminal import print_report
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import TIERS, Breakdown
from tests.support.envs.profiles import (
    make_fixed_scenario,
    make_profile,
    make_rich_profile,
    with_cascade,
    with_techniques,
)
from tests.support.experiments.records import make_record


@pytest.fixture(scope="module")
def cost_model() -> CostModel:
    scenario = with_techniques(make_fixed_scenario())
    return build_cost_model(make_rich_profile(scenario), scenario)


def test_each_technique_differs_by_itself_alone(cost_model: CostModel) -> None:
    """The decisions for off and on differ only in the technique's field."""
    shown = {
        technique.name: technique
        for technique in make_decision_techniques(make_fixed_scenario(), cost_model)
    }
    assert set(shown) == {
        "partition",
        "early exit",
        "confidence exits",
        "variant int8",
        "codec int8+zstd",
        "codec identity+lz4",
    }
    for technique in shown.values():
        assert {technique.off.decision, technique.on.decision} <= set(cost_model.decisions)
        assert technique.off.scenario == technique.on.scenario

    for name, field in (
        ("confidence exits", "early_exit"),
        ("variant int8", "variant"),
        ("codec int8+zstd", "codec"),
    ):
        off, on = (
            msgspec.structs.asdict(trial.decision) for trial in (shown[name].off, shown[name].on)
        )
        assert {key for key in off if off[key] != on[key]} == {field}


def test_a_node_s_technique_changes_one_tier_alone(cost_model: CostModel) -> None:
    """For a technique of a node, off and on differ only in that tier's configuration."""
    for technique in make_node_techniques(make_fixed_scenario(), cost_model):
        off, on = technique.off.scenario, technique.on.scenario
        assert technique.off.decision == technique.on.decision
        assert off.workload == on.workload != make_fixed_scenario().workload
        changed = [tier for tier in TIERS if off.topology.tier(tier) != on.topology.tier(tier)]
        assert len(changed) == 1
        assert off.topology.strip_reuse() == on.topology.strip_reuse() == off.topology

    cascades = list_cascades(with_cascade(make_rich_profile()))
    assert (
        len(
            {
                technique.name
                for technique in make_all_techniques(make_fixed_scenario(), cost_model, cascades)
            }
        )
        == 14
    )


def test_what_a_model_cannot_do_is_not_shown() -> None:
    """Techniques that the model lacks are left out."""
    names = {
        technique.name
        for technique in make_decision_techniques(
            make_fixed_scenario(), build_cost_model(make_profile(), make_fixed_scenario())
        )
    }
    assert names == {"partition", "early exit", "variant int8"}


def test_figures_by_hand() -> None:
    """A setting's figures have hand-computed values."""
    times = Breakdown(compute_s=(0.01, 0.02, 0.0))
    records = [
        make_record(
            request_id=0,
            latency_s=0.1,
            correct=True,
            energy_joules=0.3,
            link_bytes=(100, 10),
            leakage=0.5,
            breakdown=times,
            memory_bytes=(5, 7, 100),
            simulated_latency_s=0.11,
            simulated_status="ok",
        ),
        make_record(
            request_id=1,
            latency_s=0.2,
            correct=False,
            energy_joules=0.1,
            link_bytes=(0, 0),
            leakage=0.0,
            breakdown=Breakdown(compute_s=(0.01, 0.0, 0.0)),
            memory_bytes=(6, 7, 100),
            simulated_latency_s=0.14,
            simulated_status="ok",
        ),
        make_record(
            request_id=2,
            latency_s=0.3,
            status="deadline",
            correct=None,
            energy_joules=0.2,
            link_bytes=(50, 0),
            leakage=0.1,
            breakdown=Breakdown(),
            memory_bytes=(5, 7, 100),
        ),
    ]
    setting = measure_setting("x", tabulate_records(records))
    assert (setting.requests, setting.failed) == (3, 1)
    assert setting.latency_p50_s == 0.2
    assert setting.accuracy == pytest.approx(1 / 3)
    assert setting.energy_joules_mean == pytest.approx(0.2)
    assert (setting.uplink_bytes_mean, setting.wan_bytes_mean) == (50, pytest.approx(10 / 3))
    assert setting.memory_used_bytes == 12
    assert setting.leakage_mean == pytest.approx(0.2)
    assert setting.sim_latency_abs_pct_error == pytest.approx(20.0)


def test_the_table_has_two_rows_for_each(cost_model: CostModel) -> None:
    """The table has a row for off and one for on, with their decisions."""
    technique = make_decision_techniques(make_fixed_scenario(), cost_model)[0]
    records = [
        make_record(policy=name, breakdown=Breakdown(compute_s=(0.1, 0, 0)), memory_bytes=(1, 0, 0))
        for name in technique.policy_names
    ]
    grid = make_effect_grid(compute_effects([technique], records))
    assert {len(row) for row in grid.rows} == {len(grid.header)}
    assert [row[0].split()[1] for row in grid.rows] == ["off", "on"]
    assert grid.rows[1][-1] == technique.on.decision.label()


def test_a_technique_that_was_not_played_is_an_error(cost_model: CostModel) -> None:
    """A technique without a complete block raises an error with the reason."""
    technique: Technique = make_decision_techniques(make_fixed_scenario(), cost_model)[0]
    lost = EpisodeFailure(policy="partition: on", seed=1, error="PeerLost: edge")
    off = make_record(policy="partition: off", seed=1)
    for records in ([off], [off, make_record(policy="partition: on", seed=2)]):
        with pytest.raises(InvalidInput, match=r"partition has no block .* PeerLost: edge"):
            compute_effects([technique], records, [lost])


def test_a_lost_episode_takes_its_block_from_both_settings(cost_model: CostModel) -> None:
    """A failed episode removes its block from both settings, and is named."""
    technique: Technique = make_decision_techniques(make_fixed_scenario(), cost_model)[0]
    off, on = technique.policy_names
    records = [
        make_record(policy=policy, seed=seed, request_id=index, latency_s=latency_s)
        for policy, seed, latency_s in ((off, 1, 0.05), (on, 1, 0.05), (off, 2, 0.15))
        for index in range(8)
    ]
    lost = EpisodeFailure(policy=on, seed=2, error="PeerLost: edge")
    other = EpisodeFailure(policy="another: on", seed=2, error="")
    (effect,) = compute_effects([technique], records, [lost, other])
    assert (effect.off.requests, effect.on.requests) == (8, 8)
    assert effect.off.latency_p95_s == effect.on.latency_p95_s == pytest.approx(0.05)
    assert effect.lost == (lost,)
    assert describe_failures([effect])[0] == "failed: partition: on, seed 2: PeerLost: edge"
    assert describe_failures(compute_effects([technique], records)) == []


def test_shared_edges_have_background_load(cost_model: CostModel) -> None:
    """Techniques for shared edges run with the same background load, off and on."""
    shown = {
        technique.name: technique
        for technique in make_sharing_techniques(make_fixed_scenario(), cost_model)
    }
    assert set(shown) == {"dynamic batching", "multi-tenancy", "routes"}
    for technique in shown.values():
        off, on = technique.off.scenario, technique.on.scenario
        assert (off.background, off.workload, technique.off.decision) == (
            on.background,
            on.workload,
            technique.on.decision,
        )
        assert not list_event_driven_features(off)
        assert on.topology != off.topology
        assert (
            msgspec.structs.replace(
                on.topology, edge=off.topology.edge, routing=off.topology.routing
            )
            == off.topology
        )

    routes = shown["routes"]
    assert [
        trial.scenario.topology.list_servers("device", 0) for trial in (routes.off, routes.on)
    ] == [("edge",), ("edge", "edge-1")]
    flood = shown["multi-tenancy"].on.scenario
    assert flood.background.tenant in {
        tenant.name for tenant in flood.topology.edge.tenancy.tenants
    }
    job_s = cost_model.mean("edge_s")[cost_model.find(shown["multi-tenancy"].on.decision)]
    assert flood.background.rate_per_s * job_s == pytest.approx(1.5)


def test_changes_by_hand() -> None:
    """Changes of latency, accuracy, energy and bytes have hand-computed values."""
    off = [
        make_record(
            request_id=index,
            latency_s=0.1,
            correct=True,
            energy_joules=0.2,
            link_bytes=(80, 20),
            status="ok",
        )
        for index in range(8)
    ]
    on = [
        make_record(
            request_id=index,
            latency_s=0.05 if index < 4 else 0.2,
            correct=index != 0,
            energy_joules=0.1,
            link_bytes=(25, 0),
        )
        for index in range(8)
    ]
    change = compute_change(tabulate_records(off), tabulate_records(on))
    assert change.latency.mean == pytest.approx(0.0)
    assert change.latency.low < 0 < change.latency.high
    assert change.accuracy is not None
    assert change.accuracy.mean == pytest.approx(-1 / 8)
    assert change.energy is not None
    assert change.energy.mean == pytest.approx(-0.5)
    assert change.energy.low <= change.energy.mean <= change.energy.high
    assert change.link_bytes == -0.75


def test_a_technique_that_slows_every_request_has_an_interval() -> None:
    off = [make_record(request_id=index, latency_s=0.1) for index in range(2)]
    on = [
        make_record(request_id=index, latency_s=latency_s)
        for index, latency_s in enumerate((0.11, 0.2))
    ]
    change = compute_change(tabulate_records(off), tabulate_records(on)).latency
    assert change.low < 0 < change.mean < change.high


def test_the_legend_says_what_each_is(cost_model: CostModel) -> None:
    """The legend has a line for every technique."""
    techniques = make_decision_techniques(make_fixed_scenario(), cost_model)
    policies = [name for technique in techniques for name in technique.policy_names]
    stream = io.StringIO()
    print_report(
        make_technique_report(
            compute_effects(techniques, [make_record(policy=name) for name in policies]),
            make_fixed_scenario(),
        ),
        stream,
    )
    lines = stream.getvalue().splitlines()
    for technique in techniques:
        assert any(line.startswith(technique.name) and technique.what in line for line in lines)
