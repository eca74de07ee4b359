"""Tests of trained networks for other inputs than images, also several: token ids with a mask, and
sensor windows.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnx
import pytest
import torch
from onnx import TensorProto, helper, numpy_helper
from torch import nn

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import DrlctlError, InvalidConfig, InvalidDataset, InvalidModel
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.learn.export import export_graph
from drlctl.runtime.models.spec.options import ModelOptions

pytestmark = pytest.mark.slow

NUM_CLASSES, NUM_TOKENS, LENGTH = 3, 12, 10
FACTORY = f"{__name__}:Votes"
TOPICS = np.eye(NUM_CLASSES, dtype=np.float32)[np.arange(NUM_TOKENS) % NUM_CLASSES]
"""The class of each token."""


class Votes(nn.Module):
    """A text classifier whose prediction is the class of most tokens, without the padding."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding.from_pretrained(torch.from_numpy(TOPICS))
        self.hide, self.last = (
            nn.Linear(NUM_CLASSES, NUM_CLASSES),
            nn.Linear(NUM_CLASSES, NUM_CLASSES),
        )
        for layer in (self.hide, self.last):
            nn.init.eye_(layer.weight)
            nn.init.zeros_(layer.bias)

    def forward(
        self,
        input_ids: torch.Tensor,
        attention_mask: torch.Tensor | None = None,
        labels: torch.Tensor | None = None,
    ) -> dict[str, torch.Tensor]:
        """int64 [N, T] and int64 [N, T] -> logits [N, NUM_CLASSES]"""
        x = torch.relu(self.hide(self.embed(input_ids)))
        if attention_mask is not None:
            x = x * attention_mask[..., None]
        return {"logits": self.last(x.sum(1))}


def votes_graph() -> onnx.ModelProto:
    """The same classifier as an ONNX file with variable shapes, whose mask comes first."""
    nodes = [
        helper.make_node("Gather", ["topics", "input_ids"], ["a"]),
        helper.make_node("MatMul", ["a", "weight"], ["b"]),
        helper.make_node("Relu", ["b"], ["c"]),
        helper.make_node("Cast", ["attention_mask"], ["d"], to=TensorProto.FLOAT),
        helper.make_node("Unsqueeze", ["d", "last_axis"], ["e"]),
        helper.make_node("Mul", ["c", "e"], ["f"]),
        helper.make_node("ReduceSum", ["f", "time_axis"], ["g"], keepdims=0),
        helper.make_node("MatMul", ["g", "weight"], ["prediction"]),
    ]
    arrays = {
        "topics": TOPICS,
        "weight": np.eye(NUM_CLASSES, dtype=np.float32),
        "last_axis": np.int64([2]),
        "time_axis": np.int64([1]),
    }
    tensors = [numpy_helper.from_array(array, name) for name, array in arrays.items()]
    inputs = [
        helper.make_tensor_value_info(name, TensorProto.INT64, ["N", "T"])
        for name in ("attention_mask", "input_ids")
    ]
    prediction = helper.make_tensor_value_info("prediction", TensorProto.FLOAT, ["N", NUM_CLASSES])
    graph = helper.make_graph(nodes, "votes", inputs, [prediction], initializer=tensors)
    return helper.make_model(graph, opset_imports=[helper.make_opsetid("", 13)], ir_version=8)


def texts(count: int = 40) -> dict[str, np.ndarray]:
    """Texts with clear topics, whose padding has tokens of another class."""
    rng = np.random.default_rng(0)
    labels = rng.integers(0, NUM_CLASSES, count)
    lengths = rng.integers(2, LENGTH // 2, count)
    mask = np.int64(np.arange(LENGTH) < lengths[:, None])
    ids = np.where(
        mask, labels[:, None], (labels[:, None] + 1) % NUM_CLASSES
    ) + NUM_CLASSES * rng.integers(0, 4, (count, LENGTH))
    return {"attention_mask": mask, "input_ids": ids, "labels": labels}


def save(path: Path, **arrays: np.ndarray) -> str:
    """A file of arrays."""
    np.savez(path, **arrays)
    return str(path)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["factory", "onnx"])
def test_texts_with_a_mask(kind: str, tmp_path: Path) -> None:
    """Inputs are matched by name, and the accuracy shows that the mask arrives.

    The classes are numbered.
    """
    onnx.save(votes_graph(), tmp_path / "votes.onnx")
    target = FACTORY if kind == "factory" else str(tmp_path / "votes.onnx")
    spec = add_spec(target, ModelOptions(data=save(tmp_path / "texts.npz", **texts())))
    directory = build_spec(spec, tmp_path)
    manifest = load_manifest(directory)
    names = (
        ("input_ids", "attention_mask") if kind == "factory" else ("attention_mask", "input_ids")
    )
    assert (manifest.input_names, manifest.classes) == (names, ("0", "1", "2"))
    assert manifest.variants["fp32"].accuracy == {"validation": (1.0,), "test": (1.0,)}
    assert manifest.num_stages > 1
    examples = load_examples(directory, "test")
    inputs = dict(zip(names, examples.inputs(0), strict=True))
    (without,) = Engine(directory).run(
        "fp32",
        0,
        manifest.num_stages,
        0,
        [inputs[name] | (name == "attention_mask") for name in names],
    )
    assert without.argmax() != examples.labels[0]


@pytest.mark.long
def test_labels_can_be_the_predictions_of_the_network(tmp_path: Path) -> None:
    """Labels in the file are then ignored, and the file's names of classes are used."""
    data = texts() | {
        "labels": np.zeros(40, int),
        "classes": np.array(["sports", "arts", "science"]),
    }
    manifest = load_manifest(
        build_spec(
            add_spec(FACTORY, ModelOptions(samples=save(tmp_path / "texts.npz", **data))),
            tmp_path,
        )
    )
    assert manifest.classes == ("sports", "arts", "science")
    assert manifest.variants["fp32"].accuracy["test"] == (1.0,)


def test_examples_are_enough_for_cuts_and_times(tmp_path: Path) -> None:
    """The file is copied, so that the model can be built again without it."""
    data = {name: array for name, array in texts(2).items() if name != "labels"}
    spec = add_spec(FACTORY, ModelOptions(example=save(tmp_path / "texts.npz", **data)))
    (tmp_path / "texts.npz").unlink()
    directory = build_spec(spec, tmp_path)
    assert load_manifest(directory).variants["fp32"].accuracy == {}
    stand_ins = [np.ones_like(data[name][1:]) for name in ("input_ids", "attention_mask")]
    np.testing.assert_array_equal(load_examples(directory, "test").inputs(1), stand_ins)


class Transformer(nn.Module):
    """An encoder whose padding mask is boolean, as torch's own layers need it."""

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.last = nn.Embedding(NUM_TOKENS, 8), nn.Linear(8, NUM_CLASSES)
        self.attend = nn.MultiheadAttention(8, 2, batch_first=True)

    def forward(self, ids: torch.Tensor, padding: torch.Tensor) -> torch.Tensor:
        """int64 [N, T] and bool [N, T] -> logits [N, NUM_CLASSES]"""
        x = self.embed(ids)
        x = x + self.attend(x, x, x, key_padding_mask=padding, need_weights=False)[0]
        prediction: torch.Tensor = self.last(x.masked_fill(padding[..., None], 0.0).sum(1))
        return prediction


@pytest.mark.long
def test_masks_can_be_boolean(tmp_path: Path) -> None:
    """They are sent as they are, also to an ONNX file."""
    data = texts()
    file = save(tmp_path / "texts.npz", ids=data["input_ids"], padding=data["attention_mask"] == 0)
    torch.manual_seed(0)
    network = Transformer().eval()
    example = (
        torch.from_numpy(data["input_ids"][:1]),
        torch.from_numpy(data["attention_mask"][:1] == 0),
    )
    onnx.save(export_graph(network, example, ("ids", "padding")), tmp_path / "texts.onnx")
    for target in (f"{__name__}:Transformer", str(tmp_path / "texts.onnx")):
        directory = build_spec(add_spec(target, ModelOptions(samples=file)), tmp_path)
        manifest = load_manifest(directory)
        assert [spec.dtype for spec in manifest.inputs] == ["int64", "bool"]

    inputs = [data["input_ids"][:1], data["attention_mask"][:1] == 0]
    (logits,) = Engine(directory).run("fp32", 0, manifest.num_stages, 0, inputs)
    np.testing.assert_allclose(logits, network(*example).detach(), atol=1e-5)


class Signs(nn.Module):
    """A network with two optional inputs, whose prediction has the name of an operation in it."""

    def forward(
        self, plus: torch.Tensor | None = None, minus: torch.Tensor | None = None
    ) -> dict[str, torch.Tensor]:
        """float32 [N, 3] -> its mean, or the negative of it"""
        return {"mean": plus.mean(1) + 0.0 if plus is not None else -minus.mean(1)}


@pytest.mark.long
def test_a_single_array_goes_to_the_argument_with_its_name(tmp_path: Path) -> None:
    """With another name, it is the first one."""
    ones = np.ones((1, 3), np.float32)
    for name, expected in (("minus", -1), ("anything", 1)):
        engine = Engine(
            build_spec(
                add_spec(
                    f"{__name__}:Signs",
                    ModelOptions(example=save(tmp_path / "a.npz", **{name: ones})),
                ),
                tmp_path,
            )
        )
        assert (
            engine.manifest.output_names,
            engine.run("fp32", 0, engine.manifest.num_stages, 0, [ones]),
        ) == (("mean",), [expected])


class Counting(nn.Module):
    """A network that remembers its inputs."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("total", torch.zeros(1, 3))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """float32 [1, 3] -> the sum of all inputs so far"""
        return self.total.add_(x) * 1.0


def test_a_module_with_a_state_is_refused(tmp_path: Path) -> None:
    """Its export would give the same prediction each time."""
    with pytest.raises(InvalidModel, match="make the state an input"):
        build_spec(add_spec(f"{__name__}:Counting", ModelOptions(shape=(1, 3))), tmp_path)


class Motion(nn.Module):
    """A classifier of sensor windows: the strongest channel."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.last = nn.Conv1d(3, 3, 1), nn.Conv1d(3, 3, 1), nn.Linear(3, 3)
        for layer in (self.first, self.second, self.last):
            layer.weight.data = torch.eye(3).reshape(layer.weight.shape)
            nn.init.zeros_(layer.bias)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """float32 [N, 3, T] -> logits [N, 3]"""
        prediction: torch.Tensor = self.last(
            torch.relu(self.second(torch.relu(self.first(x)))).mean(2)
        )
        return prediction


@pytest.mark.usefixtures("_small_layers_gain_time")
def test_sensor_windows_are_quantised(tmp_path: Path) -> None:
    """A single array needs no name, and calibrates int8."""
    rng = np.random.default_rng(0)
    labels = rng.integers(0, 3, 60)
    windows = np.float32(rng.random((60, 3, 16)) + np.eye(3)[labels][..., None])
    spec = add_spec(
        f"{__name__}:Motion",
        ModelOptions(data=save(tmp_path / "motion.npz", windows=windows, labels=labels)),
    )
    manifest = load_manifest(build_spec(spec, tmp_path))
    assert {name: info.accuracy["test"] for name, info in manifest.variants.items()} == {
        "fp32": (1.0,),
        "int8": (1.0,),
    }


@pytest.mark.parametrize(
    ("changes", "error", "message"),
    [
        (
            {"attention_mask": None, "input_mask": np.ones((40, LENGTH), int)},
            InvalidDataset,
            "has the arrays input_mask, but",
        ),
        ({"input_ids": np.zeros((40, LENGTH), complex)}, InvalidDataset, "cannot be sent"),
        ({"labels": None}, InvalidDataset, "has no array or column 'labels'"),
        (
            {"labels": np.full(40, NUM_CLASSES)},
            InvalidDataset,
            "has the label 3, but the network has 3 outputs",
        ),
        ({"classes": np.array(["a", "b"])}, InvalidModel, "--classes"),
        ({"input_ids": np.zeros((40, LENGTH), np.float32)}, InvalidModel, "fails on an input"),
    ],
)
def test_wrong_data_are_explained(
    changes: dict[str, np.ndarray | None], error: type[DrlctlError], message: str, tmp_path: Path
) -> None:
    """What does not fit the network is refused, with a way out."""
    data = {name: array for name, array in (texts() | changes).items() if array is not None}
    with pytest.raises(error, match=message):
        build_spec(
            add_spec(FACTORY, ModelOptions(data=save(tmp_path / "texts.npz", **data))), tmp_path
        )


def test_an_onnx_file_names_its_inputs(tmp_path: Path) -> None:
    """Arrays must have the names and types of the graph."""
    onnx.save(votes_graph(), tmp_path / "votes.onnx")
    target, data = str(tmp_path / "votes.onnx"), texts()
    with pytest.raises(
        InvalidDataset,
        match="must have the network's inputs attention_mask, input_ids; got input_ids",
    ):
        add_spec(
            target, ModelOptions(samples=save(tmp_path / "a.npz", input_ids=data["input_ids"]))
        )

    with pytest.raises(
        InvalidDataset,
        match=r"'attention_mask' must be int64, .* has float32; save it as array.astype\('int64'\)",
    ):
        add_spec(
            target,
            ModelOptions(
                data=save(
                    tmp_path / "b.npz",
                    **data | {"attention_mask": np.float32(data["attention_mask"])},
                )
            ),
        )

    assert [
        spec.shape for spec in add_spec(target, ModelOptions(shape=(1, 5))).inputs.values()
    ] == [(1, 5), (1, 5)]
    with pytest.raises(InvalidConfig, match="must have one input"):
        add_spec(target, ModelOptions(data="digits"))
