"""Tests of building models from a user's network and data, in all variants."""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
import pytest
from torch import nn

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.errors import InvalidConfig, InvalidDataset, InvalidModel
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.added.training_spec import make_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions, add_variant
from drlctl.runtime.models.spec.zoo import ZOO, FitSpec, ModelSpec
from tests.support.models.dataset_writers import write_folder
from tests.support.models.small_networks import Skip, stripes

FACTORY = f"{__name__}:skipping"
VARIANTS = ("fp32", "lowres", "pruned+int8", "slim")

# torch exports four networks, which takes seconds, or minutes on a busy host.
pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def skipping(channels: int = 1, num_classes: int = 3, width: float = 1.0) -> nn.Module:
    """A user's residual network with one exit."""
    a, b = round(16 * width), round(32 * width)
    stem = nn.Sequential(nn.Conv2d(channels, a, 3, 1, 1, bias=False), nn.BatchNorm2d(a), nn.ReLU())
    down = nn.Sequential(nn.Conv2d(a, b, 3, 2, 1, bias=False), nn.BatchNorm2d(b), nn.ReLU())
    return nn.Sequential(
        stem,
        Skip(a),
        down,
        Skip(b),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(b, num_classes),
    )


def no_width(num_classes: int = 3) -> nn.Module:
    """A network without a width parameter."""
    return skipping(num_classes=num_classes)


def two_classes() -> nn.Module:
    """A network with only two classes."""
    return skipping(num_classes=2)


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Images of stripes as IDX files."""
    folder = tmp_path_factory.mktemp("stripes")
    for prefix, part in (("train", stripes(300, 1)), ("test", stripes(90, 2))):
        write_folder(folder, prefix, part.images[:, 0, 0], part.labels.astype(np.uint8))
    return folder


@pytest.fixture(scope="module")
def spec(data: Path) -> ModelSpec:
    """The network with one early exit in all variants, and short training."""
    options = ModelOptions(data=str(data), name="own", num_exits=1, variants=VARIANTS)
    fit = FitSpec(epochs=3, batch_size=20, learning_rate=0.02, max_shift_pixels=0)
    return msgspec.structs.replace(make_spec(FACTORY, options), fit=fit)


@pytest.fixture(scope="module")
def directory(spec: ModelSpec, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The built model."""
    return build_spec(spec, tmp_path_factory.mktemp("cache"))


def test_specification_follows_from_the_data(data: Path, spec: ModelSpec) -> None:
    """Input shape, classes and the default name follow from the data."""
    assert (spec.input.shape, spec.input.dtype, spec.scale_pixels) == (
        (1, 1, 12, 12),
        "uint8",
        True,
    )
    assert spec.arguments == {"channels": 1, "num_classes": 3}
    assert spec.dataset == str(data)
    assert len(spec.data_sha256) == 64
    assert not make_spec("resnet", ModelOptions(data=str(data), name="grocery")).is_shipped
    assert spec.exit_weights == (0.5, 1.0)
    assert make_spec("resnet", ModelOptions(data=str(data))).name == f"resnet@{data.name}"
    chain = make_spec("digits-cnn", ModelOptions(data=str(data), epochs=2))
    assert (chain.arguments["num_classes"], chain.scale_pixels, chain.fit.epochs) == (3, False, 2)


def test_every_variant_keeps_stages_and_exits(directory: Path) -> None:
    """All variants have the same cuts and exits, and compressed ones have fewer FLOPs."""
    engine = Engine(directory)
    infos = engine.manifest.variants
    assert tuple(infos) == VARIANTS
    assert len({(len(info.cuts), info.outputs) for info in infos.values()}) == 1
    assert {info.cuts[0] for info in infos.values()} == {infos["fp32"].cuts[0]}
    assert infos["pruned+int8"].flops <= infos["fp32"].flops / 2
    assert infos["slim"].flops <= infos["fp32"].flops / 4
    assert (
        infos["slim"].num_parameters
        < infos["fp32"].num_parameters
        == infos["lowres"].num_parameters
    )
    assert min(info.accuracy["test"][-1] for info in infos.values()) > 0.9
    assert all(info.stored_bytes > 0 and len(info.exit_thresholds) == 1 for info in infos.values())


@pytest.mark.parametrize("variant", VARIANTS)
def test_every_variant_splits_transparently(directory: Path, variant: str) -> None:
    """For every variant, the two parts of each cut compute the same as the whole."""
    engine = Engine(directory)
    image = load_examples(directory, "test").images[0]
    for exit, end in enumerate(engine.manifest.exit_ends):
        (whole,) = engine.run(variant, 0, end, exit, [image])
        for cut in range(1, end + 1):
            (parts,) = engine.run(
                variant, cut, end, exit, engine.run(variant, 0, cut, None, [image])
            )
            np.testing.assert_allclose(parts, whole, rtol=1e-4, atol=1e-4)


def test_another_variant_takes_the_weights_that_are_there(
    directory: Path, spec: ModelSpec, tmp_path: Path
) -> None:
    """Adding a variant does not train the network again."""
    first = msgspec.structs.replace(spec, name="first", variants=("fp32",))
    phases: list[str] = []
    again = build_spec(
        first, tmp_path, lambda phase, share: phases.append(phase), earlier=directory
    )
    assert not any("training" in phase for phase in phases)
    hashes = [
        {path.name: path.read_bytes() for path in (each / "fp32").iterdir()}
        for each in (again, directory)
    ]
    assert hashes[0] == hashes[1]
    added = add_variant(first, "pruned", 0.3)
    assert (added.variants, added.flops_shares, added.name) == (
        ("fp32", "pruned"),
        {"pruned": 0.3},
        "first",
    )


def test_changed_data_are_noticed(data: Path, tmp_path: Path) -> None:
    """A specification is refused after its data have changed."""
    part = stripes(300, 1)
    write_folder(tmp_path, "train", part.images[:, 0, 0], part.labels.astype(np.uint8))
    spec = make_spec(FACTORY, ModelOptions(data=str(tmp_path), name="own"))
    part = stripes(300, 4)
    write_folder(tmp_path, "train", part.images[:, 0, 0], part.labels.astype(np.uint8))
    with pytest.raises(InvalidDataset, match="has changed since 'own' was built"):
        build_spec(spec, tmp_path / "cache")

    assert (
        make_spec(FACTORY, ModelOptions(data=str(tmp_path), name="own")).data_sha256
        != spec.data_sha256
    )


@pytest.mark.parametrize(
    ("target", "options", "message"),
    [
        (f"{__name__}:no_width", ModelOptions(variants=("slim",)), "a parameter `width`"),
        (f"{__name__}:two_classes", ModelOptions(), r"must return logits of shape \(1, 3\)"),
        ("resnet", ModelOptions(num_exits=1), "already has early exits"),
        (f"{__name__}:skipping", ModelOptions(num_exits=30), "cannot add 30 exits"),
        ("generator", ModelOptions(), "generator"),
    ],
)
def test_what_cannot_be_is_refused_before_training(
    target: str, options: ModelOptions, message: str, data: Path, tmp_path: Path
) -> None:
    """A network that does not match the data or the options is refused before training."""
    spec = make_spec(target, msgspec.structs.replace(options, data=str(data), name="own"))
    phases: list[str] = []
    with pytest.raises((InvalidConfig, InvalidModel), match=message):
        build_spec(spec, tmp_path, lambda phase, share: phases.append(phase))
    assert phases == []


def test_models_without_data_are_not_compressed() -> None:
    """A model without data cannot be compressed."""
    with pytest.raises(InvalidConfig, match="is not trained"):
        add_variant(ZOO["resnet"], "pruned", 0.5)
    assert add_variant(ZOO["digits-cnn"], "pruned+int8", None).name == "digits-cnn-pruned+int8"
