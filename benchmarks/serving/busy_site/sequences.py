"""The model and the requests of the row `mixed`.

The model is an untrained encoder whose time is proportional to the number of tokens.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import onnx

LENGTHS = (20, 200, 2000)
"""Tokens of a request. The longest takes three times the operations of ResNet-50."""
LONG_BYTES = 4000
"""Only the longest requests have a larger body."""
NUM_LAYERS = 24
WIDTH = 512
NUM_WORDS = 1000
NUM_OUTPUTS = 8
NUM_REQUESTS = 60


def write_encoder(file: Path) -> None:
    layers = " ".join(
        f"sum{index} = MatMul(x{index}, w{index}) x{index + 1} = Relu(sum{index})"
        for index in range(NUM_LAYERS)
    )
    model = onnx.parser.parse_model(f"""<ir_version: 8, opset_import: ["": 17]>
        encoder (int64[1, length] tokens) => (float[1, {NUM_OUTPUTS}] embedding) {{
            x0 = Gather(words, tokens)
            {layers}
            pooled = ReduceMean<axes = [1], keepdims = 0>(x{NUM_LAYERS})
            embedding = MatMul(pooled, head)
        }}""")
    shapes = {f"w{index}": (WIDTH, WIDTH) for index in range(NUM_LAYERS)} | {
        "words": (NUM_WORDS, WIDTH),
        "head": (WIDTH, NUM_OUTPUTS),
    }
    rng = np.random.default_rng(0)
    for name, shape in shapes.items():
        weights = rng.normal(0, np.sqrt(2 / WIDTH), shape).astype(np.float32)
        model.graph.initializer.append(onnx.numpy_helper.from_array(weights, name))
    onnx.save(model, file)


def write_sequences(folder: Path) -> None:
    """Write request bodies of the Open Inference Protocol, equally many of each length."""
    folder.mkdir(exist_ok=True)
    rng = np.random.default_rng(0)
    for index in range(NUM_REQUESTS):
        length = LENGTHS[index % len(LENGTHS)]
        tokens = {
            "name": "tokens",
            "datatype": "INT64",
            "shape": [1, length],
            "data": rng.integers(NUM_WORDS, size=length).tolist(),
        }
        (folder / f"{length}-{index}.json").write_text(json.dumps({"inputs": [tokens]}))
