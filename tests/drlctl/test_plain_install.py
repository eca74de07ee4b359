"""What works after `pip install '.[site]'`, without the extra `train` and with an empty cache."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from drlctl import Client
from drlctl.envs.scenario import list_shipped_scenarios, load_scenario
from drlctl.runtime.errors import MissingExtra
from tests.support.live.processes import ENVIRONMENT, run_cli, up
from tests.support.live.sites import environment, free_address, running
from tests.support.models.adapted import BODY, HALF_BLIND, SIGNATURE, add_from_text, colours
from tests.support.models.onnx_files import COLOURS, EYE, PLAIN, paint, write

SITE = """
import sys

class Missing:
    def find_spec(self, name, path, target=None):
        missing = ("torch", "torch_pruning", "stable_baselines3", "sklearn", "onnxscript", "sympy")
        if name in missing:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

sys.meta_path.insert(0, Missing())
"""
"""Python runs a module `sitecustomize` at its start, so this also holds for the nodes."""
LIMIT_S = 200.0

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


@pytest.fixture(autouse=True)
def _plain_install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "sitecustomize.py").write_text(SITE)
    monkeypatch.setitem(
        ENVIRONMENT,
        "PYTHONPATH",
        os.pathsep.join([str(tmp_path / "site"), str(Path(__file__).parents[2])]),
    )
    monkeypatch.setenv("DRLCTL_CACHE", str(tmp_path / "cache"))
    monkeypatch.setitem(ENVIRONMENT, "DRLCTL_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)


def output(*arguments: str) -> str:
    done = run_cli(*arguments, timeout_s=LIMIT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.live
def test_an_onnx_file_is_added_and_served(tmp_path: Path) -> None:
    body = f"first = Conv(image, same)  x = Conv(first, same)  {COLOURS}  y = MatMul(rgb, order)"
    file = write(
        tmp_path,
        f"(float[1,3,16,16] image) => (float[1,3] y) {{ {body} }}",
        same=EYE[:, :, None, None],
        order=EYE[::-1],
    )
    images = paint(tmp_path, blue="blue", green="lime", red="red")
    added = json.loads(
        output("models", "add", str(file), "--data", images, "--preprocess", "imagenet", "--json")
    )
    assert list(added["variants"]) == ["fp32"]
    assert added["variants"]["fp32"]["accuracy"] == [1.0]
    assert "no layer gains time" in output("models", "show", "net")
    assert added["version"] in output("models", "list", "--wide")
    with up(tmp_path, "calm", "net"):
        response = json.loads(output("infer", f"{images}/red/0.png", "--deadline", "30s", "--json"))

    assert (response["prediction"], response["exact"], response["produced_by"]) == (
        "red",
        True,
        "full model",
    )


@pytest.mark.live
def test_a_machine_joins_without_the_extra_site(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(ENVIRONMENT, "DRLCTL_MODELS", str(tmp_path / "models"))
    file = write(
        tmp_path,
        f"(float[1,3,16,16] x) => (float[1,3] y) {{ {COLOURS}  y = MatMul(rgb, order) }}",
        order=EYE[::-1],
    )
    images = paint(tmp_path, blue="blue", green="lime", red="red")
    output("models", "add", str(file), "--data", images, "--preprocess", "imagenet")
    own = ("--listen", free_address(), "--node-listen", free_address(), "--http", "127.0.0.1:0")
    with running(tmp_path / "edge", "init", "net", *own) as init:
        token = next(line.split()[2] for line in init.stdout if line.startswith("drlctl join "))
        (tmp_path / "site" / "sitecustomize.py").write_text(
            SITE.replace('"torch",', '"torch", "onnx", "scipy", "numba", "matplotlib",')
        )
        assert "doctor --install site" in run_cli("models", "add", str(file)).stderr
        with running(
            tmp_path / "pi",
            "join",
            token,
            "--name",
            "pi",
            "--listen",
            free_address(),
            "--http",
            "127.0.0.1:0",
        ) as device:
            assert "ready" in device.stdout.readline(), (tmp_path / "pi" / "log").read_text()
            for command, text in (
                (("infer", f"{images}/red/0.png", "--deadline", "30s"), "red"),
                (("status",), "pi"),
                (("doctor",), "site"),
            ):
                done = run_cli(*command, env=environment(tmp_path / "pi"))
                assert text in done.stdout, done.stderr


@pytest.mark.live
def test_another_model_is_served_as_a_variant(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    monkeypatch.setitem(ENVIRONMENT, "DRLCTL_MODELS", str(tmp_path / "models"))
    images = colours(tmp_path)
    add_from_text(
        tmp_path,
        "coarse",
        f"{SIGNATURE.replace('16', '8')} {{ {BODY} }}",
        images,
        HALF_BLIND,
        **PLAIN,
    )
    large = write(tmp_path, f"{SIGNATURE} {{ {BODY} }}", order=EYE[::-1])
    assert "* small" in output(
        "models",
        "add",
        str(large),
        "--data",
        images,
        "--preprocess",
        "imagenet",
        "--variant",
        "small=coarse",
        "--name",
        "colours",
    )
    red = Path(images, "test", "red", "0.png")
    with up(tmp_path, "calm", "colours"), Client() as client:
        for cuts in ("d0-e0", "d1-e1", "d0-e0 jpeg75"):
            small = client.infer(red, decision=f"small x0 {cuts}", deadline_s=30)
            assert (small.prediction, small.exact) == ("blue", False)
        chosen = client.infer(red, deadline_s=30)

    assert (chosen.prediction, chosen.exact) == ("red", True)
    assert chosen.outcome.decided_by == "policy"


@pytest.mark.parametrize(
    "arguments",
    [
        ("add", "mine:network", "--input", "1x3"),
        ("build", "digits-cnn"),
        ("build", "resnet", "--data", "digits"),
        ("split", "resnet"),
    ],
    ids=" ".join,
)
def test_a_pytorch_network_names_the_missing_extra(arguments: tuple[str, ...]) -> None:
    done = run_cli("models", *arguments)
    assert done.returncode == MissingExtra.exit_code
    assert any(line.startswith("error: ") for line in done.stderr.splitlines())
    assert "doctor --install train" in done.stderr
    assert "Traceback" not in done.stderr


def test_every_shipped_scenario_is_simulated_without_its_model(tmp_path: Path) -> None:
    """A scenario with a training job is left out, because only a live run can measure that."""
    names = [
        name
        for name in list_shipped_scenarios()
        if load_scenario(name).job is None and name != "local"
    ]  # its real links need a profile
    code = """
import sys
import gymnasium
import drlctl
from drlctl.envs.scenario import load_scenario
from drlctl.experiments.profiles.files import find_pair

for name in sys.argv[1:]:
    assert find_pair(load_scenario(name)) is not None  # as `train` and `evaluate` find the profile
    env = gymnasium.make("drlctl/OffloadSim-v2", scenario=name)
    env.reset(seed=0)
    env.step(env.action_space.sample())
"""
    done = subprocess.run(
        [sys.executable, "-c", code, *names],
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    for scenario in ("congested", "grocery"):
        assert "greedy" in output(
            "evaluate",
            scenario,
            "--simulated",
            "--episodes",
            "2",
            "--policy",
            "greedy",
            "--reference",
            "greedy",
        )
    assert not (tmp_path / "cache" / "models").exists()
