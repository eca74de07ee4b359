"""Tests of trained networks that a user adds: torch factories with weights, and ONNX files of other
tools.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnx
import pytest
import torch
from onnx import TensorProto, helper, numpy_helper
from PIL import Image
from torch import nn

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import DrlctlError, InvalidConfig, InvalidDataset, InvalidModel
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings

pytestmark = pytest.mark.slow

COLOURS = {"blue": (20, 30, 200), "green": (20, 190, 40), "red": (210, 30, 30)}
"""The classes in the order of the network's outputs, and their colour."""
FACTORY = f"{__name__}:Colours"
MEAN, STD = (0.5, 0.4, 0.3), (0.2, 0.25, 0.3)
FILTERS = np.float32([[0, 0, 1], [0, 1, 0], [1, 0, 0]]).reshape(3, 3, 1, 1)
"""Blue, green and red of an image."""


class Colours(nn.Module):
    """A network whose prediction is the strongest colour, once it has its weights."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Conv2d(3, 3, 1)
        self.second = nn.Conv2d(3, 3, 3, padding=1)
        self.last = nn.Linear(3, 3)

    def forward(self, image: torch.Tensor) -> torch.Tensor:
        """float32 [N, 3, H, W] -> logits [N, 3]"""
        x = torch.relu(self.second(torch.relu(self.first(image))))
        logits: torch.Tensor = self.last(x.mean((2, 3)))
        return logits


def trained() -> Colours:
    """The network with its weights."""
    network = Colours()
    middle = np.zeros((3, 3, 3, 3), np.float32)
    middle[range(3), range(3), 1, 1] = 1
    arrays = {
        "first.weight": FILTERS,
        "first.bias": np.zeros(3),
        "second.weight": middle,
        "second.bias": np.zeros(3),
    }
    arrays |= {"last.weight": np.eye(3), "last.bias": np.zeros(3)}
    network.load_state_dict(
        {name: torch.from_numpy(np.float32(array)) for name, array in arrays.items()}
    )
    return network.eval()


@pytest.fixture
def images(tmp_path: Path) -> Path:
    """Noisy images of different sizes, in one folder per class."""
    rng = np.random.default_rng(0)
    for name, colour in COLOURS.items():
        folder = tmp_path / "images" / name
        folder.mkdir(parents=True)
        for number in range(20):
            shape = (20 + number % 3, 24 + number % 5, 3)
            Image.fromarray(np.uint8(np.clip(colour + rng.normal(0, 20, shape), 0, 255))).save(
                folder / f"{number}.png"
            )
    return tmp_path / "images"


@pytest.fixture
def weights(tmp_path: Path) -> str:
    """A checkpoint as training programs write it."""
    path = tmp_path / "colours.pt"
    torch.save(
        {
            "epoch": 7,
            "state_dict": {
                f"module.{name}": value for name, value in trained().state_dict().items()
            },
        },
        path,
    )
    return str(path)


def options(images: Path, **changes: object) -> ModelOptions:
    """Options for the labelled images."""
    settings = {"colours": "rgb", "mean": MEAN, "std": STD} | {
        name: changes.pop(name) for name in Settings.__struct_fields__ if name in changes
    }
    return ModelOptions(
        **(
            {"data": str(images), "shape": (1, 3, 16, 16), "settings": Settings(**settings)}
            | changes
        )
    )


@pytest.mark.usefixtures("_small_layers_gain_time")
def test_trained_factory_is_evaluated_and_quantised(
    images: Path, weights: str, tmp_path: Path
) -> None:
    """Nothing is trained, images are prepared as specified, and both variants are right."""
    spec = add_spec(FACTORY, options(images, weights=weights))
    directory = build_spec(spec, tmp_path)
    manifest = load_manifest(directory)
    assert manifest.classes == tuple(COLOURS)
    assert {name: info.accuracy["test"] for name, info in manifest.variants.items()} == {
        "fp32": (1.0,),
        "int8": (1.0,),
    }
    image = load_examples(directory, "test").images[0]
    assert (image.shape, image.dtype) == ((1, 3, 16, 16), np.uint8)
    normalised = (image / 255 - np.reshape(MEAN, (1, 3, 1, 1))) / np.reshape(STD, (1, 3, 1, 1))
    (logits,) = Engine(directory).run("fp32", 0, manifest.num_stages, 0, [image])
    np.testing.assert_allclose(
        logits, trained()(torch.from_numpy(np.float32(normalised))).detach(), atol=1e-4
    )
    assert not (directory / "trained.safetensors").exists()


def colours_graph(
    *, batch: int | str = "N", opset: int = 11, channels_last: bool = False
) -> onnx.ModelProto:
    """The same network as another tool would export it: old opset, a shape that is computed,
    weights as inputs, and a softmax.
    """
    shape = [batch, 16, 16, 3] if channels_last else [batch, 3, 16, 16]
    arrays = {
        "filters": FILTERS,
        "middle": np.eye(3, dtype=np.float32).reshape(3, 3, 1, 1),
        "last": np.eye(3, dtype=np.float32),
    }
    arrays |= {"zero": np.int64(0), "rest": np.int64([-1])}
    nodes = (
        [helper.make_node("Transpose", ["image"], ["turned"], perm=[0, 3, 1, 2])]
        if channels_last
        else []
    )
    nodes += [
        helper.make_node("Conv", ["turned" if channels_last else "image", "filters"], ["a"]),
        helper.make_node("Relu", ["a"], ["b"]),
        helper.make_node("Conv", ["b", "middle"], ["c"]),
        helper.make_node("GlobalAveragePool", ["c"], ["d"]),
        helper.make_node("Shape", ["d"], ["shape"]),
        helper.make_node("Gather", ["shape", "zero"], ["size"]),
        helper.make_node("Unsqueeze", ["size"], ["sizes"], axes=[0]),
        helper.make_node("Concat", ["sizes", "rest"], ["target"], axis=0),
        helper.make_node("Reshape", ["d", "target"], ["e"]),
        helper.make_node("MatMul", ["e", "last"], ["f"]),
        helper.make_node("Softmax", ["f"], ["prediction"], axis=1),
    ]
    tensors = [numpy_helper.from_array(array, name) for name, array in arrays.items()]
    inputs = [helper.make_tensor_value_info("image", TensorProto.FLOAT, shape)]
    inputs += [
        helper.make_tensor_value_info(tensor.name, tensor.data_type, tensor.dims)
        for tensor in tensors
    ]
    prediction = helper.make_tensor_value_info("prediction", TensorProto.FLOAT, [batch, 3])
    graph = helper.make_graph(nodes, "colours", inputs, [prediction], initializer=tensors)
    return helper.make_model(graph, opset_imports=[helper.make_opsetid("", opset)], ir_version=6)


@pytest.mark.parametrize(
    "changes",
    [{}, {"batch": 1}, {"channels_last": True}],
    ids=["any batch", "batch of one", "channels last"],
)
@pytest.mark.usefixtures("_small_layers_gain_time")
def test_onnx_files_of_other_tools(
    changes: dict[str, object], images: Path, tmp_path: Path
) -> None:
    """They are cut, quantised and right, and their outputs stay probabilities."""
    onnx.save(colours_graph(**changes), tmp_path / "colours.onnx")
    directory = build_spec(
        add_spec(str(tmp_path / "colours.onnx"), options(images, shape=())), tmp_path
    )
    manifest = load_manifest(directory)
    assert manifest.model == "colours"
    assert manifest.num_stages > 1
    assert {name: info.accuracy["test"] for name, info in manifest.variants.items()} == {
        "fp32": (1.0,),
        "int8": (1.0,),
    }
    (scores,) = Engine(directory).run(
        "fp32", 0, manifest.num_stages, 0, [load_examples(directory, "test").images[0]]
    )
    assert (scores.sum(), manifest.reading.scores) == (pytest.approx(1), "probabilities")


def test_external_data_must_be_in_the_folder(tmp_path: Path) -> None:
    """Weights next to the ONNX file are copied with it, and files elsewhere are refused."""
    home = tmp_path / "home"
    home.mkdir()
    onnx.save(
        colours_graph(),
        home / "a.onnx",
        save_as_external_data=True,
        location="a.data",
        size_threshold=0,
    )
    spec = add_spec(str(home / "a.onnx"), ModelOptions())
    (home / "a.data").rename(tmp_path / "a.data")
    assert load_manifest(build_spec(spec, tmp_path)).variants["fp32"].accuracy == {}
    model = onnx.load(home / "a.onnx", load_external_data=False)
    for tensor in model.graph.initializer:
        for entry in tensor.external_data:
            entry.value = "../a.data" if entry.key == "location" else entry.value

    onnx.save(model, home / "b.onnx")
    with pytest.raises(InvalidModel, match="not inside its folder"):
        add_spec(str(home / "b.onnx"), ModelOptions())


def test_one_example_is_enough_for_cuts_and_times(tmp_path: Path) -> None:
    """A network for something else than images gets an example of its input."""
    onnx.save(colours_graph(), tmp_path / "colours.onnx")
    np.save(tmp_path / "one.npy", np.full((1, 3, 16, 16), 0.5, np.float32))
    directory = build_spec(
        add_spec(str(tmp_path / "colours.onnx"), ModelOptions(example=str(tmp_path / "one.npy"))),
        tmp_path,
    )
    info = load_manifest(directory).variants["fp32"]
    assert (info.cuts[0][0].dtype, info.accuracy) == ("float32", {})
    saved = load_examples(directory, "test").array
    assert saved.shape == (1, 1, 3, 16, 16)
    assert 0.5 not in saved


@pytest.mark.parametrize(
    ("changes", "error", "message"),
    [
        ({"samples": "elsewhere"}, InvalidConfig, "exclude each other"),
        ({"data": ""}, InvalidConfig, "variants that are trained need"),
        ({"data": "", "epochs": 3}, InvalidConfig, "--epochs needs labelled images"),
        ({"mean": (0.5, 0.4)}, InvalidConfig, "mean and std"),
        ({"shape": (1, 10)}, InvalidConfig, "a network for images"),
        ({"weights": __file__}, InvalidModel, "cannot read weights"),
    ],
)
def test_wrong_options_are_explained(
    changes: dict[str, object], error: type[DrlctlError], message: str, images: Path
) -> None:
    """Errors come before anything is built."""
    with pytest.raises(error, match=message):
        add_spec(FACTORY, options(images, variants=("fp32", "pruned"), **changes))


def test_classes_must_be_among_the_networks(images: Path, weights: str, tmp_path: Path) -> None:
    """A network with other outputs than the data has classes is refused, with the way out."""
    (images / "red").rename(tmp_path / "red")
    with pytest.raises(InvalidModel, match="--classes"):
        build_spec(add_spec(FACTORY, options(images, weights=weights)), tmp_path)
    named = add_spec(FACTORY, options(images, weights=weights, classes=tuple(COLOURS)))
    assert load_manifest(build_spec(named, tmp_path)).variants["fp32"].accuracy["test"] == (1.0,)
    with pytest.raises(InvalidDataset, match="are not among"):
        build_spec(
            add_spec(FACTORY, options(images, weights=weights, classes=("one", "two", "three"))),
            tmp_path,
        )


class Changing(Colours):
    """A network that torch's exporter records wrongly, because it computes something else during
    the export.
    """

    def forward(self, image: torch.Tensor) -> torch.Tensor:
        """float32 [N, 3, H, W] -> logits [N, 3]"""
        return super().forward(image) + torch.compiler.is_exporting()


def test_an_export_that_answers_differently_is_refused(tmp_path: Path) -> None:
    """The module in PyTorch is the reference."""
    with pytest.raises(InvalidModel, match="differ from those of the original model by up to 1"):
        build_spec(add_spec(f"{__name__}:Changing", ModelOptions(shape=(1, 3, 8, 8))), tmp_path)


def resnet() -> Colours:
    """A factory whose name is that of a model of the zoo."""
    return Colours()


def test_names_of_the_zoo_are_extended() -> None:
    """A factory with the name of a model of the zoo gives its model a longer name."""
    options = ModelOptions(shape=(1, 3, 8, 8))
    assert add_spec(f"{__name__}:resnet", options).name == f"{__name__}.resnet"
    assert add_spec(FACTORY, options).name == "Colours"
