"""An HTTP server in a thread of its own: uvicorn, with limits on connections and headers."""

from __future__ import annotations

import contextlib
import re
import socket
import threading
from collections.abc import Container
from pathlib import Path
from typing import Any

import uvicorn
from starlette.types import ASGIApp
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from drlctl.runtime.errors import InvalidConfig

MAX_HEADER_BYTES = 1 << 16

MAX_CONNECTIONS = 200
"""A further connection ends the oldest one without an inference, so that silent clients neither use up files nor lock others out."""


class HttpServer:
    """Serves an application until it is closed.  Raises InvalidConfig if it cannot bind the address, or for an invalid certificate."""

    def __init__(self, address: str, app: ASGIApp, certificate: Path | None, waiting: Container[tuple[str, int]]) -> None:
        """`address`: HOST:PORT.  `waiting`: the addresses of the clients whose connections are the last to be ended."""
        host, port = parse_host_port(address)
        config = uvicorn.Config(
            app,
            ssl_certfile=certificate,
            loop="asyncio",
            http=_BoundedProtocol,
            ws="none",
            lifespan="off",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            timeout_graceful_shutdown=1,
            backlog=MAX_CONNECTIONS // 4,  # asyncio accepts so many before it closes any
        )
        try:
            config.load()
        except OSError as exc:  # also of the ssl module
            raise InvalidConfig(f"{certificate} must have a certificate and its private key, in PEM format: {exc}") from exc
        try:
            listener = _Listener(host, port, waiting)
        except OSError as exc:
            raise InvalidConfig(f"cannot serve HTTP on {address}: {exc.strerror or exc}; choose another --http HOST:PORT") from exc
        shown = f"[{host}]" if ":" in host else host
        self.address = f"http{'s' if certificate else ''}://{shown}:{listener.getsockname()[1]}"
        self._server = uvicorn.Server(config)
        self._thread = threading.Thread(target=self._server.run, kwargs={"sockets": [listener]}, name="http", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop serving; safe to call twice."""
        self._server.should_exit = True
        self._thread.join()


def parse_host_port(address: str) -> tuple[str, int]:
    """Split HOST:PORT.  Raises InvalidConfig for anything else."""
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise InvalidConfig(f"--http must be HOST:PORT with a port in 0..65535, like 127.0.0.1:9100, got {address!r}")
    return host.strip("[]"), int(port)


_UPGRADE = re.compile(rb"\r\nupgrade:[^\r]*", re.IGNORECASE)


class _BoundedProtocol(HttpToolsProtocol):
    """uvicorn's fast parser of HTTP, with three faults mended.

    It would keep headers of any length.  And it would skip the body of a request that offers an upgrade to HTTP/2, as Java's do.
    When it stops, it would wait for the endless stream of a live page, and then log a traceback.
    """

    _num_other_bytes = 0
    """Received since the last part of a body, or the end of a request."""

    _is_between_requests = True

    def data_received(self, data: bytes) -> None:
        if self._is_between_requests and (upgrade := _UPGRADE.search(data, 0, max(0, data.find(b"\r\n\r\n")))):
            data = data[: upgrade.start()] + data[upgrade.end() :]
        self._is_between_requests = False
        self._num_other_bytes += len(data)
        super().data_received(data)
        if self._num_other_bytes > MAX_HEADER_BYTES and not self.transport.is_closing():
            self.send_400_response(f"The headers have more than {MAX_HEADER_BYTES} bytes.")

    def on_body(self, body: bytes) -> None:
        self._num_other_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        self._is_between_requests = True
        self._num_other_bytes = 0
        super().on_message_complete()

    def shutdown(self) -> None:
        if self.cycle is not None and self.cycle.chunked_encoding:
            self.transport.close()
        super().shutdown()


class _Listener(socket.socket):
    """A listening socket that ends the oldest of its connections if there are too many."""

    def __init__(self, host: str, port: int, waiting: Container[tuple[str, int]]) -> None:
        """`waiting`: the addresses of the clients that should be kept.  Raises OSError."""
        super().__init__(socket.AF_INET6 if ":" in host else socket.AF_INET)
        self._waiting = waiting
        self._accepted: list[tuple[socket.socket, Any]] = []
        try:
            self.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # or else a body waits 40 ms behind its headers
            self.bind((host, port))
            self.listen(MAX_CONNECTIONS)
        except OSError:
            self.close()
            raise

    def accept(self) -> tuple[socket.socket, object]:
        """Accept a connection.  The event loop calls it, also for connections that never finish their TLS handshake."""
        accepted = super().accept()
        self._accepted = [each for each in self._accepted if each[0].fileno() >= 0]
        if len(self._accepted) >= MAX_CONNECTIONS:
            oldest = next((index for index, (_, client) in enumerate(self._accepted) if client[:2] not in self._waiting), 0)
            with contextlib.suppress(OSError):  # the client has ended it already
                self._accepted.pop(oldest)[0].shutdown(socket.SHUT_RDWR)
        self._accepted.append(accepted)
        return accepted
