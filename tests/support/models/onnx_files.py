"""Small ONNX files in ONNX's text form, images of one colour, and a short way to add them."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import onnxruntime as ort
from PIL import Image

from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings

EYE = np.eye(3, dtype=np.float32)
COLOURS = (
    "kept = Conv(x, keep)  active = Identity(kept)"
    "  pooled = GlobalAveragePool(active)  rgb = Flatten(pooled)"
)
"""The mean of each channel of the image `x`, as `rgb` [N, 3]."""
PLAIN = {"preprocess": "0-1"}
"""Settings for values in 0..1."""


def write(folder: Path, text: str, metadata: dict[str, str] | None = None, **weights: Any) -> Path:
    """Write net.onnx. `text`: its signature and body."""
    model = onnx.parser.parse_model(
        f'<ir_version: 8, opset_import: ["": 17, "ai.onnx.ml": 2]> net {text}'
    )
    weights |= {"keep": EYE[:, :, None, None]} if COLOURS in text else {}
    model.graph.initializer.extend(
        onnx.numpy_helper.from_array(np.asarray(values), name) for name, values in weights.items()
    )
    onnx.helper.set_model_props(model, metadata or {})
    onnx.save(model, folder / "net.onnx")
    return folder / "net.onnx"


def paint(folder: Path, **colours: Any) -> str:
    """Write a folder `images`, with four images of each colour in a subfolder with its name."""
    for name, colour in colours.items():
        (folder / "images" / name).mkdir(parents=True)
        for number in range(4):
            Image.new("RGB", (16, 16), colour).save(folder / "images" / name / f"{number}.png")
    return str(folder / "images")


def arrays(folder: Path, **content: Any) -> str:
    """Write a file of arrays."""
    np.savez(folder / "arrays.npz", **content)
    return str(folder / "arrays.npz")


def add(file: Path, **options: Any) -> Engine:
    """Add a file, by default without further variants.

    `options`: fields of ModelOptions and of Settings.
    """
    settings = Settings(
        **{name: options.pop(name) for name in Settings.__struct_fields__ if name in options}
    )
    return Engine(
        build_spec(
            add_spec(
                str(file), ModelOptions(settings=settings, **{"variants": ("fp32",)} | options)
            ),
            file.parent,
        )
    )


def predictions(
    engine: Engine, inputs: Sequence[np.ndarray], variant: str = "fp32"
) -> list[list[np.ndarray]]:
    """The outputs without a cut, and at each one."""
    end = engine.manifest.num_stages
    cuts = [inputs, *(engine.run(variant, 0, cut, None, inputs) for cut in range(1, end))]
    return [engine.run(variant, cut, end, 0, tensors) for cut, tensors in enumerate(cuts)]


def assert_like_file(
    engine: Engine, file: Path, *inputs: np.ndarray, tolerance: float = 1e-5
) -> None:
    """At every cut, outputs have the names, types, shapes and values that they have in ONNX
    Runtime.
    """
    session = ort.InferenceSession(file)
    expected = session.run(
        None,
        {value.name: tensor for value, tensor in zip(session.get_inputs(), inputs, strict=True)},
    )
    assert engine.manifest.output_names == tuple(value.name for value in session.get_outputs())
    for outputs in predictions(engine, inputs):
        for found, wanted in zip(outputs, expected, strict=True):
            np.testing.assert_allclose(found, wanted, rtol=tolerance, atol=tolerance, strict=True)
