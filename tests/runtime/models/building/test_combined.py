"""Tasks: the models that are combined answer as they do alone, and a device needs only the first."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.artifacts.reading import softmax
from drlctl.runtime.artifacts.segments import list_files
from drlctl.runtime.errors import InvalidConfig, InvalidModel
from drlctl.runtime.inference.answers import read_class_probabilities
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.providers import BackendConfig
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_own, build_task, ensure_model
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from tests.runtime.models.onnx_files import COLOURS, EYE, PLAIN, arrays, paint, write

pytestmark = pytest.mark.slow

BODY = f"{COLOURS}  y = MatMul(rgb, order)"
SIGNATURE = "(float[1,3,16,16] x) => (float[1,3] y)"
HALF_BLIND = 9 * EYE[::-1] * np.float32([1, 0.01, 0])
"""Sure of blue, unsure of green, and wrong about red."""


def colours(folder: Path) -> str:
    """A data set with the same pictures in each split."""
    pictures = paint(folder, blue="blue", green="lime", red="red")
    for split in ("train", "val", "test"):
        shutil.copytree(pictures, folder / "colours" / split)
    return str(folder / "colours")


def add(folder: Path, name: str, text: str, data: str, order: np.ndarray, **settings: Any) -> None:
    options = ModelOptions(name=name, data=data, variants=("fp32",), settings=Settings(**settings))
    build_own(add_spec(str(write(folder, text, order=order)), options), folder)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """With the models small, large, and odd, which has another size, layout, order of colours and normalisation, and probabilities."""
    folder = tmp_path_factory.mktemp("task")
    pictures = colours(folder)
    add(folder, "small", f"{SIGNATURE} {{ {BODY} }}", pictures, HALF_BLIND, **PLAIN)
    add(folder, "large", f"{SIGNATURE} {{ {BODY} }}", pictures, EYE[::-1])
    odd = f"(float[1,7,7,3] last) => (float[1,3] shares) {{ x = Transpose<perm=[0,3,1,2]>(last)  {BODY}  shares = Softmax(y) }}"
    add(folder, "odd", odd, pictures, EYE, colours="bgr", scores="probabilities", mean=(0.1, 0.2, 0.3), std=(0.5,))
    return folder


def test_each_exit_answers_like_its_model_from_any_cut(folder: Path) -> None:
    task = Engine(build_task("colours", ["odd", "small", "large"], 0.0, folder))
    for exit, name in enumerate(task.manifest.models):
        alone = Engine(ensure_model(name, folder))
        for index in range(3):
            inputs = load_examples(ensure_model(name, folder), "test").inputs(index)
            expected = read_class_probabilities(alone.manifest, alone.run("fp32", *alone.manifest.whole_segment, inputs))
            given = load_examples(ensure_model("large", folder), "test").inputs(index)
            for cut, tensors in enumerate(task.run_to_cuts("fp32", given)[: exit + 1]):
                np.testing.assert_allclose(softmax(task.run("fp32", cut, exit + 1, exit, tensors)[0][0]), expected, atol=1e-5)


def test_the_cascade_is_measured_and_a_device_needs_only_the_small_model(folder: Path) -> None:
    manifest = Engine(build_task("colours", ["small", "large"], 0.0, folder)).manifest
    info = manifest.variants["fp32"]
    assert info.accuracy["validation"] == pytest.approx((2 / 3, 1))
    assert info.exit_shares == pytest.approx((2 / 3, 1 / 3))
    files = {tier: {file.path for file in list_files(manifest, tier)} for tier in ("device", "edge")}
    assert files["device"] == {"fp32/input.onnx", "fp32/model0.onnx"} == files["edge"] - {"fp32/model1.onnx"}


def test_models_for_tables_are_combined_too_but_not_with_others(folder: Path) -> None:
    rows = np.tile(EYE, (8, 1))
    data = arrays(folder, x=rows, labels=rows.argmax(axis=1))
    for name, order in (("guess", EYE[::-1]), ("table", EYE)):
        add(folder, name, "(float[N,3] x) => (float[N,3] y) { y = MatMul(x, order) }", data, order)
    assert Engine(build_task("rows", ["guess", "table"], 0.0, folder)).manifest.variants["fp32"].accuracy["test"][1] == 1
    with pytest.raises(InvalidModel, match="table has other classes than large"):
        build_task("mixed", ["table", "large"], 0.0, folder)
    with pytest.raises(InvalidModel, match="2 to 4 different models"):
        build_task("twice", ["large", "large"], 0.0, folder)
    with pytest.raises(InvalidConfig, match="a name of its own"):
        build_task("large", ["small", "large"], 0.0, folder)


def test_a_backend_for_a_task_is_reported_and_not_used(folder: Path) -> None:
    engine = Engine(build_task("colours", ["odd", "small", "large"], 0.0, folder), backend=BackendConfig(urls={"": "http://127.0.0.1:9"}))
    engine.preload()
    assert (engine.backend, "combined task" in engine.fallback) == (None, True)
