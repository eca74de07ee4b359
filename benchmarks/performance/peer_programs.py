"""The servers and the applications of benchmarks/performance/peers.py.

Other servers' environments run it too, so it needs no drlctl.

With the ONNX file in $BENCH_MODEL, and JPEG files in $BENCH_IMAGES:
    PYTHON peer_programs.py serve|ask ROW PORT
"""

from __future__ import annotations

import asyncio
import http.client
import io
import json
import os
import socket
import socketserver
import sys
import threading
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

Call = Callable[[bytes], np.ndarray]
"""The content of a JPEG file -> logits."""
MODEL = "bench"
START_S = 120.0


@cache
def predictor() -> Call:
    """ONNX Runtime with one thread for each call, after ImageNet's preprocessing without a crop."""
    import onnxruntime as ort
    from PIL import Image

    options = ort.SessionOptions()
    options.intra_op_num_threads = options.inter_op_num_threads = 1
    session = ort.InferenceSession(
        os.environ["BENCH_MODEL"], options, providers=["CPUExecutionProvider"]
    )
    name = session.get_inputs()[0].name
    mean, std = np.array([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]], np.float32).reshape(
        2, 1, 3, 1, 1
    )
    gain, offset = 1 / (255 * std), -mean / std

    def predict(content: bytes) -> np.ndarray:
        image = (
            Image.open(io.BytesIO(content))
            .convert("RGB")
            .resize((224, 224), Image.Resampling.BILINEAR)
        )
        values = np.ascontiguousarray(np.asarray(image).transpose(2, 0, 1))[None] * gain
        values += offset
        return session.run(None, {name: values})[0]

    return predict


# ---------------------------------------------------------------- servers


def __getattr__(name: str) -> Any:
    """Define the classes of MLServer and LitServe when those import them by name.

    Only their own environments can define them.
    """
    makers = {"ForMlserver": _mlserver_class, "ForLitserve": _litserve_class}
    if name not in makers:
        raise AttributeError(name)
    return makers[name]()


@cache
def _mlserver_class() -> Any:
    import mlserver
    from mlserver.codecs import NumpyCodec

    async def predict(self: Any, request: Any) -> Any:
        logits = await asyncio.to_thread(predictor(), request.inputs[0].data[0])
        return mlserver.types.InferenceResponse(
            model_name=MODEL, outputs=[NumpyCodec.encode_output("logits", logits)]
        )

    return type(
        "ForMlserver", (mlserver.MLModel,), {"predict": predict, "__module__": "peer_programs"}
    )


@cache
def _litserve_class() -> Any:
    import fastapi
    import litserve

    methods = {
        "setup": lambda self, device: predictor(),
        "decode_request": lambda self, request: request["file"].file.read(),
        "predict": lambda self, content: predictor()(content),
        "encode_response": lambda self, logits: fastapi.Response(logits.tobytes()),
    }
    return type("ForLitserve", (litserve.LitAPI,), {**methods, "__module__": "peer_programs"})


def serve_socket(port: int) -> None:
    """Do the least that a server can do.

    A thread for each connection reads a length and a file, and writes the logits.
    """

    class Handler(socketserver.StreamRequestHandler):
        disable_nagle_algorithm = True

        def handle(self) -> None:
            while length := self.rfile.read(4):
                self.wfile.write(
                    predictor()(self.rfile.read(int.from_bytes(length, "little"))).tobytes()
                )

    socketserver.ThreadingTCPServer.allow_reuse_address = True
    socketserver.ThreadingTCPServer(("127.0.0.1", port), Handler).serve_forever()


def serve_uvicorn(port: int) -> None:
    """The same over HTTP: the body is the file, and the response the logits."""
    import uvicorn

    async def app(scope: Any, receive: Any, send: Any) -> None:
        parts = [await receive()]
        while parts[-1].get("more_body"):
            parts.append(await receive())

        logits = await asyncio.to_thread(predictor(), b"".join(part["body"] for part in parts))
        await send(
            {
                "type": "http.response.start",
                "status": 200,
                "headers": [(b"content-length", b"%d" % logits.nbytes)],
            }
        )
        await send({"type": "http.response.body", "body": logits.tobytes()})

    uvicorn.run(app, port=port, lifespan="off", log_level="error")


def serve_mlserver(port: int) -> None:
    import mlserver
    import uvloop

    async def run() -> None:
        ports = {"grpc_port": port, "http_port": port + 1, "metrics_port": port + 2}
        server = mlserver.MLServer(
            mlserver.Settings(host="127.0.0.1", parallel_workers=0, debug=False, **ports)
        )
        await server.start([mlserver.ModelSettings(name=MODEL, implementation=_mlserver_class())])

    uvloop.run(run())


def serve_kserve(port: int) -> None:
    import kserve

    async def predict(self: Any, request: Any, headers: Any = None) -> Any:
        logits = await asyncio.to_thread(predictor(), request.inputs[0].as_numpy()[0])
        output = kserve.InferOutput("logits", list(logits.shape), "FP32")
        output.set_data_from_numpy(logits, binary_data=True)
        return kserve.InferResponse(request.id, MODEL, [output])

    model = type("ForKserve", (kserve.Model,), {"predict": predict})(MODEL)
    model.ready = True
    kserve.ModelServer(grpc_port=port, http_port=port + 1, enable_latency_logging=False).start(
        [model]
    )


def serve_litserve(port: int) -> None:
    import litserve

    server = litserve.LitServer(
        _litserve_class()(), accelerator="cpu", workers_per_device=len(os.sched_getaffinity(0))
    )
    server.run(
        host="127.0.0.1",
        port=port,
        num_api_servers=1,
        log_level="error",
        generate_client_file=False,
    )


# -------------------------------------------------- applications: each function connects one caller


def by_socket(port: int) -> Call:
    connection = socket.create_connection(("127.0.0.1", port))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def call(content: bytes) -> np.ndarray:
        connection.sendall(len(content).to_bytes(4, "little") + content)
        return np.frombuffer(connection.recv(4000, socket.MSG_WAITALL), np.float32)

    return call


def by_grpc(port: int) -> Call:
    import tritonclient.grpc as triton

    client = triton.InferenceServerClient(f"127.0.0.1:{port}")

    def call(content: bytes) -> np.ndarray:
        file = triton.InferInput("file", [1], "BYTES")
        file.set_data_from_numpy(np.array([content], dtype=object))
        return client.infer(MODEL, [file], client_timeout=30).as_numpy("logits")

    return call


def _poster(port: int, path: str) -> Callable[[bytes, dict[str, str]], np.ndarray]:
    """All HTTP servers end their responses with the 1,000 logits."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)

    def post(body: bytes, headers: dict[str, str]) -> np.ndarray:
        connection.request("POST", path, body, headers)
        response = connection.getresponse()
        result = response.read()
        if response.status != 200:
            raise RuntimeError(result.decode())
        return np.frombuffer(result[-4000:], np.float32)

    return post


def by_body(port: int) -> Call:
    post = _poster(port, "/")
    return lambda content: post(content, {})


def by_form(port: int) -> Call:
    post = _poster(port, "/predict")
    form = (
        b'--end-of-file\r\nContent-Disposition: form-data; name="file"; filename="a"\r\n\r\n%b\r\n'
        b"--end-of-file--\r\n"
    )
    return lambda content: post(
        form % content, {"Content-Type": "multipart/form-data; boundary=end-of-file"}
    )


def by_binary_tensors(port: int) -> Call:
    post = _poster(port, f"/v2/models/{MODEL}/infer")

    def call(content: bytes) -> np.ndarray:
        file = {
            "name": "input",
            "shape": [1],
            "datatype": "BYTES",
            "parameters": {"binary_data_size": 4 + len(content)},
        }
        text = json.dumps({"inputs": [file], "parameters": {"binary_data_output": True}}).encode()
        return post(
            text + len(content).to_bytes(4, "little") + content,
            {"Inference-Header-Content-Length": str(len(text))},
        )

    return call


@cache
def _client(port: int) -> Any:
    import drlctl

    return drlctl.Client(f"tcp://127.0.0.1:{port}")


def by_client(port: int, *, on_edge: bool = False) -> Call:
    client = _client(port)
    decision = f"fp32 x0 d0-e{client.describe().num_stages}" if on_edge else ""
    return lambda content: next(iter(client.infer(content, decision=decision).tensors.values()))


CALLERS: dict[str, Callable[[int], Call]] = {
    "onnxruntime": lambda _: predictor(),
    "socket": by_socket,
    "uvicorn": by_body,
    "drlctl": by_client,
    "drlctl-http": by_binary_tensors,
    "drlctl-edge": lambda port: by_client(port, on_edge=True),
    "mlserver": by_grpc,
    "kserve": by_grpc,
    "litserve": by_form,
}


def connect(row: str, port: int, content: bytes) -> Call:
    """A caller that has had its first response."""
    until_s = time.monotonic() + START_S
    while True:
        try:
            call = CALLERS[row](port)
            call(content)
        except Exception:
            if time.monotonic() > until_s:
                raise
            time.sleep(0.1)
        else:
            return call


def run_callers(calls: list[Call], files: list[bytes], duration_s: float) -> dict[str, Any]:
    """Each caller sends its next request when it has a response."""
    latencies_s: list[float] = []
    errors: list[str] = []
    began_s = time.perf_counter()

    def keep_calling(call: Call) -> None:
        while (now_s := time.perf_counter()) < began_s + duration_s:
            try:
                call(files[len(latencies_s) % len(files)])
                latencies_s.append(time.perf_counter() - now_s)
            except Exception as exc:  # noqa: BLE001  # it is counted
                errors.append(repr(exc))

    threads = [threading.Thread(target=keep_calling, args=(call,)) for call in calls]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return {
        "median_s": float(np.median(latencies_s)),
        "per_s": len(latencies_s) / (time.perf_counter() - began_s),
        "errors": errors,
    }


def ask(row: str, port: int) -> None:
    """Print the logits of eight files.

    Then answer each line `CALLERS SECONDS` with a measurement.
    """
    files = [path.read_bytes() for path in sorted(Path(os.environ["BENCH_IMAGES"]).iterdir())]
    call = connect(row, port, files[0])
    print(json.dumps([call(content).ravel().tolist() for content in files[:8]]), flush=True)
    for line in sys.stdin:
        num_callers, duration_s = line.split()
        calls = [connect(row, port, files[0]) for _ in range(int(num_callers))]
        print(json.dumps(run_callers(calls, files, float(duration_s))), flush=True)


if __name__ == "__main__":
    # The name under which the servers find their classes.
    import peer_programs  # type: ignore[import-not-found]

    job, name, number = sys.argv[1:]
    if job == "ask":
        peer_programs.ask(name, int(number))
    else:
        getattr(peer_programs, f"serve_{name}")(int(number))
