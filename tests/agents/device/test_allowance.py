"""The owner's allowance for losses binds policies, fallbacks and hedges, and a site follows a
change of it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from drlctl.agents.device.device_policy import PolicyLoader, RunningPolicy
from drlctl.agents.device.model_policy import ModelPolicy, pack_policy
from drlctl.agents.device.pretrained import make_general_policy, pack_pretrained_bundle
from drlctl.envs.cost.decisions import list_allowed_decisions
from drlctl.envs.make import resolve
from drlctl.envs.scenario import load_scenario
from drlctl.operate.joined_node import SiteConfigurator
from drlctl.runtime.artifacts.losses import (
    Allowance,
    estimate_agreement,
    find_techniques,
    name_choice,
)
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import Decided, Decision
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.profiling.reference import build_manifest_profile
from drlctl.site.releases import ReleaseFolder
from drlctl.site.site_config import read_site_config
from tests.support.core.machines import decision, make_device, received, runs, submit
from tests.support.live.cli import invoke_cli
from tests.support.policies.lossy import EVIDENCE, EXACT, INT8, OWN, scenario_of

ALLOWED_VARIANTS = [
    (Allowance(), "fp32"),
    (Allowance(degrades=False), "fp32"),
    (Allowance(techniques=("int8",)), "int8"),
]


def start_device(allowance: Allowance, **options: Any) -> DeviceMachine:
    return make_device(manifest=OWN, limits=RequestLimits(allowance=allowance), **options)


@pytest.mark.parametrize(
    ("lossy", "names"),
    [
        (replace(EXACT, exit=0), ("exits",)),
        (replace(EXACT, early_exit=True), ("exits",)),
        (replace(EXACT, codec="webp30/2"), ("webp30/2",)),
        (replace(EXACT, codec="int8+zstd"), ("int8-codec",)),
        (replace(INT8, codec="jpeg75"), ("int8", "jpeg75")),
    ],
)
def test_a_choice_needs_all_its_names(lossy: Decision, names: tuple[str, ...]) -> None:
    measured = replace(OWN, evidence={name_choice(find_techniques(OWN, lossy)): EVIDENCE})
    assert not Allowance(None, ("int8",)).allows(measured, lossy)
    assert Allowance(None, names).allows(measured, lossy)
    assert Allowance(None, ("all",)).allows(measured, lossy)
    assert not Allowance(degrades=True, techniques=("all",)).allows(OWN, lossy), (
        "nobody has measured it"
    )


def test_only_a_shipped_model_is_lossy_by_default() -> None:
    shipped = replace(OWN, evidence=None)
    assert [Allowance().allows(model, INT8) for model in (shipped, OWN)] == [True, False]
    assert not Allowance(degrades=False).allows(shipped, INT8)
    assert Allowance().allows(OWN, replace(EXACT, cuts=(1, 2), codec="identity+zstd"))


def test_a_shipped_scenario_allows_no_loss_for_a_users_model() -> None:
    decisions = list_allowed_decisions(
        build_manifest_profile(OWN), load_scenario("congested").replace_model("tiny")
    )
    assert {(each.variant, each.exit) for each in decisions} == {("fp32", 1)}


@pytest.mark.parametrize(("allowance", "variant"), ALLOWED_VARIANTS)
def test_it_binds_an_episodes_client_and_the_fallback(allowance: Allowance, variant: str) -> None:
    device = start_device(allowance, asks=True, fallback=lambda _: INT8)
    device.handle(submit(1, 1.0))
    (run,) = runs(device.handle(received(Decided(request_id=1, decision=INT8), at_s=1.001)))
    assert run.variant == variant
    assert device.node.counters["loss_not_allowed"] == (2 if variant == "fp32" else 0)


@pytest.mark.parametrize(("allowance", "variant"), ALLOWED_VARIANTS)
def test_it_binds_a_hedge(allowance: Allowance, variant: str) -> None:
    device = start_device(allowance, fallback=lambda _: decision((0, 3)))
    (run,) = runs(device.handle(submit(1, 1.0, deadline_s=0.05)))  # the edge has a longer backlog
    assert (run.variant, device.requests[1].first.state) == (variant, "upstream")


@pytest.mark.parametrize(("allowance", "variant"), ALLOWED_VARIANTS)
def test_a_policy_that_knows_more_losses_chooses_among_the_allowed_ones(
    allowance: Allowance, variant: str
) -> None:
    """The device would also replace its decisions, but it could then no longer offload."""
    bundle = pack_pretrained_bundle(
        build_manifest_profile(OWN), load_scenario("local", settings=['lossy.always=["all"]'])
    )
    loader = PolicyLoader(NodeConfig(name="device", tier="device"))
    for policy in (
        RunningPolicy(ModelPolicy(bundle)),
        loader.load("", bundle.files, OWN, 2.0, allowance),
    ):
        device = start_device(allowance, policy=policy, upstream=False)
        (run,) = runs(device.handle(submit(1, 1.0, deadline_s=2.0)))
        assert run.variant == variant
    assert not device.node.counters["fallbacks"]


@pytest.mark.parametrize(
    "setting",
    [
        'lossy.always=["int9"]',
        'lossy.always=["int8-169"]',
        "lossy.max_share=0.5",
        "goals.changed_answers=0.05",
    ],
)
def test_a_site_refuses_a_setting_that_could_have_no_effect(setting: str) -> None:
    with pytest.raises(InvalidConfig):
        resolve(scenario_of([setting]), None)


@pytest.mark.parametrize(
    ("settings", "is_allowed"),
    [([], False), (['lossy.always=["confident-exits"]'], True)],
)
def test_the_switch_for_confident_exits_allows_only_those(
    settings: list[str], *, is_allowed: bool
) -> None:
    profile = build_manifest_profile(OWN)
    variants = {
        name: replace(info, exit_taken=dict.fromkeys(info.accuracy, "01" * 50))
        for name, info in profile.variants.items()
    }
    evidence = dict.fromkeys(("exit 0", "exits 0-1"), EVIDENCE)
    decisions = pack_pretrained_bundle(
        replace(profile, variants=variants, evidence=evidence), scenario_of(settings)
    ).manifest.cost_model.decisions
    assert any(each.early_exit for each in decisions) == is_allowed
    assert {each.exit for each in decisions} == {1}


def test_a_named_technique_that_the_model_lacks_is_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    pack_pretrained_bundle(
        build_manifest_profile(OWN), scenario_of(['lossy.always=["int8", "pruned"]'])
    )
    (warning,) = caplog.messages
    assert "'pruned'" in warning


def test_no_frame_is_skipped_and_no_response_reused_by_default() -> None:
    topology = scenario_of([]).topology
    assert (topology.device.filter, topology.device.cache, topology.edge.cache) == (
        None,
        None,
        None,
    )


@pytest.mark.long
@pytest.mark.usefixtures("digits_model")
def test_a_changed_allowance_reaches_the_nodes_and_the_policy_of_a_site(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drlctl.operate.services.run_units", lambda prepare, *_: prepare())
    monkeypatch.setattr("drlctl.runtime.host.logs.configure", lambda: None)
    releases = ReleaseFolder(tmp_path)
    changes = [("lossy.under_pressure=[]", {"fp32"}), ('lossy.always=["int8"]', {"fp32", "int8"})]
    for number, (setting, variants) in enumerate(changes, 1):
        done = invoke_cli(
            "init",
            "digits-cnn",
            "--tier",
            "device",
            "--site",
            str(tmp_path),
            "--set",
            setting,
        )
        assert done.exit_code == 0, done.exception
        release = releases.read(number).release
        decisions = releases.policy(
            release, release.models[0].model
        ).bundle.manifest.cost_model.decisions
        assert {(each.variant, each.exit, each.codec) for each in decisions} == {
            (name, 2, "identity") for name in variants
        }

    assert SiteConfigurator.read_limits(read_site_config(tmp_path)).allowance == Allowance(
        degrades=False, techniques=("int8",)
    )


@pytest.mark.parametrize(("allowance", "variant"), ALLOWED_VARIANTS)
def test_a_rule_chooses_only_among_the_allowed_losses(allowance: Allowance, variant: str) -> None:
    wide = make_general_policy(
        build_manifest_profile(OWN),
        load_scenario("local", settings=['lossy.always=["all"]']),
        "greedy",
    )
    policy = PolicyLoader(NodeConfig(name="device", tier="device")).load(
        "greedy", pack_policy(wide)[1], OWN, 2.0, allowance
    )
    device = start_device(allowance, policy=policy, upstream=False)
    (run,) = runs(device.handle(submit(1, 1.0, deadline_s=2.0)))
    assert (run.variant, device.node.counters["fallbacks"]) == (variant, 0)


@pytest.mark.parametrize(("num_changed", "agreement"), [(1, 0.945), (20, 0.795)])
def test_a_combination_counts_as_no_better_than_its_parts(
    num_changed: int, agreement: float
) -> None:
    measured = replace(EVIDENCE, num_examples=99)
    model = replace(
        OWN,
        evidence={
            "int8": replace(measured, num_changed=5),
            "int8, jpeg75": replace(measured, num_changed=num_changed),
        },
    )
    assert estimate_agreement(model, replace(INT8, codec="jpeg75")) == pytest.approx(agreement)
