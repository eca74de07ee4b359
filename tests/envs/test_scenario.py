"""Tests of scenarios, and of the settings that need another profile."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from drlctl.envs.inputs import InputsConfig
from drlctl.envs.scenario import Scenario, list_shipped_scenarios, load_scenario
from drlctl.envs.simulation.calibration import make_calibration_scenario
from drlctl.runtime.config.parsing import decode_config
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.errors import InvalidConfig, NotAllowed
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.messages import DataSpec
from drlctl.runtime.models.datasets import BUILT_IN
from drlctl.runtime.transport.link_rates import ConstantRate, TraceRate


@pytest.mark.parametrize("name", list_shipped_scenarios())
def test_caches_need_no_other_profile(name: str) -> None:
    """Scenarios with and without caches can use the same profile."""
    scenario = load_scenario(name)
    device = msgspec.structs.replace(
        scenario.topology.device, cache=CacheConfig(), filter=FilterConfig()
    )
    reusing = msgspec.structs.replace(
        scenario, topology=msgspec.structs.replace(scenario.topology, device=device)
    )
    slower = msgspec.structs.replace(
        scenario,
        topology=msgspec.structs.replace(scenario.topology, device=TierConfig(slowdown=99.0)),
    )
    assert reusing.hash_topology() == scenario.hash_topology() != slower.hash_topology()


FILES = """
name = "mine"
profile = "profiles/mine.json"
[topology.uplink]
rate = { kind = "trace", path = "city.jsonl" }
[fit.data]
source = "walks.npz"
"""


def test_paths_count_from_the_scenario_s_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Paths in a scenario are relative to its folder, not to the current one."""
    (tmp_path / "walks.npz").touch()
    (tmp_path / "mine.toml").write_text(FILES)
    monkeypatch.chdir(tmp_path)
    loaded = load_scenario("mine.toml")
    monkeypatch.chdir("/")
    assert load_scenario(tmp_path / "mine.toml") == loaded
    assert isinstance(loaded.topology.uplink.rate, TraceRate)
    assert loaded.topology.uplink.rate.path == str(tmp_path / "city.jsonl")
    assert loaded.profile == str(tmp_path / "profiles" / "mine.json")
    assert loaded.fit.data.source == f"{tmp_path / 'walks.npz'}"


FOREIGN_FILES = (
    '[fit.data]\nsource = "/etc"',
    '[fit.data]\nsource = "../walks.npz"',
    '[fit.data]\nsource = "link/passwd"',
    '[topology.uplink]\nrate = { kind = "trace", path = "../city.jsonl" }',
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "name"), [*zip(FOREIGN_FILES, ("/etc", "..", "/etc", ".."), strict=True)]
)
def test_a_file_from_elsewhere_uses_only_what_the_user_allows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, name: str
) -> None:
    """Other files are refused by the name that allows them."""
    folder = tmp_path / "received"
    folder.mkdir()
    (folder / "link").symlink_to("/etc")
    (folder / "mine.toml").write_text(f'name = "mine"\n{text}')
    with pytest.raises(NotAllowed, match=r"with --allow "):
        load_scenario(folder / "mine.toml")
    allowed = name if name != ".." else str(tmp_path)
    load_scenario(folder / "mine.toml", [allowed])
    monkeypatch.setenv("DRLCTL_ALLOW", f"other:network,{allowed}")
    load_scenario(folder / "mine.toml")


def test_names_are_no_paths(tmp_path: Path) -> None:
    """Names of data sets are not treated as paths, even if a folder of that name exists."""
    assert (DataSpec().source,) == BUILT_IN, (
        "locate_files takes a field's default for a name; tell it which others are names"
    )
    (tmp_path / "digits").mkdir()
    for name in ("digits", "cifar"):
        (tmp_path / "mine.toml").write_text(f'name = "mine"\n[fit.data]\nsource = "{name}"')
        assert load_scenario(tmp_path / "mine.toml").fit.data.source == name


def test_a_profile_stays_valid_where_its_project_is_moved(tmp_path: Path) -> None:
    """The topology's digest depends on a trace's file name, not on its folder."""
    digests = set()
    for folder in (tmp_path / "a", tmp_path / "b"):
        folder.mkdir()
        (folder / "mine.toml").write_text(FILES)
        digests.add(load_scenario(folder / "mine.toml").hash_topology())
    (tmp_path / "mine.toml").write_text(FILES.replace("city", "village"))
    assert len(digests) == 1
    assert load_scenario(tmp_path / "mine.toml").hash_topology() not in digests


@pytest.mark.parametrize("number", ["nan", "inf", "-inf", "1e999"])
def test_infinities_and_nan_are_refused(tmp_path: Path, number: str) -> None:
    """Infinities and NaN in a scenario are refused."""
    (tmp_path / "mine.toml").write_text(f'name = "mine"\n[workload]\nrate_per_s = {number}')
    with pytest.raises(InvalidConfig, match=r"mine\.toml.*expected a finite number"):
        load_scenario(tmp_path / "mine.toml")


def test_the_default_digest_stays_the_same() -> None:
    """The digest of a default topology stays the same across versions."""
    assert (
        Scenario(name="any").hash_topology()
        == "ee887208aeb33725194520897c63f2610d5a10f0f39cfa230ad34410a8254897"
    )


def test_profiles_are_calibrated_without_reuse() -> None:
    """Calibration turns caches off, because they would make tiers look faster."""
    scenario = Scenario(name="any", topology=Topology(edge=TierConfig(cache=CacheConfig())))
    assert make_calibration_scenario(scenario).topology == Topology()


def test_more_edges_need_no_other_profile() -> None:
    """Scenarios with one and with several edges can use the same profile."""
    scenario = Scenario(name="any", topology=Topology(num_edges=3))
    assert scenario.hash_topology() == Scenario(name="any").hash_topology()
    assert make_calibration_scenario(scenario).topology == Topology()


def test_a_scenario_says_how_its_inputs_repeat() -> None:
    """Inputs are configured in a table of the workload, and errors name the wrong key."""
    data = {"name": "any", "workload": {"inputs": {"zipf_exponent": 0.8, "perturbation": "noise"}}}
    assert decode_config(data, Scenario, "test").workload.inputs == InputsConfig(
        zipf_exponent=0.8, perturbation="noise"
    )
    for wrong, word in (
        ({"zipf": 1}, "zipf_exponent, frames"),
        ({"perturbation": "blur"}, "blur"),
        ({"frames_per_image": 0.5}, ">= 1"),
    ):
        with pytest.raises(InvalidConfig, match=word):
            decode_config({"name": "any", "workload": {"inputs": wrong}}, Scenario, "test")


def test_a_training_job_has_a_device_for_each_client() -> None:
    """With a table `[job]`, the scenario has a device for each client of the training job."""
    table = {
        "name": "any",
        "fit": {"data": {"num_clients": 3}, "tau": {"tau": 5}},
        "job": {"taus": [1, 5]},
    }
    scenario = decode_config(table, Scenario, "test")
    assert (scenario.num_devices, Scenario(name="any").num_devices) == (3, 1)
    assert scenario.hash_topology() == Scenario(name="any").hash_topology()
    assert make_calibration_scenario(scenario).job is None


@pytest.mark.parametrize(
    ("fit", "job", "problem"),
    [
        ({"tau": {"tau": 5}}, {"taus": [1, 2]}, "one of job.taus"),
        ({"tau": {"tau": 5}}, {"taus": [5, 1]}, "must rise"),
        ({"tau": {"tau": 5, "max_tau": 20}}, {"taus": [5, 50]}, "max_tau must be at least 50"),
        ({"tau": {"tau": 5}, "architecture": "gossip"}, {"taus": [5]}, "federated"),
        ({"tau": {"tau": 5}, "evaluate_every": 2}, {"taus": [5]}, "evaluate_every"),
        ({"tau": {"tau": 5}, "sample_fraction": 0.5}, {"taus": [5]}, "takes part in every round"),
        ({"tau": {"tau": 5}}, {"taus": [5], "held_out_tau": 0}, ">= 1 .*held_out_tau`, got 0"),
        ({"tau": {"tau": 5}}, {"taus": [5], "hidden": 3}, "hidden"),
    ],
)
def test_jobs_that_cannot_run_during_requests_are_refused(
    fit: dict[str, object], job: dict[str, object], problem: str
) -> None:
    """The error names the key that prevents training during requests."""
    with pytest.raises(InvalidConfig, match=problem):
        decode_config({"name": "any", "fit": fit, "job": job}, Scenario, "test")


def test_a_file_can_change_a_shipped_scenario(tmp_path: Path) -> None:
    """Only the given keys change, and a rate of another kind replaces the whole rate."""
    path, base = tmp_path / "patient.toml", load_scenario("congested")
    rate = '[topology.uplink.rate]\nkind = "constant"\nbytes_per_s = 1e6\n'
    path.write_text(
        f'extends = "congested"\nname = "patient"\n[workload]\ndeadline_s = 0.5\n{rate}'
    )
    changed = load_scenario(path)
    assert changed.workload == msgspec.structs.replace(base.workload, deadline_s=0.5)
    assert changed.topology.uplink == msgspec.structs.replace(
        base.topology.uplink, rate=ConstantRate(bytes_per_s=1e6)
    )
    path.write_text('extends = "congestd"\nname = "patient"\n')
    with pytest.raises(InvalidConfig, match="did you mean 'congested'"):
        load_scenario(path)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("workload.rate_per_s = 7", "workload.deadline_s = 0.5"),
        ("topology.devices.old.count = 2", "topology.devices.new.count = 3"),
        ('topology.radio = "lte"', "objective.miss = 9"),
        ("objective.miss = 9", 'topology.radio = "lte"'),
    ],
)
def test_a_file_that_extends_another_equals_one_file_with_both(
    tmp_path: Path, first: str, second: str
) -> None:
    (tmp_path / "base.toml").write_text(f'extends = "congested"\n{first}')
    (tmp_path / "child.toml").write_text(f'extends = "base.toml"\n{second}')
    (tmp_path / "both.toml").write_text(f'extends = "congested"\n{first}\n{second}')
    assert load_scenario(tmp_path / "child.toml") == load_scenario(tmp_path / "both.toml")


def test_each_extended_file_has_its_own_folder_and_must_be_allowed(tmp_path: Path) -> None:
    for name in ("common", "paper"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "link.csv").write_text("t,mbps\n0,5\n9,5\n")
    trace = '{ kind = "trace", path = "link.csv" }'
    base, child = tmp_path / "common/base.toml", tmp_path / "paper/child.toml"
    base.write_text(f'extends = "calm"\ntopology.uplink.rate = {trace}')
    child.write_text(f'extends = "../common/base.toml"\ntopology.wan.rate = {trace}')
    with pytest.raises(NotAllowed, match=r"base\.toml', which is outside its folder"):
        load_scenario(child)

    topology = load_scenario(child, [str(base)]).topology
    for link, folder in ((topology.uplink, "common"), (topology.wan, "paper")):
        assert isinstance(link.rate, TraceRate)
        assert Path(link.rate.path).resolve() == tmp_path / folder / "link.csv"

    child.write_text('extends = "../common/base.toml"\nprofile = "../common/secret.json"')
    with pytest.raises(NotAllowed, match=r"secret\.json"):
        load_scenario(child, [str(base)])


@pytest.mark.parametrize(
    ("base", "reason"),
    [
        ('extends = "./child.toml"', r"cycle: \S+child.toml -> \S+base.toml -> \S+child.toml;"),
        ('extends = "base.toml"', r"cycle: .*base.toml -> \S+base.toml;"),
        ('extends = "absent.toml"', r"base.toml: extends: there is no file '\S+absent.toml'"),
        ('extends = "calm"\nworkload.rate = 1', r"base.toml: .*rate"),
    ],
)
def test_an_error_names_the_extended_file(tmp_path: Path, base: str, reason: str) -> None:
    (tmp_path / "base.toml").write_text(base)
    (tmp_path / "child.toml").write_text('extends = "base.toml"')
    with pytest.raises(InvalidConfig, match=reason):
        load_scenario(tmp_path / "child.toml")


@pytest.mark.slow
@pytest.mark.parametrize("name", list_shipped_scenarios())
def test_a_setting_changes_only_its_key(name: str) -> None:
    """All other keys keep their values, and the last setting of a key counts."""
    scenario = load_scenario(name)
    changed = load_scenario(
        name, settings=["workload.deadline_s=7", "description=plain text", "workload.deadline_s=9"]
    )
    workload = msgspec.structs.replace(scenario.workload, deadline_s=9.0)
    assert changed == msgspec.structs.replace(
        scenario, workload=workload, description="plain text", fixed_keys=("workload.deadline_s",)
    )


def test_settings_take_tables_and_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A table is merged into the scenario's, and a path is relative to the current folder."""
    monkeypatch.chdir(tmp_path)
    scenario = load_scenario(
        "calm", settings=["topology.uplink={delay_s=0.5}", "fit.air={}", "profile=mine.json"]
    )
    assert (scenario.topology.uplink.delay_s, scenario.topology.uplink.jitter_s) == (0.5, 0.002)
    assert scenario.fit.air is not None
    assert scenario.profile == str(tmp_path / "mine.json")


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("workload.rate_per_sec=3", "did you mean 'rate_per_s'"),
        ("workload.rate_per_s=inf", "Expected `float`"),
        ("name.first=x", "Expected `str`"),
        ("workload", "has the form KEY=VALUE"),
    ],
)
def test_a_wrong_setting_is_refused(setting: str, message: str) -> None:
    """The error says what is expected."""
    with pytest.raises(InvalidConfig, match=message):
        load_scenario("calm", settings=[setting])


NAMED = """
extends = "grocery"
[topology.devices.old]
count = 3
per_cell = 2
[topology.devices.new]
edges = ["box"]
[topology.edges.rack]
uplink = { rate = { kind = "trace", path = "%s" } }
[topology.edges.box]
count = 2
"""


def test_nodes_and_links_by_name(tmp_path: Path) -> None:
    (tmp_path / "site.toml").write_text(NAMED % "trace.jsonl")
    scenario = load_scenario(tmp_path / "site.toml")
    topology = scenario.topology
    assert (topology.list_names("device"), topology.list_names("edge")) == (
        ("old", "old-1", "old-2", "new"),
        ("rack", "box", "box-1"),
    )
    assert (topology.list_servers("old-1", 1), topology.list_servers("new", 3)) == (
        ("box", "box-1", "rack"),
        ("box",),
    )
    links = [
        topology.get_uplink(*ends).name
        for ends in (("old", "box"), ("old-1", "box-1"), ("old-2", "box"), ("old-1", "rack"))
    ]
    assert links == ["uplink:old", "uplink:old", "uplink:old-2", "uplink:old-1:rack"]
    assert topology.edges["rack"].uplink.rate.path == str(tmp_path / "trace.jsonl")
    assert scenario.hash_topology() == load_scenario("grocery").hash_topology(), (
        "it needs no profile of its own"
    )
    assert (
        load_scenario(
            tmp_path / "site.toml", settings=["topology.edges.box.count=1"]
        ).topology.num_edges
        == 2
    )


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("topology.num_devices=16", "names 4 nodes, but num_devices is 16"),
        ("topology.edges.old.count=1", "'old' is taken"),
        ("topology.edges.box-1.count=1", "'box-1' is taken"),
        ("topology.edges.Big.count=1", "small letters"),
        ("topology.edges.box.count=16", "num_edges must be"),
        (
            'topology.devices.new.edges=["rak"]',
            "expected distinct names from rack, box, box-1, got rak",
        ),
    ],
)
def test_wrong_names_are_refused(tmp_path: Path, setting: str, message: str) -> None:
    (tmp_path / "site.toml").write_text(NAMED % "trace.jsonl")
    with pytest.raises(InvalidConfig, match=message):
        load_scenario(tmp_path / "site.toml", settings=[setting])


def test_the_trace_of_a_named_link_must_be_allowed_too(tmp_path: Path) -> None:
    (tmp_path / "site.toml").write_text(NAMED % "/etc/passwd")
    with pytest.raises(NotAllowed, match="outside its folder"):
        load_scenario(tmp_path / "site.toml")
