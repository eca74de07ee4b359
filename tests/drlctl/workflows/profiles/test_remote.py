"""`drlctl profile` and `drlctl evaluate` on nodes that run already, with keys."""

from __future__ import annotations

import json
import platform
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from drlctl.agents.learned.bundle import load_bundle
from drlctl.agents.learned.hardware import hardware_of
from drlctl.envs.live.remote import find_nodes
from drlctl.envs.make import resolve
from drlctl.envs.scenario import load_scenario, shipped_scenarios
from drlctl.envs.simulation import calibration
from drlctl.experiments.results.records import read_records
from drlctl.runtime.artifacts.examples import load_sample
from drlctl.runtime.errors import InvalidInput, NotAllowed, PeerLost, UnknownModel
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.keys.keyring import Keyring, allow, make_keys
from drlctl.runtime.messages import TIERS
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.protocol import clients
from drlctl.runtime.topology import TierConfig, Topology
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.workflows.profiles.remote_profiling import save_scenario, scenario_for_nodes
from tests.drlctl.conftest import RunHere
from tests.drlctl.processes import until
from tests.runtime.node.test_process import config, serving

pytestmark = pytest.mark.live

SCENARIO = """
extends = "congested"
queue_factors = [1, 1, 1]
topology = { decision_budget_s = 5.0 }
workload = { deadline_s = 10.0, num_requests = 12 }
techniques = { picture_codecs = [] }
training = { timesteps = 256, num_envs = 8 }
evaluation = { seeds = [1], num_requests = 12, max_repeats = 0 }
"""
CALM = load_scenario("calm")


class Site(NamedTuple):
    """Running nodes."""

    addresses: list[str]
    """Device, edge, cloud."""
    keys: Path
    """Has a folder for each holder: ops, client, trainer."""


@pytest.fixture(scope="module")
def running_site(digits_model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    keys, addresses = tmp_path_factory.mktemp("keys"), [""]
    make_keys(keys / "nodes")
    for name, roles in {"ops": ("client", "trainer"), "client": ("client",), "trainer": ("trainer",)}.items():
        make_keys(keys / name)
        allow(keys / "nodes", name, Keyring(keys / name).own.public, roles)
    topology = Topology(device=TierConfig(cache=CacheConfig(ttl_s=600.0)), decision_budget_s=5.0, peer_timeout_s=60.0)
    common = NodeConfig(name="", tier="cloud", model_dirs=(str(digits_model),), preload=False, topology=topology, keys=str(keys / "nodes"))
    with ExitStack() as stack:
        for tier in reversed(TIERS):
            addresses.insert(0, stack.enter_context(serving(replace(common, name=f"my-{tier}", tier=tier, upstream=addresses[0]))).address)
        with Context(common.keys) as context, Session(context, addresses[0]) as device:
            until(lambda: len(device.status().telemetry) == 3)
        yield Site(addresses[:3], keys)


@pytest.fixture
def site(running_site: Site, monkeypatch: pytest.MonkeyPatch) -> Site:
    """The nodes, for a user with both roles."""
    monkeypatch.setenv("DRLCTL_KEYS", str(running_site.keys / "ops"))
    return running_site


def test_profile_train_evaluate(site: Site, digits_model: Path, run_here: RunHere, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The three commands fit together, call nothing emulated, and leave the cached answer of a client that has been silent."""
    monkeypatch.setattr(calibration, "NUM_REQUESTS", 24)
    monkeypatch.setattr(calibration, "RATE_PER_S", 40.0)
    monkeypatch.setattr("drlctl.runtime.profiling.profiler.REPEATS", 2)
    monkeypatch.setattr("drlctl.runtime.profiling.profiler.LEAKAGE_EXAMPLES", 8)
    monkeypatch.setattr("drlctl.workflows.profiles.profiling.loaded_bytes", lambda *_: 0)  # these two take seconds, and use no nodes
    monkeypatch.setattr(clients, "PRESENT_S", 0.0)
    (tmp_path / "my.toml").write_text(SCENARIO)

    def run(*arguments: str) -> str:
        done = run_here(*arguments, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        assert "emulated" not in (done.stdout + done.stderr).lower()
        return done.stdout

    (picture,) = load_sample(digits_model, "test").inputs(0)
    with Context() as context, Session(context, site.addresses[0]) as other:
        assert other.infer("digits-cnn", picture, 30.0).reused == "no"
        assert "fp32 x2 d0-e0" in run("profile", "my.toml", *(f"--address={one}" for one in reversed(site.addresses)))
        run("train", "my-real.toml")
        monkeypatch.setenv("DRLCTL_KEYS", str(site.keys / "client"))
        monkeypatch.setattr("drlctl.runtime.extras.installed", lambda extra: False)  # figures take seconds
        run("evaluate", "my-real.toml", "--bundle=runs/train/bundle", "--policy=cloud-only", "--name=it", "--address", site.addresses[0])
        assert other.infer("digits-cnn", picture, 30.0).reused != "no"
    hardware = load_bundle(tmp_path / "runs/train/bundle").manifest.provenance.hardware
    assert hardware == hardware_of(*resolve(tmp_path / "my-real.toml", None))
    assert [(one.node, one.host) for one in hardware.machines.values()] == [(f"my-{tier}", platform.node()) for tier in TIERS]
    records = read_records(tmp_path / "runs/it/records.jsonl")
    assert {(one.policy, one.status, one.decided_by) for one in records} == {
        (policy, "ok", "controller") for policy in ("learned", "cloud-only")
    }
    assert "my-device" in json.loads((tmp_path / "runs/it/summary.json").read_text())["nodes"][0]
    assert "add --address" in run_here("evaluate", "my-real.toml", cwd=tmp_path).stderr
    assert "no profile of running nodes" in run_here("evaluate", "--address", site.addresses[0], cwd=tmp_path).stderr


@pytest.mark.parametrize(("held", "missing"), [("client", "trainer"), ("trainer", "client")])
def test_a_missing_role_is_named(site: Site, held: str, missing: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens before any measurement."""
    monkeypatch.setenv("DRLCTL_KEYS", str(site.keys / held))
    with pytest.raises(NotAllowed, match=f"needs the role {missing}"):
        find_nodes(site.addresses, CALM)


def test_wrong_nodes_are_refused(site: Site, digits_model: Path) -> None:
    """Another model, a missing or repeated tier, a device without an edge, and a cloud that the device does not use."""
    device, edge, cloud = site.addresses
    with pytest.raises(UnknownModel, match="serves digits-cnn, but the requests are for 'grocery'"):
        find_nodes(site.addresses, CALM.of_model("grocery"))
    with pytest.raises(InvalidInput, match="--address for the edge"):
        find_nodes([device, cloud], CALM)
    with pytest.raises(InvalidInput, match="expected one edge"):
        find_nodes([edge, edge], CALM)
    with serving(config(digits_model)) as alone, pytest.raises(PeerLost, match="does not reach the edge"):
        find_nodes([alone.address, edge, cloud], CALM)
    with serving(replace(config(digits_model), tier="cloud")) as unused, pytest.raises(InvalidInput, match="do not reach the cloud"):
        find_nodes([device, edge, unused.address], CALM)


@pytest.mark.parametrize("name", shipped_scenarios())
def test_the_written_scenario_keeps_the_requests(name: str, tmp_path: Path) -> None:
    """It can be measured again, by either name, and a user's changes to it are not overwritten."""
    given = load_scenario(name)
    scenario, path = scenario_for_nodes(given, tmp_path / name, None)
    save_scenario(scenario, path)
    assert load_scenario(path) == scenario
    assert (scenario.workload, scenario.objective, scenario.topology.emulation_notice()) == (given.workload, given.objective, [])
    assert scenario_for_nodes(scenario, path, None) == scenario_for_nodes(given, tmp_path / name, None) == (scenario, path)
    save_scenario(replace(scenario, description="edited"), path)
    with pytest.raises(InvalidInput, match="exists with other settings"):
        scenario_for_nodes(given, tmp_path / name, None)


def test_only_notably_other_hardware_is_reported() -> None:
    """The uplink is ten times slower, the device a little."""
    trained = hardware_of(*resolve("calm", None))
    device, uplink = trained.machines["device"], trained.links["uplink"]
    machines = {"device": replace(device, full_model_s=1.2 * device.full_model_s)}
    links = {"uplink": replace(uplink, rate_bytes_per_s=uplink.rate_bytes_per_s / 10)}
    (line,) = trained.differences(replace(trained, machines=machines, links=links))
    assert "another uplink" in line
