"""An HTTP server.

Its event loop runs in a thread of its own, except while a node borrows it to run HTTP and decisions
in one loop.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from drlctl.http_server.connection import (
    MAX_CONNECTIONS,
    READ_BYTES,
    Handler,
    HttpConnection,
    HttpResponse,
)
from drlctl.http_server.listener import Listener
from drlctl.http_server.stranger_budget import StrangerBudget
from drlctl.http_server.tls import LoadCertificate, make_tls_context
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.event_loop import make_event_loop
from drlctl.runtime.host.limits import allow_open_files
from drlctl.runtime.transport.addresses import format_url
from drlctl.runtime.transport.tcp import stamp_arrivals

CLOSING_S = 1.0
"""Time that requests in progress have left when the server closes."""
_STOPPING = HttpResponse(
    b'{"error": "the server is stopping"}\n', 503, "application/json", {"Retry-After": "1"}
)


class HttpServer:
    """Serves `app` on HOST:PORT until it is closed.

    Raises InvalidConfig if it cannot bind the address, or for an invalid certificate.
    """

    def __init__(
        self, address: str, app: Handler, certificate: LoadCertificate | None = None
    ) -> None:
        host, port = parse_host_port(address)
        tls = make_tls_context(certificate) if certificate is not None else None
        allow_open_files()  # macOS allows 256 by default, which is less than MAX_CONNECTIONS
        is_ipv6 = ":" in host
        try:
            family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
            listener = socket.create_server(
                (host, port),
                family=family,
                backlog=MAX_CONNECTIONS,
                dualstack_ipv6=is_ipv6 and socket.has_dualstack_ipv6(),
            )
        except OSError as exc:
            raise InvalidConfig(
                f"cannot serve HTTP on {address}: {exc.strerror or exc}; choose another --http"
                " HOST:PORT"
            ) from exc

        stamp_arrivals(listener)
        scheme = "https" if certificate else "http"
        self.address = format_url(scheme, host, listener.getsockname()[1])
        self._connections: set[HttpConnection] = set()
        self._loop = make_event_loop()
        buffer = memoryview(bytearray(READ_BYTES))
        connect = partial(HttpConnection, app, tls, self._connections, StrangerBudget(), buffer)
        self._listener = Listener(self._loop, listener, connect)
        self._start_thread()

    def _start_thread(self) -> None:
        self._thread = threading.Thread(target=self._loop.run_forever, name="http", daemon=True)
        self._thread.start()

    def _stop_thread(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    @contextmanager
    def lend_loop(self) -> Iterator[asyncio.AbstractEventLoop]:
        """The stopped event loop, which the caller must run during the block.

        Connections stay open.
        """
        self._stop_thread()
        try:
            yield self._loop
        finally:
            self._start_thread()

    def close(self) -> None:
        """Stop serving; safe to call twice."""
        if not self._loop.is_closed():
            asyncio.run_coroutine_threadsafe(self._end_connections(), self._loop).result()
            self._stop_thread()
            self._loop.close()

    async def _end_connections(self) -> None:
        self._listener.close()
        if finite := [
            each.task
            for each in self._connections
            if each.task is not None and not each.is_streaming
        ]:
            await asyncio.wait(finite, timeout=CLOSING_S)

        for connection in list(self._connections):
            connection.close(_STOPPING if connection.task is not None else None)
        await asyncio.sleep(0)  # the loop sends what the kernel accepts
        for connection in list(self._connections):
            connection.abort()

        if cancelled := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(cancelled, timeout=CLOSING_S)


def parse_host_port(address: str) -> tuple[str, int]:
    """Split HOST:PORT. Raises InvalidConfig for anything else."""
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise InvalidConfig(
            "--http must be HOST:PORT with a port in 0..65535, like 127.0.0.1:9100, got"
            f" {address!r}"
        )
    return host.strip("[]"), int(port)
