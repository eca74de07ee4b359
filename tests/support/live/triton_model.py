"""The model.py with which Triton's Python backend runs the model.onnx beside it.

Only Triton imports it, with its own Python 3.11 or 3.12.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

# The Python in Triton ignores this variable. With another numpy than its own, all outputs are
# empty.
sys.path.insert(0, os.environ["PYTHONPATH"])

import onnxruntime
import triton_python_backend_utils as triton


class TritonPythonModel:
    def initialize(self, _arguments: dict[str, str]) -> None:
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self._session = onnxruntime.InferenceSession(Path(__file__).with_suffix(".onnx"), options)

    def execute(self, requests: list[triton.InferenceRequest]) -> list[triton.InferenceResponse]:
        return [self._answer(request) for request in requests]

    def _answer(self, request: triton.InferenceRequest) -> triton.InferenceResponse:
        inputs = {tensor.name(): tensor.as_numpy() for tensor in request.inputs()}
        for name, values in inputs.items():
            if values.dtype == object:  # Triton has texts as bytes
                inputs[name] = values.copy()
                inputs[name].flat = [text.decode() for text in values.flat]
        names = [output.name for output in self._session.get_outputs()]
        outputs = zip(names, self._session.run(names, inputs), strict=True)
        return triton.InferenceResponse([triton.Tensor(*output) for output in outputs])
