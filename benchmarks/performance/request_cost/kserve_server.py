"""KServe with one ONNX model, for an environment that has kserve and onnxruntime.

    PYTHON kserve_server.py MODEL.onnx PORT

The model computes in the event loop, which is KServe's fastest way for a small one.
"""

from __future__ import annotations

import logging
import sys
from pathlib import Path
from typing import Any


def serve(file: Path, port: int) -> None:
    import kserve
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(file, options)

    async def predict(self: Any, request: Any, headers: Any = None) -> Any:
        (logits,) = session.run(None, {"input": request.inputs[0].as_numpy()})
        output = kserve.InferOutput("logits", list(logits.shape), "FP32")
        output.set_data_from_numpy(logits, binary_data=False)
        return kserve.InferResponse(request.id or "1", file.stem, [output])

    model = type("Tiny", (kserve.Model,), {"predict": predict})(file.stem)
    model.ready = True
    logging.disable(logging.INFO)  # it would log each request
    server = kserve.ModelServer(http_port=port, enable_grpc=False, enable_latency_logging=False)
    server.start([model])


if __name__ == "__main__":
    model_file, number = sys.argv[1:]
    del sys.argv[1:]  # KServe reads options of its own
    serve(Path(model_file), int(number))
