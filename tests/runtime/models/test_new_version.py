"""Tests of new versions of a model from the weights of a training job."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from PIL import Image
from safetensors.torch import save_file
from torch import nn

from drlctl.runtime.artifacts.examples import Examples, load_examples
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import InvalidModel
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import TensorSpec
from drlctl.runtime.models.added.fitted_spec import make_fitted_spec
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.added.training_spec import make_spec
from drlctl.runtime.models.build import build_own, build_version, ensure_model
from drlctl.runtime.models.building.fitted_labels import AGREEMENT, renumber_labels
from drlctl.runtime.models.learn.train import use_seed
from drlctl.runtime.models.learn.transfer import resize_heads
from drlctl.runtime.models.registry import register
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.models.spec.zoo import ModelSpec

COLOURS = {"blue": (20, 30, 200), "green": (20, 190, 40), "red": (210, 30, 30)}
FACTORY = f"{__name__}:Colours"
SHAPE = (1, 3, 8, 8)
PLAIN = Settings(colours="rgb", scale=1 / 255, mean=(0.0, 0.0, 0.0), std=(1.0, 1.0, 1.0))


class Colours(nn.Module):
    """Three convolutions and a linear layer."""

    def __init__(self, num_outputs: int = 3) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            *(layer for _ in range(3) for layer in (nn.Conv2d(3, 3, 1), nn.ReLU()))
        )
        self.last = nn.Linear(3, num_outputs)

    def forward(self, image: torch.Tensor) -> torch.Tensor:
        """float32 [N, 3, H, W] -> logits [N, num_outputs]"""
        logits: torch.Tensor = self.last(self.layers(image).mean((2, 3)))
        return logits


def reading(channels: list[list[float]], path: Path) -> Colours:
    """The network whose logits are these sums of the mean red, green and blue.

    Its state dict is saved at `path`.
    """
    network = Colours(len(channels))
    state = {name: torch.zeros_like(value) for name, value in network.state_dict().items()}
    state |= {f"layers.{number}.weight": torch.eye(3).reshape(3, 3, 1, 1) for number in (0, 2, 4)}
    state["last.weight"] = torch.tensor(channels)
    network.load_state_dict(state)
    save_file(state, path)
    return network.eval()


@pytest.fixture
def images(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Noisy images in one folder per colour. Models are added to an empty registry."""
    monkeypatch.setenv("DRLCTL_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    rng = np.random.default_rng(0)
    for name, colour in COLOURS.items():
        folder = tmp_path / "images" / name
        folder.mkdir(parents=True)
        for number in range(30):
            Image.fromarray(np.uint8(np.clip(colour + rng.normal(0, 20, (8, 8, 3)), 0, 255))).save(
                folder / f"{number}.png"
            )
    return tmp_path / "images"


def assert_predictions_like(network: nn.Module, folder: Path) -> None:
    """The last exit of the built model gives the logits of plain PyTorch."""
    manifest = load_manifest(folder)
    image = load_examples(folder, "test").inputs(0)[0]
    (served,) = Engine(folder).run(
        "fp32", 0, manifest.num_stages, len(manifest.exit_ends) - 1, [image]
    )
    with torch.no_grad():
        np.testing.assert_allclose(served, network(torch.tensor(image) / 255).numpy(), atol=1e-5)


@pytest.mark.long
def test_an_added_model_gets_other_classes(images: Path, tmp_path: Path) -> None:
    """The version has the job's classes and answers like its network.

    The name points to it only once it is registered.
    """
    reading([[0, 0, 1], [0, 1, 0], [1, 0, 0.0]], tmp_path / "old.safetensors")
    options = ModelOptions(
        data=str(images),
        weights=str(tmp_path / "old.safetensors"),
        shape=SHAPE,
        settings=PLAIN,
        variants=("fp32",),
    )
    old = build_own(add_spec(FACTORY, options))
    network = reading([[0, 1, 1], [1, 0, 0.0]], tmp_path / "new.safetensors")
    version = build_version("Colours", tmp_path / "new.safetensors", ("cold", "warm"))
    manifest = load_manifest(version.folder)
    assert (manifest.model, manifest.classes, manifest.own_outputs[0].shape) == (
        "Colours",
        ("cold", "warm"),
        (1, 2),
    )
    assert AGREEMENT in manifest.notes
    assert_predictions_like(network, version.folder)
    assert ensure_model("Colours") == old
    register(version.spec, folder=version.folder)
    assert ensure_model("Colours") == version.folder


@pytest.mark.long
def test_a_built_model_keeps_its_exits_and_variants(images: Path, tmp_path: Path) -> None:
    """The job's weights are served unchanged.

    The added exit and the robust variant learn the job's numbers of the classes.
    """
    reading([[0, 0, 1], [0, 1, 0], [1, 0, 0.0]], tmp_path / "old.safetensors")
    options = ModelOptions(
        name="built",
        data=str(images),
        weights=str(tmp_path / "old.safetensors"),
        shape=SHAPE,
        settings=PLAIN,
        variants=("fp32", "robust"),
        num_exits=1,
        epochs=30,
    )
    spec = make_spec(FACTORY, options)
    register(replace(spec, fit=replace(spec.fit, new_layers_factor=200.0)))
    network = reading([[9, 0, 0], [0, 0, 0], [0, 0, 9], [0, 9, 0.0]], tmp_path / "new.safetensors")
    version = build_version(
        "built", tmp_path / "new.safetensors", ("red", "black", "blue", "green")
    )
    manifest = load_manifest(version.folder)
    assert (len(manifest.exit_ends), set(manifest.variants)) == (2, {"fp32", "robust"})
    assert AGREEMENT not in manifest.notes
    assert min(min(variant.accuracy["test"]) for variant in manifest.variants.values()) > 0.9
    assert_predictions_like(network, version.folder)


def test_labels_follow_the_names_of_their_classes() -> None:
    """A class without examples may be missing among the new ones, but no other."""
    splits = {"test": Examples(images=np.zeros((3, 1, 1)), labels=np.array([2, 0, 2]))}
    same = renumber_labels(splits, ("a", "b", "c"), ("c", "x", "a"))
    assert same is not None
    assert same["test"].labels.tolist() == [0, 2, 0]
    assert renumber_labels(splits, ("a", "b", "c"), ("a", "b")) is None


def test_only_layers_of_logits_are_resized() -> None:
    """The state dict of a network with other classes loads, and one with another hidden layer still
    fails.
    """

    def network(num_hidden: int, num_classes: int) -> nn.Module:
        with use_seed(0):
            return nn.Sequential(
                nn.Linear(4, num_hidden), nn.Linear(num_hidden, num_classes, bias=False)
            )

    resized = network(8, 10)
    resize_heads(resized, network(8, 5).state_dict(), 5)
    resized.load_state_dict(network(8, 5).state_dict())
    resize_heads(resized, network(6, 5).state_dict(), 5)
    with pytest.raises(RuntimeError, match="size mismatch"):
        resized.load_state_dict(network(6, 5).state_dict())


def test_an_onnx_file_takes_no_weights() -> None:
    """The error says how to add the network instead."""
    spec = ModelSpec(
        name="file",
        graph="file.onnx",
        input=TensorSpec(shape=SHAPE, dtype="float32"),
        variants=("fp32",),
    )
    with pytest.raises(InvalidModel, match="add its PyTorch network"):
        make_fitted_spec(spec, Path("new.safetensors"), ("a", "b"))
