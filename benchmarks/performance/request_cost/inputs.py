"""Two models that compute almost nothing, and a request for each."""

from __future__ import annotations

import io
import json
from pathlib import Path

import numpy as np
import onnx
from PIL import Image

HEAD = "positive = Relu(features)  logits = MatMul(positive, last)"
GRAPHS = {
    "tensor": f"""(float[1,16] input) => (float[1,10] logits) {{
        features = MatMul(input, first)  {HEAD} }}""",
    "jpeg": f"""(float[1,3,224,224] input) => (float[1,1000] logits) {{
        maps = Conv<strides = [8, 8]>(input, first)  active = Relu(maps)
        means = GlobalAveragePool(active)  features = Flatten(means)  {HEAD} }}""",
}
WEIGHT_SHAPES: dict[str, dict[str, tuple[int, ...]]] = {
    "tensor": {"first": (16, 64), "last": (64, 10)},
    "jpeg": {"first": (16, 3, 3, 3), "last": (16, 1000)},
}


def write_models(folder: Path) -> None:
    rng = np.random.default_rng(0)
    for name, graph in GRAPHS.items():
        model = onnx.parser.parse_model(f'<ir_version: 8, opset_import: ["": 17]> {name} {graph}')
        for key, shape in WEIGHT_SHAPES[name].items():
            weights = rng.normal(0.0, 0.1, shape).astype(np.float32)
            model.graph.initializer.append(onnx.numpy_helper.from_array(weights, key))
        onnx.save(model, folder / f"{name}.onnx")


def make_body(model: str) -> tuple[bytes, str]:
    """The body of a request, and its media type. The JPEG file has about 13 kB."""
    if model == "tensor":
        tensor = {"name": "input", "shape": [1, 16], "datatype": "FP32", "data": [0.25] * 16}
        return json.dumps({"inputs": [tensor]}).encode(), "application/json"

    coarse = np.random.default_rng(0).integers(0, 256, (24, 32, 3), np.uint8)
    file = io.BytesIO()
    Image.fromarray(coarse).resize((320, 240)).save(file, "JPEG", quality=55)
    return file.getvalue(), "image/jpeg"
