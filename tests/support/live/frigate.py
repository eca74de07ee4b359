"""A client that speaks like Frigate's detector plugin, and a server for it."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Iterator
from typing import Any

import numpy as np
import zmq

from drlctl.client.client import Client
from drlctl.frontends.frigate.detector import FrigateConfig
from drlctl.frontends.frigate.server import FrigateServer
from tests.support.models.tomato_images import LIMIT_S, tomato

FLOATS = tomato().transpose(2, 0, 1)[None] / np.float32(255)
READY = {"model_available": True, "model_loaded": True}


class Plugin:
    """A REQ socket that asks as Frigate does."""

    def __init__(self, socket: zmq.Socket[bytes]) -> None:
        self.socket = socket

    def ask(self, header: dict[str, Any], *content: bytes) -> bytes:
        self.socket.send_multipart([json.dumps(header).encode(), *content])
        (reply,) = self.socket.recv_multipart()
        return reply

    def handshake(self, name: str = "tomatoes.onnx") -> Any:
        return json.loads(self.ask({"model_request": True, "model_name": name}))

    def detect(
        self, tensor: np.ndarray = FLOATS, model_type: str = "yologeneric"
    ) -> list[list[float]]:
        """The rows that are not zeros."""
        reply = self.ask(
            {"shape": tensor.shape, "dtype": tensor.dtype.name, "model_type": model_type},
            tensor.tobytes(),
        )
        return [row for row in np.frombuffer(reply, np.float32).reshape(20, 6).tolist() if any(row)]


@contextlib.contextmanager
def plugin_for(address: str) -> Iterator[Plugin]:
    with zmq.Context() as context, context.socket(zmq.REQ) as socket:
        socket.setsockopt(zmq.RCVTIMEO, int(LIMIT_S * 1000))
        socket.setsockopt(zmq.LINGER, 0)
        socket.connect(address)
        yield Plugin(socket)


@contextlib.contextmanager
def detector(device: str, timeout_s: float = 9.0, **settings: Any) -> Iterator[Plugin]:
    """Run a Frigate server for the device at this address, and yield a connected plugin."""
    with Client(device) as client:
        server = FrigateServer(
            FrigateConfig(
                listen="tcp://127.0.0.1:*", address=device, timeout_s=timeout_s, **settings
            ),
            client,
        )
        thread = threading.Thread(target=server.run)
        thread.start()
        try:
            with plugin_for(server.address) as plugin:
                yield plugin
        finally:
            server.stop()
            thread.join()
