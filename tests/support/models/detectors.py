"""A small detector of red pixels, as an ONNX file."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from tests.support.models.onnx_files import write


def write_detector(folder: Path) -> None:
    """A detector with the metadata of Ultralytics, whose only box is around all red pixels of its
    input of 64 x 64.
    """
    body = """a = Conv(x, redness)  b = Relu(a)  mask = Conv(b, one)
        columns = ReduceMax<axes=[2], keepdims=0>(mask)
        rows = ReduceMax<axes=[3], keepdims=0>(mask)
        sides = Concat<axis=1>(columns, rows)
        sizes = MatMul(sides, ones)  sums = MatMul(sides, places)
        lengths = Max(sizes, tiny)  centres = Div(sums, lengths)
        found = ReduceMax<axes=[1, 2]>(sides)  other = Sub(found, found)
        y = Concat<axis=1>(centres, sizes, other, found)"""
    weights = {
        "redness": np.float32([1, -1, 0]).reshape(1, 3, 1, 1),
        "one": np.ones((1, 1, 1, 1), np.float32),
        "ones": np.ones((64, 1), np.float32),
        "places": np.arange(64, dtype=np.float32)[:, None] + 0.5,
        "tiny": np.float32(1e-6),
    }
    metadata = {"task": "detect", "names": "{0: 'pear', 1: 'tomato'}", "imgsz": "[64, 64]"}
    write(folder, f"(float[1,3,64,64] x) => (float[1,6,1] y) {{ {body} }}", metadata, **weights)
