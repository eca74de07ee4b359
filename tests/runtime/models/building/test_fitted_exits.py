"""Tests of exits that are fitted to a network's own predictions."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnxruntime as ort
import pytest
import torch
from msgspec.structs import replace
from PIL import Image
from torch import nn

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.building.builder import plan_ordered_exits
from drlctl.runtime.models.learn.exits import add_exits
from drlctl.runtime.models.learn.export import Untraceable, export_graph
from drlctl.runtime.models.networks.pixels import PixelInput
from drlctl.runtime.models.spec.zoo import ZOO
from tests.support.models.evidence import (
    BLUE,
    RED,
    TRUNK,
    TRUNK_WEIGHTS,
    add_with_images,
    draw_noise,
)
from tests.support.models.graphs import run_each
from tests.support.models.onnx_files import add, write
from tests.support.models.small_networks import SIDE, stripes
from tests.support.models.stages import stage

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("_no_image_codecs")]


class Patches(nn.Module):
    """A small vision transformer, whose forward pass checks the size of the image, as those of
    other packages do.
    """

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Conv2d(1, 16, 4, 4)
        layer = nn.TransformerEncoderLayer(16, 2, 32, dropout=0.0, batch_first=True)
        self.encode = nn.TransformerEncoder(layer, 3, enable_nested_tensor=False)
        self.classify = nn.Linear(16, 3)

    def forward(self, image: torch.Tensor) -> torch.Tensor:
        """float32 [N, 1, H, W] -> logits [N, 3]"""
        if image.shape[2] != SIDE:
            raise ValueError(f"expected images with {SIDE} rows, got {image.shape[2]}")
        logits: torch.Tensor = self.classify(
            self.encode(self.embed(image).flatten(2).transpose(1, 2)).mean(1)
        )
        return logits


@pytest.mark.long
def test_ordered_exits_of_a_network_that_cannot_be_traced() -> None:
    torch.manual_seed(0)
    network, train, test = PixelInput(Patches()).eval(), stripes(120, 1), stripes(60, 2)
    example = torch.from_numpy(train.images[0])
    with pytest.raises(Untraceable):
        add_exits(network, example, count=2)

    with torch.no_grad():
        (last,) = (module.classify for module in network.modules() if isinstance(module, Patches))
        last.bias -= network(torch.from_numpy(train.images[:, 0])).mean(0)
        expected = network(torch.from_numpy(test.images[:, 0])).numpy()

    assert np.bincount(expected.argmax(1)).max() < 40
    plain = stage(export_graph(network, example), examples=train.inputs(0))
    exits = plan_ordered_exits(
        replace(ZOO["digits-cnn"], num_exits=2), plain, {"train": train, "test": test}
    )
    assert exits is not None
    graph = exits.fitter.add_exits(plain, exits.cuts)
    *early, last = (
        run_each(graph.extract(0, end, exit), test.list_inputs())
        for exit, end in enumerate(graph.exit_ends)
    )
    np.testing.assert_allclose(last, expected, rtol=0, atol=1e-5)
    assert [(each.argmax(1) == expected.argmax(1)).mean() > 0.75 for each in early] == [True, True]
    with pytest.raises(InvalidConfig, match="has places for 1"):
        plan_ordered_exits(
            replace(ZOO["digits-cnn"], num_exits=30), plain, {"train": train, "test": test}
        )


def add_lamps(
    folder: Path, tail: str, size: int, images: list[np.ndarray], **weights: object
) -> Engine:
    file = write(
        folder,
        f"(float[N,3,16,16] x) => (float[N,{size}] y) {{ {TRUNK} {tail} }}",
        **TRUNK_WEIGHTS,
        **weights,
    )
    return add_with_images(file, images, classes=("red", "blue"), prediction_type="class")


@pytest.mark.usefixtures("_small_layers_gain_time")
@pytest.mark.parametrize(
    ("last", "size"),
    [
        ("Sigmoid", 1),
        *(
            pytest.param(*case, marks=pytest.mark.long)
            for case in [("Identity", 2), ("Softmax", 2), ("Identity", 1)]
        ),
    ],
)
def test_an_easy_task_gets_an_exit_with_the_meaning_of_the_file(
    tmp_path: Path, last: str, size: int
) -> None:
    tail = (
        "pooled = GlobalAveragePool(maps)  flat = Flatten(pooled)  z = MatMul(flat, head)  y ="
        f" {last}(z)"
    )
    head = np.float32([[40, -40], [-40, 40], [0, 0]])[:, -size:]
    engine = add_lamps(
        tmp_path,
        tail,
        size,
        [draw_noise(seed, (RED, BLUE)[seed % 2]) for seed in range(450)],
        head=head,
    )
    manifest = engine.manifest
    assert len(manifest.exit_ends) == 2, manifest.notes
    assert set(manifest.variants) == {"fp32", "int8"}, manifest.notes
    evidence = manifest.evidence["exit 0"]
    assert evidence.num_changed == 0
    assert 280 < evidence.num_examples <= 300, "the other 150 have fitted and calibrated the exit"
    batch = np.float32([draw_noise(1000, RED), draw_noise(1001, BLUE)]).transpose(0, 3, 1, 2) / 255
    (expected,) = ort.InferenceSession(tmp_path / "net.onnx").run(None, {"x": batch})
    assert not manifest.variants["fp32"].exit_thresholds, "a cascade takes their place"
    assert [bool(checks) for checks in manifest.variants["fp32"].checks] == [True, False]
    np.testing.assert_allclose(
        engine.run("fp32", *manifest.whole_segment, [batch])[0], expected, atol=1e-5
    )
    (early,) = engine.run("fp32", 0, manifest.exit_ends[0], 0, [batch])
    np.testing.assert_allclose(
        manifest.reading.to_probabilities(early, "class"), np.eye(2), atol=0.05
    )


@pytest.mark.long
def test_a_task_that_needs_the_whole_network_gets_no_exit_and_says_so(tmp_path: Path) -> None:
    """The class is the brighter half of the image, which pooling hides."""
    head = np.eye(2, dtype=np.float32)[np.arange(768) // 128 % 2]
    manifest = add_lamps(
        tmp_path,
        "flat = Flatten(maps)  y = MatMul(flat, head)",
        2,
        list(map(draw_noise, range(450))),
        head=head,
    ).manifest
    assert len(manifest.exit_ends) == 1
    assert any(note.startswith("no early exits, because only") for note in manifest.notes), (
        manifest.notes
    )


@pytest.mark.long
def test_a_lower_resolution_gets_an_exit_for_its_own_features(tmp_path: Path) -> None:
    """The class is the brightness.

    Bright images also have more grain, which only the full resolution shows.
    """
    rng = np.random.default_rng(0)
    first = rng.normal(size=(16, 3, 2, 2)).astype(np.float32)
    first -= first.mean(axis=(2, 3), keepdims=True)
    first[:2] = np.float32([1, -1])[:, None, None, None] / 12
    # Large kernels make the lower resolution clearly faster, so that it is kept.
    same = np.pad(np.eye(16, dtype=np.float32)[:, :, None, None], [(0, 0), (0, 0), (3, 3), (3, 3)])
    body = (
        "a = Conv<strides=[2,2]>(x, first)  b = Relu(a)  c = Conv(b, same)  d = Relu(c)  e ="
        " Conv(d, again)  f = Relu(e)"
    )
    tail = "pooled = GlobalAveragePool(f)  flat = Flatten(pooled)  y = MatMul(flat, head)"
    weights = {
        "first": first,
        "same": same,
        "again": 1.01 * same,
        "head": 10 * np.eye(16, 2, dtype=np.float32),
    }
    file = write(tmp_path, f"(float[1,3,64,64] x) => (float[1,2] y) {{ {body} {tail} }}", **weights)
    (sample := tmp_path / "sample").mkdir()
    for number in range(450):
        level, grain = ((170, 30), (60, 20))[number % 2]
        pixels = rng.normal(level + rng.uniform(-20, 20), grain, (64, 64, 3))
        Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(sample / f"{number}.png")

    engine = add(
        file,
        samples=str(sample),
        variants=("fp32", "fp32-32"),
        colours="rgb",
        mean=(0.45,),
        std=(0.25,),
    )
    variants = engine.manifest.variants
    assert engine.manifest.evidence["fp32-32, exit 0"].agreement > 0.95
    assert variants["fp32-32"].weights == variants["fp32"].weights
