"""A site's configuration: its text, each of its keys, and its way through releases."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from functools import reduce
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import tomli_w
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from msgspec import inspect, to_builtins
from msgspec.structs import replace
from PIL import Image

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.device.pretrained import make_general_policy, measure_reference
from drlctl.agents.learned.bundle import Bundle
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.make import resolve
from drlctl.envs.scenario import SCENARIO_DIR, Scenario, list_shipped_scenarios, load_scenario
from drlctl.operate.founding import plan_release, prepare_site, read_change
from drlctl.operate.joined_node import SiteConfigurator
from drlctl.operate.member_config import make_node_config
from drlctl.operate.releasing import release_trained
from drlctl.releases.candidate import LoadedRelease
from drlctl.releases.publishing import change_site_config, publish
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.artifacts.release import Release
from drlctl.runtime.errors import InvalidConfig, InvalidInput, InvalidRelease
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import TIERS, Membership, Tier
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_own
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.training.federated.versions import TrainedVersion
from drlctl.site.machine import Machine
from drlctl.site.releases import ReleaseFolder, order_rollback
from drlctl.site.site_config import (
    apply_settings,
    list_values,
    parse_site_config,
    read_fit_settings,
    read_site_config,
    read_site_scenario,
)
from tests.support.live.cli import RunHere
from tests.support.models.onnx_files import COLOURS, EYE, PLAIN, write
from tests.support.site.orders import carry_out
from tests.support.site.settings import list_other_values

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("description")]


@pytest.fixture(scope="module")
def versions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Path]]:
    """The folders of two versions of the model `net`, which tells colours apart."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DRLCTL_MODELS", str(tmp_path_factory.mktemp("models")))
        images = tmp_path_factory.mktemp("images")
        noise = np.random.default_rng(0).integers(0, 100, (3, 45, 16, 16, 3))
        for colour, number in np.ndindex(3, 45):
            (images / str(colour)).mkdir(exist_ok=True)
            Image.fromarray((noise[colour, number] + 150 * EYE[colour]).astype(np.uint8)).save(
                images / str(colour) / f"{number}.png"
            )

        folders = []
        for gain in (1, 2):
            folder = tmp_path_factory.mktemp("version")
            file = write(
                folder,
                f"(float[1,3,16,16] x) => (float[1,3] y) {{ {COLOURS}  y = MatMul(rgb, head) }}",
                head=gain * EYE,
            )
            options = ModelOptions(data=str(images), variants=("fp32",), settings=Settings(**PLAIN))
            folders.append(
                shutil.copytree(build_own(add_spec(str(file), options)), folder / "built")
            )
        yield folders


def found_site(folder: Path, model_dir: Path) -> Path:
    prepare_site(folder, hosts=["hub"])
    publish(folder, [model_dir])
    carry_out(folder)
    return folder


@pytest.fixture
def site(tmp_path: Path, versions: list[Path]) -> Path:
    return found_site(tmp_path / "site", versions[0])


def configure(tier: Tier, site_config: str) -> NodeConfig:
    machine = Machine(
        controller_key="",
        controller_host="hub",
        controller_port=1,
        membership=Membership(name="one", tier=tier),
    )
    return make_node_config(Path("machine"), machine, site_config)


def read_policy(site: Path, release: Release | None = None) -> ModelPolicy:
    folder = ReleaseFolder(site)
    return folder.policy(
        release or folder.read(folder.coming()[0] or folder.find_present()).release, "net"
    )


def train(policy: ModelPolicy, bias: float) -> ModelPolicy:
    """A policy that counts as trained, and that `bias` tells from others."""
    manifest = policy.bundle.manifest
    arrays = policy.bundle.arrays | {
        "output_bias": np.full_like(policy.bundle.arrays["output_bias"], bias)
    }
    return ModelPolicy(
        Bundle(
            manifest=replace(manifest, provenance=replace(manifest.provenance, timesteps=1000)),
            arrays=arrays,
        )
    )


def release_fitted(site: Path, model_dir: Path) -> None:
    """The last step of `drlctl fit --release`."""
    folder = ReleaseFolder(site)
    old = folder.read(folder.find_present()).release.versions["net"]
    better: Any = SimpleNamespace(is_better=True)
    release_trained(
        site,
        TrainedVersion(
            model="net",
            version=load_manifest(model_dir).version,
            old_version=old,
            folder=str(model_dir),
            comparison=better,
        ),
    )


# ---------------------------------------------------------------- the text


@pytest.mark.parametrize("name", list_shipped_scenarios())
def test_a_shipped_scenario_reaches_the_nodes_and_prints_as_the_same_scenario(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DRLCTL_ALLOW", ",".join(map(str, SCENARIO_DIR.resolve().glob("*.jsonl"))))
    scenario = load_scenario(name)
    text = change_site_config("", scenario, [])
    (tmp_path / "site.toml").write_text(text)
    from_file = replace(load_scenario(tmp_path / "site.toml"), fixed_keys=())
    assert parse_site_config(text) == from_file == scenario
    for tier in TIERS:
        topology = configure(tier, text).topology
        assert (topology.tier(tier), topology.links) == (
            scenario.topology.tier(tier),
            scenario.topology.links,
        )


@pytest.mark.parametrize(
    ("changes", "kept"),
    [
        (["edge.cores=2", "edge.cores=3"], ["edge.cores=3"]),
        (["edge.cores=2", "cloud.cores=3", "edge="], ["cloud.cores=3"]),
        (["cloud_uplink.emulated=false", "cloud_uplink.emulated="], []),
        (["hedge=false", "hedge=true"], []),
        (["radio=wifi", "radio=lte"], ['radio="lte"']),
        (
            ["edge.batching={max_batch=2}", "edge.batching={max_hold_s=0.1}"],
            ["edge.batching.max_batch=2", "edge.batching.max_hold_s=0.1"],
        ),
    ],
)
def test_the_text_has_only_what_differs_from_the_defaults(
    changes: list[str], kept: list[str]
) -> None:
    text = reduce(apply_settings, [[f"topology.{change}"] for change in changes], "")
    assert [
        f"{key}={value}".removeprefix("topology.") for key, value in list_values(text).items()
    ] == ['extends="local"', *kept]


@pytest.mark.parametrize(
    "wrong",
    [
        "",
        "=",
        "workload.max_sim=",
        "topology.edge.cores=-1",
        "extends=congested",
        "model=digits-cnn",
        "fit.data.source=/etc",
        "fit.data.source=dataset:os:system",
        "topology.wan={emulated=false, delay_s=1}",
        "topology.edges.fast.time_factor=0.5",
    ],
)
def test_a_refused_change_leaves_the_site_config(site: Path, wrong: str) -> None:
    before = read_site_config(site)
    with pytest.raises(InvalidConfig):
        publish(site, settings=["workload.max_similarity=0", wrong])
    assert read_site_config(site) == before


@pytest.mark.parametrize(
    "text",
    [
        'topology.uplink.rate = { kind = "trace", path = "/etc/passwd" }',
        'extends = "/etc/passwd"',
        "[",
        "a = 1",
    ],
)
def test_a_machine_refuses_a_hostile_site_config(text: str) -> None:
    with pytest.raises(InvalidConfig):
        configure("device", text)


def test_a_release_allows_no_code_and_no_data_on_a_machine() -> None:
    text = (
        'model = "os:system"\nprofile = "/etc/passwd"\nworkload.arrivals = "/etc/passwd"\n'
        'fit.data.source = "/etc"'
    )
    assert configure("device", text) == configure("device", "")


@pytest.mark.parametrize(
    ("setting", "restarted"),
    [
        ("topology.edge.cores=3", ["edge"]),
        ("topology.radio=wifi", ["device"]),
        ("workload.max_similarity=0", []),
        ("workload.deadline_s=9", []),
        ("site.discovery=true", ["device", "edge"]),
        ("objective.miss=9", []),
    ],
)
def test_only_the_nodes_that_read_a_setting_start_again(
    setting: str, restarted: list[Tier]
) -> None:
    assert [
        tier
        for tier in TIERS
        if configure(tier, apply_settings("", [setting])) != configure(tier, "")
    ] == restarted


# ---------------------------------------------------------------- each key

READ_BY_COMMANDS = ("name", "description", "training", "evaluation", "fit", "job")


def look_up(config: Any, key: str) -> Any:
    found = reduce(lambda table, name: (table or {}).get(name), key.split("."), to_builtins(config))
    return json.loads(json.dumps(found))


@pytest.mark.long
def test_each_key_is_in_force_or_refused(site: Path, versions: list[Path]) -> None:
    usual = read_site_scenario(site)
    usual = replace(usual, lossy=replace(usual.lossy, under_pressure=("all",)))
    first, _ = publish(site, site_config=usual)
    usual_costs = read_policy(site).cost_model
    reference = measure_reference(versions[0], usual)
    accepted = set()
    for key, value, needed in list_other_values(inspect.type_info(Scenario), default=usual):
        try:
            release, _ = publish(
                site,
                site_config=usual,
                settings=[*needed, tomli_w.dumps({"key": value}).replace("key = ", f"{key}=", 1)],
            )
        except InvalidConfig:
            continue

        accepted.add(key)
        scenario = read_site_scenario(site)
        given = look_up(scenario, key)
        assert given == value or key.endswith("tenants"), key
        table, _, rest = key.partition(".")
        costs = read_policy(site, release).cost_model
        if table == "topology":
            tier: Any = {"edge": "edge", "edges": "edge", "wan": "edge", "cloud": "cloud"}.get(
                rest.partition(".")[0], "device"
            )
            assert look_up(configure(tier, release.site_config), key) == given, key
            fresh = make_general_policy(reference, scenario).cost_model
            # Nodes report their cores.
            assert replace(costs, tier_cores=fresh.tier_cores) == fresh, key
        elif key == "site.max_drift":
            assert (
                LoadedRelease(ReleaseFolder(site).read(release.number), {}).make_ref().max_drift
                == value
            )
        elif table in ("workload", "goals", "lossy") or key == "fit.data.private":
            assert SiteConfigurator.read_limits(
                release.site_config
            ) != SiteConfigurator.read_limits(first.site_config), key
        elif table == "site":
            assert configure("device", release.site_config) != configure(
                "device", first.site_config
            ), key
        elif key == "codecs":
            assert value[-1] in {decision.codec for decision in costs.decisions}, key
        elif table not in READ_BY_COMMANDS:
            assert look_up(costs, key) == value != look_up(usual_costs, key), key

    assert accepted >= {
        "objective.miss",
        "topology.uplink.rate.sigma",
        "topology.device.filter.threshold",
        "site.traces_url",
        "lossy.agreement",
        "fit.rounds",
        "topology.edge.tenancy.tenants",
    }
    assert not accepted & {
        "profile",
        "workload.arrivals",
        "topology.uplink.rate.path",
        "fit.folder",
        "workload.rate_per_s",
    }


# ---------------------------------------------------------------- releases


def test_the_owner_prints_edits_releases_and_rolls_back_the_site_config(
    site: Path, run_here: RunHere
) -> None:
    def run(*arguments: str) -> Any:
        return run_here(*arguments, "--no-wait", "--site", str(site), cwd=site)

    printed = run("release", "--describe").stdout
    assert printed == 'extends = "local"\nmodel = "net"\n'
    (site / "site.toml").write_text(f"{printed}[objective]\nmiss = 5\n[fit]\nrounds = 20\n")
    with pytest.raises(InvalidInput, match="drlctl release SCENARIO"):
        plan_release(site, read_change([str(site / "site.toml")], []), None, print, print)
    assert "objective.miss: default -> 5.0" in run("release", "site.toml").stderr
    assert read_fit_settings(site) == ["fit.rounds=20"]
    carry_out(site)
    assert "objective.miss: 5.0 -> default" in run("rollback").stderr
    assert run("release", "--describe").stdout == printed
    (site / "site.toml").write_text(printed.replace("net", "another"))
    assert "but the site net" in run("release", "site.toml").stderr


@pytest.mark.parametrize(
    ("setting", "mode"),
    [
        ("workload.max_similarity=0", "direct"),
        ("lossy.under_pressure=[]", "direct"),
        ("queue_factors=[1,1,1]", "trial"),
    ],
)
def test_a_limit_has_no_canary_that_could_withdraw_it(site: Path, setting: str, mode: str) -> None:
    assert publish(site, settings=[setting])[1].mode == mode


def test_the_weights_of_a_trained_policy_stay_unless_the_owner_has_set_others(
    site: Path, versions: list[Path]
) -> None:
    policy = train(read_policy(site), 7)
    publish(site, settings=["objective.miss=5"])
    told: list[str] = []
    metered = policy.change_costs(objective=replace(policy.cost_model.objective, uplink_per_byte=1))
    publish(site, policies=[metered], mode="direct", tell=told.append)
    publish(site, [versions[1]], mode="direct", force=True, tell=told.append)
    objective = read_policy(site).cost_model.objective
    assert (objective.miss, objective.uplink_per_byte) == (5, 1)
    for line, words in zip(
        told,
        ("made for other weights", "uplink_per_byte: default -> 1", "follows this change"),
        strict=True,
    ):
        assert words in line


@pytest.mark.long
def test_the_privacy_of_a_variant_is_measured_once_when_it_is_first_allowed(
    tmp_path: Path, digits_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attacked = []

    def measure_privacy(
        engine: Engine, variant: str, *_: object, **__: object
    ) -> list[SimpleNamespace]:
        attacked.append(variant)
        return [SimpleNamespace(ssim=0.1)] * (engine.manifest.num_stages + 1)

    monkeypatch.setattr("drlctl.releases.privacy.measure_privacy", measure_privacy)
    # These made-up results must not reach the real cache.
    monkeypatch.setattr("drlctl.runtime.storage.measurements.get_cache_dir", lambda: tmp_path)
    site = found_site(tmp_path / "site", digits_model)
    for degrades, variants in (
        ("[]", ["fp32"]),
        ('["all"]', ["fp32", "int8"]),
        ("[]", ["fp32", "int8"]),
    ):
        publish(
            site,
            settings=["workload.max_similarity=0.5", f"lossy.under_pressure={degrades}"],
            tell=print,
        )
        carry_out(site)
        assert attacked == variants

    # `drlctl up` makes a new site at each start, which must repeat no measurement.
    monkeypatch.delattr("drlctl.agents.device.pretrained.build_reference_profile")
    again = found_site(tmp_path / "again", digits_model)
    publish(again, settings=["workload.max_similarity=0.5", "lossy.under_pressure=[]"], tell=print)
    carry_out(again)
    assert attacked == ["fp32", "int8"]
    releases = ReleaseFolder(again)
    (model,) = releases.read(releases.find_present()).release.models
    assert set(releases.manifest(model).variants["fp32"].reconstruction_ssim) == {0.1}


def test_a_site_config_has_only_settings() -> None:
    scenario = load_scenario("local", settings=["workload.deadline_s=500ms"])
    assert "fixed_keys" not in change_site_config("", scenario, [])


def test_each_version_gets_its_own_measurements_of_privacy(
    site: Path, versions: list[Path]
) -> None:
    publish(site, settings=["workload.max_similarity=0.5"], tell=print)
    carry_out(site)
    assert read_policy(site).cost_model.similarity
    release_fitted(site, versions[1])
    costs = read_policy(site).cost_model
    assert costs.model_version == load_manifest(versions[1]).version
    assert max(costs.similarity) <= 0.5


def test_a_technique_that_no_model_has_is_refused(site: Path) -> None:
    with pytest.raises(InvalidConfig, match="smal"):
        publish(site, settings=['lossy.always=["smal"]'])


CHOICES = {
    "workload.max_similarity": [0.0],
    "goals.in_time": [0.9, 0.5],
    "objective.uplink_per_byte": [1.0, 2.0],
    "topology.compute_power.busy_watts": [50.0],
    "topology.edge.cores": [2, 3],
    "training.timesteps": [500],
    "fit.rounds": [3, 20],
}
CHANGES = st.sampled_from([(key, value) for key, values in CHOICES.items() for value in values])


class Owner(RuleBasedStateMachine):
    """Gives orders, while the controller carries them out or is away.

    `wanted` has the settings, and the bias of a trained policy.
    """

    def __init__(self, folder: Path, versions: list[Path]) -> None:
        super().__init__()
        self.site = found_site(folder, versions[0])
        self.folder = ReleaseFolder(self.site)
        self.versions = versions
        self.wanted: dict[str, Any] = {}
        self.by_release = {1: {}}

    @rule(change=CHANGES)
    def set_or_reset(self, change: tuple[str, Any]) -> None:
        key, value = change
        if self.wanted.pop(key, None) != value:
            self.wanted[key] = value
        publish(self.site, settings=[f"{key}={self.wanted.get(key, '')}"])

    @rule(changes=st.lists(CHANGES, max_size=1))
    def start_again(self, changes: list[tuple[str, Any]]) -> None:
        release = plan_release(
            self.site,
            read_change(["net"], [f"{key}={value}" for key, value in changes]),
            None,
            print,
            print,
        )
        prepare_site(self.site)
        if release is not None:
            release()
        self.wanted.update(changes)

    @rule(index=st.integers(0, 1))
    def release_model(self, index: int) -> None:
        publish(self.site, [self.versions[index]], mode="direct")

    @rule(index=st.integers(0, 1))
    def release_from_fit(self, index: int) -> None:
        try:
            release_fitted(self.site, self.versions[index])
        except InvalidRelease:
            assert self.folder.coming()[0], "only an order on its way is a reason to refuse"

    @precondition(lambda self: self.folder.coming()[1] != "trial")
    @rule(bias=st.integers(2, 9))
    def release_policy(self, bias: int) -> None:
        publish(self.site, policies=[train(read_policy(self.site), bias)], mode="direct")
        self.wanted["bias"] = bias

    @precondition(lambda self: self.folder.state().earlier or self.folder.coming()[0])
    @rule()
    def roll_back(self) -> None:
        self.wanted = dict(self.by_release[order_rollback(self.site)[0].number])

    @rule(passes_canary=st.booleans())
    def let_the_controller_work(self, *, passes_canary: bool) -> None:
        carry_out(self.site, passes_canary=passes_canary)

    @invariant()
    def nothing_is_lost(self) -> None:
        wanted = dict(self.wanted)
        self.by_release.setdefault(self.folder.numbers()[-1], dict(wanted))
        policy = read_policy(self.site)
        if "bias" in wanted:
            assert policy.bundle.arrays["output_bias"][0] == wanted.pop("bias")

        text = read_site_config(self.site)
        assert {key: json.loads(value) for key, value in list_values(text).items()} == {
            "extends": "local",
            "model": "net",
            **wanted,
        }
        assert policy.cost_model.objective.uplink_per_byte == wanted.get(
            "objective.uplink_per_byte", 0
        )
        assert policy.cost_model.compute_power.busy_watts == wanted.get(
            "topology.compute_power.busy_watts", 7.3
        )
        assert any(policy.cost_model.uplink_bytes) == ("workload.max_similarity" not in wanted)
        assert SiteConfigurator.read_limits(text).max_similarity == wanted.get(
            "workload.max_similarity", 1
        )
        assert configure("edge", text).topology.edge.cores == wanted.get("topology.edge.cores")


@pytest.mark.long
def test_nothing_that_the_owner_has_set_is_lost(
    versions: list[Path], tmp_path_factory: pytest.TempPathFactory
) -> None:
    limits = settings(max_examples=8, stateful_step_count=20, deadline=None)
    run_state_machine_as_test(
        lambda: Owner(tmp_path_factory.mktemp("site"), versions), settings=limits
    )


@pytest.mark.long
def test_a_site_allows_the_actions_of_an_agent_from_the_environment(
    tmp_path: Path, digits_model: Path
) -> None:
    """Also after a change of the configuration."""
    scenario, profile = resolve("congested", None)
    actions = set(build_action_set_costs(scenario, profile).decisions)
    prepare_site(tmp_path, "tcp://127.0.0.1:7003", "127.0.0.1:0")
    first, _ = publish(
        tmp_path,
        [digits_model],
        site_config=scenario,
        policy_specs={"digits-cnn": "agent.zip@0123456789ab"},
    )
    second, _ = publish(tmp_path, settings=["workload.deadline_s=0.3"])
    for release in (first, second):
        assert actions <= set(
            ReleaseFolder(tmp_path).policy(release, "digits-cnn").cost_model.decisions
        )
