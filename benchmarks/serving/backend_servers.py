"""Other makers' servers for benchmarks/serving/backends.py.

    python -m benchmarks.serving.backend_servers triton|kserve|mlserver FILE.onnx PORT

Each serves the file as `net`. KServe and MLServer need a Python with their package and onnxruntime;
Triton needs `make servers`.
"""

from __future__ import annotations

import asyncio
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

import onnxruntime as ort

KIND, FILE, PORT = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])

if KIND == "triton":
    with import_module("tests.support.live.triton").run_triton({"net": FILE}, PORT) as process:
        sys.exit(process.wait())

options = ort.SessionOptions()
options.intra_op_num_threads = 1
session = ort.InferenceSession(FILE, options)
name = session.get_outputs()[0].name
package = import_module(KIND)

if KIND == "kserve":

    def predict(request: Any, headers: Any = None) -> Any:
        (values,) = session.run(None, {given.name: given.as_numpy() for given in request.inputs})
        return package.InferResponse(
            "0",
            "net",
            [package.InferOutput(name, list(values.shape), "FP32", values.ravel().tolist())],
        )

    model = package.Model("net")
    model.predict = predict
    model.ready = True
    package.ModelServer(http_port=PORT, enable_grpc=False, enable_latency_logging=False).start(
        [model]
    )
else:
    codec = import_module("mlserver.codecs").NumpyCodec

    async def answer(_: Any, request: Any) -> Any:
        (values,) = session.run(
            None, {given.name: codec.decode_input(given) for given in request.inputs}
        )
        return package.types.InferenceResponse(
            model_name="net", outputs=[codec.encode_output(name, values)]
        )

    async def serve() -> None:
        settings = package.Settings(
            http_port=PORT, grpc_port=0, metrics_endpoint=None, parallel_workers=0, debug=False
        )
        await package.MLServer(settings).start(
            [package.ModelSettings(name="net", implementation=Served)]
        )

    Served = type("Served", (package.MLModel,), {"predict": answer, "__module__": __name__})
    asyncio.run(serve())
