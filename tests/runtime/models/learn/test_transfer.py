"""Transfer learning: a trained network gets a new head, and its first layers are frozen."""

from __future__ import annotations

import copy
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import InvalidConfig, InvalidModel
from drlctl.runtime.media.images import ImageSpec
from drlctl.runtime.models.added.training_spec import make_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.learn.exits import add_exits
from drlctl.runtime.models.learn.train import use_seed
from drlctl.runtime.models.learn.trained_network import ListedLogits
from drlctl.runtime.models.learn.transfer import (
    FrozenLayers,
    freeze_start,
    replace_head,
    split_frozen,
)
from drlctl.runtime.models.networks.pixels import Normalised, PixelInput
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.zoo import FitSpec
from tests.support.models.pretrained import FACTORY, pretrained
from tests.support.models.small_networks import (
    Residual,
    exit_accuracies,
    image,
    stripes,
    train_seeded,
)

SIDE = 16
FIT = FitSpec(epochs=4, batch_size=20, learning_rate=0.02, max_shift_pixels=1)


def frozen_names(network: nn.Module) -> set[str]:
    """Names of the submodules without a trained parameter."""
    return {
        name
        for name, module in network.named_children()
        if not any(parameter.requires_grad for parameter in module.parameters())
    }


@pytest.mark.parametrize(
    ("share", "expected"),
    [
        (0.0, set()),
        (0.3, {"stem", "first"}),
        (1.0, {"stem", "first", "down", "second", "classify"}),
    ],
)
def test_first_share_of_the_work_is_frozen(share: float, expected: set[str]) -> None:
    """Layers are frozen in the order in which they run."""
    network = Residual().eval()
    freeze_start(network, image(), share)
    assert frozen_names(network) == expected


def test_new_head_has_the_classes_of_the_data() -> None:
    """Only the last layer is replaced, whether it is linear or a convolution."""
    network = Residual()
    stem = network.stem
    replace_head(network.eval(), image(), 5)
    assert network(image()).shape == (1, 5)
    assert network.stem is stem
    convolutions = nn.Sequential(
        nn.Conv2d(1, 4, 3), nn.ReLU(), nn.Conv2d(4, 9, 1), nn.AdaptiveAvgPool2d(1), nn.Flatten()
    )
    replace_head(convolutions, image().to(torch.float32), 5)
    assert convolutions(image().to(torch.float32)).shape == (1, 5)


def test_network_without_logits_is_refused() -> None:
    """A network that returns feature maps has no head."""
    with pytest.raises(InvalidModel, match="must return the logits"):
        replace_head(nn.Conv2d(1, 4, 3), image().to(torch.float32), 5)


@pytest.mark.long
@pytest.mark.parametrize("num_exits", [0, 2])
def test_training_of_the_other_layers(num_exits: int) -> None:
    """The frozen layers run in ONNX Runtime: outputs are the same, exits before and after the
    border learn, and frozen layers stay.
    """
    with use_seed(0):
        network: nn.Module = Residual()
        train_seeded(ListedLogits(network), stripes(300, 3), FIT)
        freeze_start(network, image(), 0.5)
        replace_head(network, image(), 3)
        network = PixelInput(Normalised(network, ImageSpec(scale=1.0)))
        network = (
            add_exits(network, image(), count=num_exits)
            if num_exits
            else ListedLogits(network, is_tensor=True)
        )

    before = copy.deepcopy(network.eval())
    frozen, trained = split_frozen(network, image())
    assert isinstance(frozen, FrozenLayers)
    images = torch.from_numpy(stripes(5, 1).images[:, 0])
    for found, expected in zip(
        trained.eval()(images, *frozen(images)), network(images), strict=True
    ):
        torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4)

    train_seeded(network, stripes(300, 1), FIT)
    assert exit_accuracies(network, stripes(90, 2))[-1] > 0.9
    for (name, old), new in zip(before.named_parameters(), network.parameters(), strict=True):
        assert torch.equal(old, new) != new.requires_grad, name


def test_network_without_frozen_layers_is_trained_as_it_is() -> None:
    """Nothing is exported if every layer is trained."""
    network = Residual()
    assert split_frozen(network, image())[1] is network


@pytest.fixture(scope="module")
def photographs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Noisy photographs of stripes in different sizes, in nested folders of classes."""
    folder, rng = tmp_path_factory.mktemp("photographs"), np.random.default_rng(0)
    for part, num in (("train", 40), ("val", 10), ("test", 20)):
        for label, name in enumerate(("fruit/apple/red", "fruit/pear", "milk")):
            (folder / part / name).mkdir(parents=True)
            for number in range(num):
                height, width = SIDE + rng.integers(0, 6, 2)
                wave = np.where(np.arange(max(height, width)) % 8 < 4, 190.0, 60.0)
                pattern = [
                    np.tile(wave[:height, None], (1, width)),
                    np.tile(wave[:width], (height, 1)),
                    np.full((height, width), 125),
                ][label]
                pixels = (
                    (pattern[:, :, None] + rng.normal(0, 10, (height, width, 3)))
                    .clip(0, 255)
                    .astype(np.uint8)
                )
                Image.fromarray(pixels).save(folder / part / name / f"{number}.png")
    return folder


@pytest.mark.long
@pytest.mark.timeout(300)
def test_trained_network_for_new_classes(
    photographs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A network with weights learns the classes of nested folders, with an early exit, and a
    variant for images from lossy codecs.
    """
    monkeypatch.setenv("DRLCTL_CACHE", str(tmp_path))
    with use_seed(0):
        torch.save(pretrained().state_dict(), tmp_path / "weights.pt")

    options = ModelOptions(
        weights=str(tmp_path / "weights.pt"),
        shape=(1, 3, SIDE, SIDE),
        variants=("fp32", "robust"),
        num_exits=1,
        freeze=0.2,
        epochs=12,
    )
    spec = make_spec(FACTORY, msgspec.structs.replace(options, data=str(photographs)))
    assert (spec.name, spec.fit.frozen_share, spec.new_head) == (
        f"pretrained+1@{photographs.name}",
        0.2,
        True,
    )
    manifest = load_manifest(build_spec(spec, tmp_path))
    assert manifest.classes == ("fruit/apple/red", "fruit/pear", "milk")
    assert len(manifest.exit_ends) == 2
    assert min(variant.accuracy["test"][-1] for variant in manifest.variants.values()) > 0.8


@pytest.mark.slow
def test_options_of_trained_networks_need_one(photographs: Path) -> None:
    """Freezing is refused for a network that is trained from scratch."""
    with pytest.raises(InvalidConfig, match="--freeze needs --weights"):
        make_spec(FACTORY, ModelOptions(data=str(photographs), freeze=0.5))


def test_an_attention_layer_is_frozen_as_a_whole() -> None:
    network = nn.Sequential(*(nn.TransformerEncoderLayer(8, 2, 16) for _ in range(2))).eval()
    freeze_start(network, torch.zeros(4, 1, 8), 0.55)
    assert [{parameter.requires_grad for parameter in block.parameters()} for block in network] == [
        {False},
        {True},
    ]
