"""Tests that no private values are in what nodes get of a model, and that it still runs there."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.manifest import MANIFEST_NAME, load_manifest
from drlctl.runtime.artifacts.tensor_types import to_texts
from drlctl.runtime.host.progress import ignore_progress
from drlctl.runtime.inference.engine import Engine, make_random_inputs
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.workflows.modelling.building import add_model
from tests.support.models.onnx_files import arrays, write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("_own_cache")]

TOKENS = [[40417, 31337, 27182, 40417]]
TABLE = np.arange(50_000, dtype=np.float32)[:, None]


def add(file: Path, **options: Any) -> Path:
    return Path(add_model(str(file), ModelOptions(**options), ignore_progress).directory)


def try_as_a_node(folder: Path) -> None:
    """Run each stage on the inputs with which nodes measure their speed."""
    engine = Engine(folder)
    for stage in engine.manifest.list_stages():
        inputs = make_random_inputs(
            engine.manifest.variants["fp32"], stage[0], np.random.default_rng(0)
        )
        engine.run("fp32", *stage, inputs)


@pytest.mark.parametrize("option", ["example", "samples"])
@pytest.mark.parametrize(
    "body",
    [
        "a = Gather(table, ids)  b = Relu(a)  c = Cast<to=7>(b)  y = Add(c, c)",
        "a = Unique(ids)  b = Gather(table, a)  c = Cast<to=7>(b)  y = Add(c, c)",
    ],
    ids=["lookup", "shapes that depend on values"],
)
def test_the_manifest_has_no_values_or_paths(tmp_path: Path, body: str, option: str) -> None:
    file = write(
        tmp_path,
        f"(int64[1,n] ids) => (int64 y) {{ {body} }}".replace("int64 y", "int64[] y"),
        table=TABLE,
    )
    folder = add(file, **{option: arrays(tmp_path, ids=TOKENS)})

    recorded = load_manifest(folder).variants["fp32"].parameters
    assert {value for values in recorded.values() for value in values} <= {0, 1, 2}
    assert str(tmp_path) not in (folder / MANIFEST_NAME).read_text()
    try_as_a_node(folder)


def test_an_example_keeps_only_its_shapes_and_sizes(tmp_path: Path) -> None:
    file = write(
        tmp_path,
        "(float[n] x, int64[2] shape, int64[1] k, int64[1] age) => (float[a,b] y, int64[1] z)"
        "{ rows = Reshape(x, shape)  y, _ = TopK(rows, k)  z = Add(age, age) }",
    )
    real = {"x": np.float32([np.arange(12) + 70.5]), "shape": [[2, 6]], "k": [[3]], "age": [[47]]}
    folder = add(file, example=arrays(tmp_path, **real))

    saved = [tensor.tolist() for tensor in load_examples(folder, "test").inputs(0)]
    assert saved == [[1.0] * 12, [2, 6], [3], [1]]
    try_as_a_node(folder)


def test_the_texts_of_an_example_are_replaced(tmp_path: Path) -> None:
    file = write(tmp_path, "(string[n] x) => (float[n] y) { y = Cast<to=1>(x) }")
    folder = add(file, example=arrays(tmp_path, x=[["4711", "12"]]))
    (texts,) = load_examples(folder, "test").inputs(0)
    assert to_texts(texts).tolist() == ["1111", "1111"]
