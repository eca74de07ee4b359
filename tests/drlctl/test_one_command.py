"""Commands agree on models, samples and the SLO, and one of them serves a model."""

from __future__ import annotations

import json
import re
import socket
from pathlib import Path

import numpy as np
import pytest
import typer.main
from PIL import Image

from drlctl.agents.learned.bundle import load_bundle
from drlctl.cli import app
from drlctl.commands.options import parse_duration_s
from drlctl.commands.targets import prepare_change, prepare_targets, split_targets
from drlctl.envs.scenario import Scenario
from drlctl.operate.founding import plan_release, prepare_site, read_change
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.progress import ignore_progress
from drlctl.runtime.inference.engine import have_same_outputs
from drlctl.runtime.models.build import ensure_model
from drlctl.site.releases import ReleaseFolder
from drlctl.workflows.modelling.building import resolve_model
from drlctl.workflows.serving import choose_http_address, choose_scenario
from tests.support.live.cli import RunHere
from tests.support.live.processes import ENVIRONMENT, until, up
from tests.support.live.sites import NO_IMAGE_CODECS
from tests.support.models.onnx_files import COLOURS, EYE, write

pytestmark = pytest.mark.slow

NETWORK = f"(float[1,3,16,16] x) => (float[1,3] y) {{ {COLOURS}  y = MatMul(rgb, order) }}"


@pytest.fixture(autouse=True)
def _own_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The present folder has net.onnx, a classifier of colours, and images for it."""
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    monkeypatch.setitem(ENVIRONMENT, "DRLCTL_MODELS", str(tmp_path / "models"))
    monkeypatch.chdir(tmp_path)
    write(tmp_path, NETWORK, order=EYE)
    Path("images").mkdir()
    for number in range(24):
        colour = (200 * EYE[number % 3] + number).astype(np.uint8)
        Image.new("RGB", (16, 16), tuple(colour)).save(f"images/{number}.png")


def found(*arguments: str, samples: str = "") -> ReleaseFolder:
    """Make the releases of `drlctl init` in the folder `site`, without starting it."""
    site = Path("site")
    change = prepare_change(site, read_change(arguments, [NO_IMAGE_CODECS]), samples, "imagenet")
    release = plan_release(site, change, None, ignore_progress, print)
    prepare_site(site)
    if release is not None:
        release()
    return ReleaseFolder(site)


@pytest.mark.parametrize(
    "name", ["up", "init", "release", "train", "evaluate", "profile", "demo", "study techniques"]
)
def test_commands_agree(name: str) -> None:
    command = typer.main.get_command(app)
    for word in name.split():
        command = command.commands[word]

    options = {option for parameter in command.params for option in parameter.opts}
    assert {"--slo", "--degrade", "--samples", "--preprocess"} <= options
    assert command.params[0].metavar.startswith("[MODEL]")


def test_a_model_and_a_scenario_come_in_any_order() -> None:
    expected = (["net.onnx"], ["calm"])
    assert split_targets(["net.onnx", "calm"]) == split_targets(["calm", "net.onnx"]) == expected
    assert prepare_targets(["shop", "net.onnx"], site=True) == (["net"], ["shop"])


def test_a_time_needs_its_unit() -> None:
    assert parse_duration_s("--deadline", "9000ms") == parse_duration_s("--deadline", "9s") == 9
    for wrong in ("9", "0s", "9GB", "soon"):
        with pytest.raises(typer.BadParameter):
            parse_duration_s("--deadline", wrong)


@pytest.mark.parametrize("option", ["--slo=700ms", "--set=workload.deadline_s=700ms"])
def test_train_keeps_the_slo_for_a_slow_model(
    option: str, run_here: RunHere, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command ends where it would begin to measure the model."""

    def stop(scenario: Scenario, _: object) -> None:
        raise InvalidConfig(f"{scenario.workload.deadline_s} s, {scenario.workload.rate_per_s}/s")

    monkeypatch.setattr("drlctl.experiments.profiles.profiling.profile_live", stop)
    monkeypatch.setattr("drlctl.runtime.artifacts.manifest.Manifest.full_reference_s", 0.03)
    assert "error: 0.7 s, 5.0/s" in run_here("train", "net.onnx", option, cwd=tmp_path).stderr


def test_samples_are_prepared_once_and_again_when_they_change() -> None:
    def prepare(target: str, samples: str) -> Path:
        return ensure_model(resolve_model(target, samples, "imagenet"))

    plain = prepare("net.onnx", "")
    sampled = prepare("net", "images")
    assert (bool(load_manifest(plain).evidence), bool(load_manifest(sampled).evidence)) == (
        False,
        True,
    )
    assert prepare("net.onnx", "images") == prepare("net.onnx", "") == sampled

    Path("images/0.png").unlink()
    assert prepare("net.onnx", "images") != sampled


def test_samples_never_bring_in_a_changed_network(run_here: RunHere, tmp_path: Path) -> None:
    releases = found("net.onnx")
    write(tmp_path, NETWORK, order=EYE[::-1])
    command = ("release", "--site=site", "--samples=images", "--no-wait")
    assert "give the ONNX file instead" in run_here(*command, cwd=tmp_path).stderr

    resolve_model("net.onnx")
    assert "serves another network" in run_here(*command, cwd=tmp_path).stderr
    assert releases.numbers() == [1]


def test_samples_never_bring_in_changed_preprocessing(run_here: RunHere, tmp_path: Path) -> None:
    releases = found("net.onnx")
    assert run_here("models", "add", "net.onnx", "--mean", "0.9", cwd=tmp_path).returncode == 0

    command = ("release", "--site=site", "--samples=images", "--no-wait")
    assert "another network or preprocessing" in run_here(*command, cwd=tmp_path).stderr
    assert releases.numbers() == [1]


def test_networks_without_a_hash_are_told_apart_by_their_outputs(tmp_path: Path) -> None:
    plain = ensure_model(resolve_model("net.onnx", preprocess="imagenet"))
    sampled = ensure_model(resolve_model("net.onnx", "images"))
    write(tmp_path, NETWORK, order=EYE[::-1])
    other = ensure_model(resolve_model("net.onnx"))
    assert (have_same_outputs(plain, sampled), have_same_outputs(plain, other)) == (True, False)


def test_init_releases_new_samples_once() -> None:
    found("net.onnx")
    for _ in range(2):
        assert found("net.onnx", samples="images").numbers() == [1, 2]


def test_degrade_without_samples_says_what_to_do(capsys: pytest.CaptureFixture[str]) -> None:
    prepare_targets(["net.onnx"], degrade=True)
    assert "has no effect on net" in capsys.readouterr().err

    prepare_targets(["net.onnx"], "images", "imagenet", degrade=True)
    assert "has no effect" not in capsys.readouterr().err


@pytest.mark.usefixtures("digits_model")
def test_a_bundle_emulates_only_on_request(bundle_path: Path) -> None:
    bundle = load_bundle(bundle_path)
    chosen = choose_scenario("", [], [], bundle)
    assert not chosen.topology.describe_emulation()
    assert chosen.objective == bundle.manifest.cost_model.objective
    assert choose_scenario("congested", [], [], bundle).topology.describe_emulation()


def test_the_port_is_fixed_and_never_replaced() -> None:
    parameters = typer.main.get_command(app).commands["up"].params
    assert [one.default for one in parameters if one.name == "http"] == ["127.0.0.1:8000"]
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        with pytest.raises(InvalidConfig, match="choose another address with --http"):
            choose_http_address(address)
    assert choose_http_address(address) == address


@pytest.mark.live
@pytest.mark.long
def test_up_then_the_advised_release_then_down(run_here: RunHere, tmp_path: Path) -> None:
    def run(*arguments: str) -> str:
        done = run_here(*arguments, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    slow_device = "--set=topology.device.full_model_s=600ms"
    with up(
        tmp_path, tmp_path / "net.onnx", "--slo=500ms", "--preprocess=imagenet", slow_device
    ) as running:
        until(lambda: run_here("status", cwd=tmp_path).returncode == 0)
        (verdict,) = json.loads(run("status", "--json"))["verdicts"]
        assert (verdict["outage"], verdict["remedy"]) == ("late", "samples")
        assert verdict["full_model"]["compute_s"] == pytest.approx(0.6, rel=0.05)
        assert [server["state"] for server in verdict["servers"]] == ["usable", "usable"]
        assert re.search(r"drlctl release \S+ --degrade --samples FOLDER", run("status"))

        said = run("release", "--degrade", "--samples", "images")
        assert "no canary was needed" in said
        assert "net on device (emulated): SLO 500 ms" in said
        assert "--samples FOLDER" not in said
        assert "prediction" in run("infer", "images/0.png", "--deadline", "9000ms")

        assert "stopped `drlctl up`" in run("down")
        assert running.process.wait() == 0
        assert b"Outage: expect late responses" in running.process.stderr.read()
