"""An HTTP connection to one model of an inference server, such as Triton or KServe.

Source: github.com/kserve/open-inference-protocol, specification/protocol/inference_rest.md, with
Triton's extension for binary tensors.
"""

from __future__ import annotations

import http.client
import socket
import ssl
import threading
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec
import numpy as np

from drlctl.runtime.artifacts.tensor_types import BYTES, DATATYPE_NAMES, DATATYPES
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.inference.providers import BackendConfig
from drlctl.runtime.inference.sessions import (
    RunCancelled,
    raise_if_cancelled,
    wait_unless_cancelled,
)
from drlctl.runtime.storage.text import read_text

JSON_LENGTH = "Inference-Header-Content-Length"


class BackendError(SystemFailure):
    """The server gave no usable response.

    `status`: the HTTP status if the input may be the cause, else 0.
    """

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class _ServerOutput(msgspec.Struct):
    name: str
    datatype: str
    shape: list[int]
    parameters: dict[str, Any] | None = None
    data: list[Any] | None = None


class _ServerResponse(msgspec.Struct):
    outputs: list[_ServerOutput]


class BackendConnection:
    """One connection, for one thread at a time.

    It connects with the first request, and cannot be used after an error.
    """

    def __init__(self, url: str, config: BackendConfig) -> None:
        self._url = urlsplit(url)
        self._config = config
        self._http: http.client.HTTPConnection | None = None
        self._headers: dict[str, str] = {}

    def infer(
        self, inputs: Mapping[str, np.ndarray], limit_s: float, max_bytes: int, *, is_binary: bool
    ) -> dict[str, np.ndarray]:
        """The outputs by their names.

        Raises BackendError, at the latest after `limit_s`, and RunCancelled. `max_bytes` bounds the
        reply.

        It uses a thread, because a socket's timeout covers neither a name server nor a peer that
        sends byte by byte.
        """
        outputs = Future[dict[str, np.ndarray]]()

        def exchange() -> None:
            try:
                outputs.set_result(
                    self._post(*_encode_request(inputs, is_binary=is_binary), limit_s, max_bytes)
                )
            except Exception as exc:  # noqa: BLE001  # the caller's thread raises it
                self.close()
                outputs.set_exception(exc)

        threading.Thread(target=exchange, name="backend", daemon=True).start()
        try:
            wait_unless_cancelled(limit_s, outputs)
            return outputs.result(0.0)
        except (TimeoutError, RunCancelled) as exc:
            # The shutdown wakes the thread. It bypasses the method of a TLS socket, which drops
            # state that the thread still uses.
            if self._http is not None and (opened := self._http.sock) is not None:
                with suppress(OSError):
                    socket.socket.shutdown(opened, socket.SHUT_RDWR)
            outputs.add_done_callback(lambda _: self.close())
            raise_if_cancelled()
            raise BackendError("it does not respond in time") from exc
        except BackendError:
            raise
        except OSError as exc:
            raise BackendError(f"it cannot be reached: {exc}") from exc
        except Exception as exc:  # HTTP, JSON and numpy have errors of many kinds
            raise BackendError(
                f"its response does not follow the Open Inference Protocol: {self._quote(exc)}"
            ) from exc

    @property
    def is_open(self) -> bool:
        """Whether the next request would use the same socket."""
        return self._http is not None and self._http.sock is not None

    def close(self) -> None:
        """Close the socket."""
        if self._http is not None:
            self._http.close()

    def _quote(self, said: object) -> str:
        """The server's words for an error message.

        A server may echo its token in any encoding, so then they are left out.
        """
        return "see the server's log" if self._config.token_file else f"{said!r:.200}"

    def _connect(self, limit_s: float) -> http.client.HTTPConnection:
        """Make a connection.

        The token and the certificates are read each time, because they get renewed.
        """
        if self._config.token_file:
            token = read_text(Path(self._config.token_file), BackendError)
            self._headers["Authorization"] = "Bearer " + "".join(token.split())
        if self._url.scheme == "http":
            return http.client.HTTPConnection(self._url.netloc, timeout=limit_s)
        context = ssl.create_default_context(cafile=self._config.ca_file or None)
        return http.client.HTTPSConnection(self._url.netloc, timeout=limit_s, context=context)

    def _post(
        self, body: bytes, headers: dict[str, str], limit_s: float, max_bytes: int
    ) -> dict[str, np.ndarray]:
        self._http = self._http or self._connect(limit_s)
        if self._http.sock is not None:
            self._http.sock.settimeout(limit_s)

        self._http.request("POST", f"{self._url.path}/infer", body, self._headers | headers)
        with self._http.getresponse() as response:
            if response.status != http.HTTPStatus.OK:
                raise BackendError(
                    f"it returned {response.status}:"
                    f" {self._quote(response.read(200).decode(errors='replace'))}",
                    response.status,
                )
            result = response.read(max_bytes)
            if response.read(1):
                raise BackendError(f"its response has more than {max_bytes} bytes", response.status)

        return _decode_response(
            memoryview(result), int(response.getheader(JSON_LENGTH, len(result)))
        )


def _encode_request(
    inputs: Mapping[str, np.ndarray], *, is_binary: bool
) -> tuple[bytes, dict[str, str]]:
    """The body and its headers."""
    described = []
    for name, tensor in inputs.items():
        if is_binary:
            values = {"parameters": {"binary_data_size": tensor.nbytes}}
        else:
            values = {"data": tensor.ravel().tolist()}
        described.append(
            {
                "name": name,
                "datatype": DATATYPE_NAMES.get(tensor.dtype.name, BYTES),
                "shape": tensor.shape,
                **values,
            }
        )

    if not is_binary:
        return msgspec.json.encode({"inputs": described}), {"Content-Type": "application/json"}
    text = msgspec.json.encode({"inputs": described, "parameters": {"binary_data_output": True}})
    body = b"".join([text, *(tensor.tobytes() for tensor in inputs.values())])
    return body, {"Content-Type": "application/octet-stream", JSON_LENGTH: str(len(text))}


def _decode_response(body: memoryview, json_bytes: int) -> dict[str, np.ndarray]:
    outputs = {}
    binary = body[json_bytes:]
    for output in msgspec.json.decode(body[:json_bytes], type=_ServerResponse).outputs:
        dtype = "object" if output.datatype == BYTES else DATATYPES[output.datatype]
        num_bytes = (output.parameters or {}).get("binary_data_size")
        if num_bytes is None:
            values = np.array(output.data, dtype)
        else:
            values = np.frombuffer(binary[:num_bytes], dtype).copy()
            binary = binary[num_bytes:]
        outputs[output.name] = values.reshape(output.shape)
    return outputs
