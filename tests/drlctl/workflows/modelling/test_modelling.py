"""Tests of `drlctl models add | build | compress` with a user's own network and data."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from tests.support.live.cli import RunHere
from tests.support.models.dataset_writers import write_folder
from tests.support.models.small_networks import stripes

NETWORK = """
from torch import nn

def plain(channels=3, num_classes=10, width=1.0):
    a, b = round(8 * width), round(16 * width)
    first = nn.Sequential(nn.Conv2d(channels, a, 3, 1, 1), nn.BatchNorm2d(a), nn.ReLU())
    second = nn.Sequential(nn.Conv2d(a, b, 3, 2, 1), nn.BatchNorm2d(b), nn.ReLU())
    third = nn.Sequential(nn.Conv2d(b, b, 3, 1, 1), nn.BatchNorm2d(b), nn.ReLU())
    head = [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(b, num_classes)]
    return nn.Sequential(first, second, third, *head)
"""

# torch exports networks, which takes seconds, or minutes on a busy host.
pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def elsewhere(tmp_path: Path) -> dict[str, str]:
    """A folder with a user's module and images, and the environment for a separate cache."""
    (tmp_path / "own_networks.py").write_text(NETWORK)
    (tmp_path / "stripes").mkdir()
    part = stripes(200, 1)
    write_folder(tmp_path / "stripes", "train", part.images[:, 0, 0], part.labels.astype(np.uint8))
    return {
        "PYTHONPATH": str(Path(__file__).parents[4]),
        "DRLCTL_CACHE": str(tmp_path / "cache"),
        "PYTHONWARNINGS": "default",
    }


@pytest.mark.long
def test_own_network_gets_exits_and_is_compressed(
    elsewhere: dict[str, str], tmp_path: Path, run_here: RunHere, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A user's network can be built with exits, and later gets another variant by its name."""
    monkeypatch.setattr("drlctl.runtime.models.building.memory_use.NUM_LOADS", 1)
    own = ("own_networks:plain", "--data", "stripes", "--name", "mine")
    done = run_here(
        "models", "build", *own, "--exits", "1", "--epochs", "4", env=elsewhere, cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr
    assert "training" in done.stderr
    assert "with the first confident exit: accuracy" in done.stdout
    done = run_here(
        "models", "compress", "mine", "--variant", "pruned", "--json", env=elsewhere, cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr
    before, after = (json.loads(done.stdout)[key] for key in ("before", "after"))
    figures = before["variants"]["fp32"]
    assert (
        len(figures["accuracy"])
        == len(before["exit_ends"])
        == len(figures["confidence"]["shares"])
        == 2
    )
    assert sum(figures["confidence"]["shares"]) == pytest.approx(1)
    assert after["variants"]["fp32"]["accuracy"] == figures["accuracy"]
    assert after["variants"]["pruned"]["flops"] <= figures["flops"] / 2
    assert after["variants"]["pruned"]["loaded_bytes"] > 0
    shown = run_here("models", "show", "mine", env=elsewhere, cwd=tmp_path)
    assert (shown.returncode, "variant pruned" in shown.stdout) == (0, True)
    assert "mine" in run_here("models", "list", env=elsewhere, cwd=tmp_path).stdout


@pytest.mark.long
def test_edited_code_does_not_slip_into_a_compressed_model(
    elsewhere: dict[str, str], tmp_path: Path, run_here: RunHere, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The edit is in a library that the network imports. The model stays as it was."""
    own = ("own_networks:plain", "--data", "stripes", "--name", "mine", "--epochs", "1")
    built = json.loads(
        run_here("models", "build", *own, "--json", env=elsewhere, cwd=tmp_path).stdout
    )
    monkeypatch.setattr("torch.nn.ReLU.forward", lambda self, values: values.tanh())
    done = run_here("models", "compress", "mine", "--variant", "fp16", env=elsewhere, cwd=tmp_path)
    assert "gives other outputs than when it was built" in done.stderr
    assert (
        json.loads(
            run_here("models", "show", "mine", "--json", env=elsewhere, cwd=tmp_path).stdout
        )["directory"]
        == built["directory"]
    )


@pytest.mark.slow
def test_trained_network_is_added_by_one_command(
    elsewhere: dict[str, str], tmp_path: Path, run_here: RunHere
) -> None:
    """The network is built without training, and is a model like any other."""
    done = run_here(
        "models",
        "add",
        "own_networks:plain",
        "--input",
        "1x3x12x12",
        "--json",
        env=elsewhere,
        cwd=tmp_path,
    )
    assert done.returncode == 0, done.stderr
    assert list(json.loads(done.stdout)["variants"]) == ["fp32"]
    assert (
        "training  none" in run_here("models", "show", "plain", env=elsewhere, cwd=tmp_path).stdout
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (("add", "nowhere.onnx"), 78, "there is no ONNX file 'nowhere.onnx'"),
        (("add", "own_networks:plain"), 78, "the input is unknown"),
        (("build", "own_networks:plain"), 78, "give --data"),
        (("build", "own_networks:plain", "--data", "nowhere"), 65, "no data set 'nowhere'"),
        (("build", "nothing", "--data", "stripes"), 78, "unknown architecture 'nothing'"),
        (
            ("build", "resnet", "--data", "stripes", "--variants", "fp8"),
            78,
            "unknown variant 'fp8'",
        ),
        (("build", "resnet", "--data", "stripes", "--name", "../x"), 78, "a model's name"),
        (("build", "resnet", "--exits", "1", "--data", "stripes"), 65, "already has early exits"),
        (("compress", "resnet", "--variant", "pruned"), 78, "is not trained"),
    ],
)
def test_what_cannot_be_built_is_explained(
    *,
    arguments: tuple[str, ...],
    code: int,
    message: str,
    elsewhere: dict[str, str],
    tmp_path: Path,
    run_here: RunHere,
) -> None:
    """An error gives one message with the reason, and nothing on stdout."""
    done = run_here("models", *arguments, env=elsewhere, cwd=tmp_path)
    assert (done.returncode, done.stdout) == (code, "")
    assert message in done.stderr
    assert "Traceback" not in done.stderr
