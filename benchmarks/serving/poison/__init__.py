"""The model and the environment of the benchmark `poison`, which tests use too."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import onnx

GRAPH = (
    '<ir_version: 8, opset_import: ["": 17]> double (float[N, 2] x) => (float[N, 2] y) { y ='
    " Add(x, x) }"
)
POISONED_PATH = os.pathsep.join(
    filter(None, [str(Path(__file__).parent), os.environ.get("PYTHONPATH")])
)


def write_model(folder: Path) -> tuple[str, str]:
    """The files of a model that doubles two numbers, and of its examples."""
    onnx.save(onnx.parser.parse_model(GRAPH), folder / "double.onnx")
    np.savez(folder / "rows.npz", x=np.arange(8, dtype=np.float32).reshape(4, 2))
    return str(folder / "double.onnx"), str(folder / "rows.npz")
