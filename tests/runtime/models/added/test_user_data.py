"""Tables, texts and folders as users give them to `models add` and `infer`."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnx
import pytest
from PIL import Image

from drlctl.client.request_inputs import to_input
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.datasets.sample import examples_of
from drlctl.runtime.models.spec.options import ModelOptions, Settings

pytestmark = pytest.mark.slow


def save_graph(folder: Path, graph: str) -> str:
    model = onnx.parser.parse_model(f'<ir_version: 8, opset_import: ["" : 17]> net {graph}')
    onnx.save(model, folder / "net.onnx")
    return str(folder / "net.onnx")


@pytest.mark.parametrize("classes", [None, ("wide", "tall")])
def test_the_labels_of_a_table_find_their_outputs(
    tmp_path: Path, classes: tuple[str, ...] | None
) -> None:
    """Without names of the outputs, they are taken to be in alphabetical order."""
    file = save_graph(tmp_path, "(float[N,2] x) => (float[N,2] y) { y = Softmax(x) }")
    rows = "".join(f"{size},5;0;wide\n0;{size},5;tall\n" for size in range(1, 10))
    (tmp_path / "a.csv").write_text(f"Width;Height;Label\n{rows}")
    options = ModelOptions(data=str(tmp_path / "a.csv"), settings=Settings(classes=classes))
    names, parts = examples_of(add_spec(file, options))

    test = parts["test"]
    assert names == (classes or ("tall", "wide"))
    is_wide = test.array[:, 0, 0] > 0
    assert [names[label] == "wide" for label in test.labels] == is_wide.tolist()


def test_subfolders_of_classes_are_no_classes(tmp_path: Path) -> None:
    graph = "(float[1,3,8,8] x) => (float[1,3] y) { z = GlobalAveragePool(x) y = Flatten(z) }"
    for name in ("a/2025", "a/2026", "b", "c"):
        (tmp_path / "data" / name).mkdir(parents=True)
        Image.new("RGB", (8, 8)).save(tmp_path / "data" / name / "0.png")
    options = ModelOptions(data=str(tmp_path / "data"), settings=Settings(preprocess="imagenet"))
    assert examples_of(add_spec(save_graph(tmp_path, graph), options))[0] == ("a", "b", "c")


def test_a_text_file_is_a_request(tmp_path: Path) -> None:
    file = save_graph(tmp_path, "(string[1] x) => (string[1] y) { y = Identity(x) }")
    np.savez(tmp_path / "a.npz", x=np.array(["one"]))
    manifest = load_manifest(
        build_spec(add_spec(file, ModelOptions(example=str(tmp_path / "a.npz"))))
    )
    (tmp_path / "a.txt").write_text("très bon\r\n", encoding="utf-16")
    (from_file,), (typed,) = (
        to_input(data, manifest).tensors for data in (tmp_path / "a.txt", "très bon")
    )
    np.testing.assert_array_equal(from_file, typed)
