"""The ways to send a request to the device on this host."""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Callable
from functools import partial

import numpy as np

import drlctl
from benchmarks.performance.forms.cases import (
    CLIENT,
    JSON,
    SESSION,
    Case,
)

ADDRESS = "127.0.0.1:8000"
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))
"""Built once, because urllib loads all CA certificates for each opener, which takes 6 ms."""

Send = Callable[[], np.ndarray | None]
"""Sends a request and returns its output, or None if a session has computed the request itself."""


def post(case: Case, *, as_json: bool = False) -> np.ndarray:
    """Send a file as the body, or a tensor by the Open Inference Protocol."""
    headers = {}
    if isinstance(case.data, bytes):
        body = case.data
    else:
        given: dict[str, object] = {"name": "x", "shape": case.data.shape, "datatype": "FP32"}
        binary = b"" if as_json else case.data.tobytes()
        if as_json:
            given["data"] = case.data.reshape(-1).tolist()
        else:
            given["parameters"] = {"binary_data_size": len(binary)}
        text = json.dumps({"inputs": [given]}).encode()
        body, headers = text + binary, {"Inference-Header-Content-Length": str(len(text))}

    query = "" if case.model == "segmenter" else "?tensors=true"
    url = f"http://{ADDRESS}/v2/models/{case.model}/infer{query}"
    with OPENER.open(urllib.request.Request(url, body, headers)) as response:
        (output,) = json.load(response)["outputs"]
    dtype = np.uint8 if output["datatype"] == "UINT8" else np.float32
    return np.array(output["data"], dtype).reshape(output["shape"])


def infer(client: drlctl.Client, case: Case) -> np.ndarray:
    (output,) = client.infer(case.data, model=case.model).tensors.values()
    return output


def open_session(case: Case) -> Send:
    session = drlctl.InferenceSession(f"{case.model}.onnx")

    def run() -> np.ndarray | None:
        (output,) = session.run(None, {"x": case.tensor})
        return np.asarray(output) if session.computed_on == "edge" else None

    return run


def open_interface(name: str, client: drlctl.Client, case: Case) -> Send:
    if name == SESSION:
        return open_session(case)
    if name == CLIENT:
        return partial(infer, client, case)
    return partial(post, case, as_json=name == JSON)
