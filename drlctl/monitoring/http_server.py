"""An HTTP server in a thread of its own: uvicorn, with limits on connections, headers, waiting requests and unread responses."""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
import threading
import time
from asyncio.sslproto import SSLProtocol
from collections import Counter
from collections.abc import Callable, Container, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import lru_cache
from typing import Any

import uvicorn
from starlette.types import ASGIApp
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.transport.tcp import abort

MAX_HEADER_BYTES = 1 << 16
MAX_HEADERS = 100
"""Most headers of a request, the same limit as in Apache.  A header takes 4 bytes on the wire, and 100 in memory."""
MAX_PIPELINED = 16
"""Most requests of a connection that wait for the answer to an earlier one."""
MAX_UNSENT_BYTES = 128 << 20
"""Most unsent bytes of responses on all connections together, not counting the connection with the newest response."""
MAX_CONNECTIONS = 200
"""Beyond this number, a new connection ends an old one, so that silent clients neither use up files nor lock others out."""
TLS_BUFFER_BYTES = 1 << 15
"""asyncio gives each connection a buffer of 256 kB before its handshake, and OpenSSL keeps another of that size."""
RENEW_S = 30.0

LoadCertificate = Callable[[ssl.SSLContext], None]
"""Gives a server its present certificate.  Raises OSError and InvalidConfig."""


class HttpServer:
    """Serves an application until it is closed.  Raises InvalidConfig if it cannot bind the address, or for an invalid certificate."""

    def __init__(
        self, address: str, app: ASGIApp, certificate: LoadCertificate | None, waiting: Container[object], trusted: set[object]
    ) -> None:
        """`address`: HOST:PORT.

        The application keeps in `waiting` the addresses of the clients with an inference, and adds to `trusted` those that have shown
        the token, if one is needed.  With too many connections, `_Listener` chooses by them which one to end.
        """
        SSLProtocol.max_size = TLS_BUFFER_BYTES
        host, port = parse_host_port(address)
        config = uvicorn.Config(
            app,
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
        config.load()
        if certificate is not None:
            config.ssl = _make_tls(certificate)
        try:
            listener = _Listener(host, port, waiting, trusted)
        except OSError as exc:
            raise InvalidConfig(f"cannot serve HTTP on {address}: {exc.strerror or exc}; choose another --http HOST:PORT") from exc
        shown = f"[{host}]" if ":" in host else host
        self.address = f"http{'s' if certificate else ''}://{shown}:{listener.getsockname()[1]}"
        self._server = _QuietServer(config)
        self._thread = threading.Thread(target=self._server.run, kwargs={"sockets": [listener]}, name="http", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop serving; safe to call twice."""
        with suppress(InvalidStateError):
            self._server.stopped.set_result(None)
        self._thread.join()


def _make_tls(load_certificate: LoadCertificate) -> ssl.SSLContext:
    """A context whose handshakes get a certificate that was loaded within RENEW_S.  Raises InvalidConfig."""

    # `_period` is only the key of the cache, so that the certificate is loaded once in each period.
    @lru_cache(maxsize=1)
    def load(_period: float) -> ssl.SSLContext:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        try:
            load_certificate(tls)
        except OSError as exc:  # also of the ssl module
            raise InvalidConfig(f"keys/http.pem must have a certificate and its private key in PEM format, or be deleted: {exc}") from exc
        return tls

    def renew(connection: ssl.SSLObject | ssl.SSLSocket, *_: object) -> None:
        with suppress(InvalidConfig):  # the connection keeps the first certificate
            connection.context = load(time.monotonic() // RENEW_S)

    first = load(time.monotonic() // RENEW_S)
    first.set_servername_callback(renew)  # called in each handshake
    return first


class _QuietServer(uvicorn.Server):
    """Sleeps until it is `stopped`.  uvicorn would wake ten times a second, to look at a flag and to renew the header Date."""

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.stopped = Future[None]()

    async def main_loop(self) -> None:
        await asyncio.wrap_future(self.stopped)


def parse_host_port(address: str) -> tuple[str, int]:
    """Split HOST:PORT.  Raises InvalidConfig for anything else."""
    host, colon, port = address.rpartition(":")
    if not colon or not host or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise InvalidConfig(f"--http must be HOST:PORT with a port in 0..65535, like 127.0.0.1:9100, got {address!r}")
    return host.strip("[]"), int(port)


_UPGRADE = re.compile(rb"\r\nupgrade:[^\r]*", re.IGNORECASE)


class _BoundedProtocol(HttpToolsProtocol):
    """uvicorn's fast parser of HTTP, with these faults mended.

    It would keep headers of any length, any number of pipelined requests, and all responses that clients do not read.
    It would tell only the last pipelined request that the connection has ended.
    It would skip the body of a request that offers an upgrade to HTTP/2, as Java's do.
    When it stops, it would wait for the endless stream of a live page, and then log a traceback.

    There is one instance for each connection.  `data_received` feeds the parser.  For each request, that calls `on_message_begin`,
    `on_header`, `on_body` and `on_message_complete`.  A cycle is a request with its response, and `self.cycle` is the newest one.
    `self.pipeline` has the requests that wait for the answer to an earlier one.
    """

    _num_other_bytes = 0
    """Bytes received since the last part of a body, or since the end of a request."""

    _is_between_requests = True

    _earlier: Sequence[RequestResponseCycle] = ()
    """The requests that were unanswered when the last one began."""

    def connection_made(self, transport: Any) -> None:
        """Limit the read buffer of TLS, and find `_wire`: the TCP transport, in whose buffer unsent responses wait."""
        super().connection_made(transport)
        self._wire = transport
        if self.scheme == "https":
            transport.set_read_buffer_limits(TLS_BUFFER_BYTES)
            # TLS hands a whole response to the transport below it, and has no public way to tell how much waits there
            self._wire = transport._ssl_protocol._transport

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell the earlier requests that their client is gone, so that they stop waiting for it.  uvicorn tells the newest."""
        for cycle in self._earlier:
            cycle.disconnected = True
            cycle.message_event.set()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Remove the header Upgrade, so that the parser reads the body.  Limit the headers' bytes, also within an unfinished header."""
        # Only the headers are searched.  They end at the first empty line; without one, nothing is searched.
        if self._is_between_requests and (upgrade := _UPGRADE.search(data, 0, max(0, data.find(b"\r\n\r\n")))):
            data = data[: upgrade.start()] + data[upgrade.end() :]
        self._is_between_requests = False
        self._num_other_bytes += len(data)
        super().data_received(data)
        if self._num_other_bytes > MAX_HEADER_BYTES and not self.transport.is_closing():
            self.send_400_response(f"The headers have more than {MAX_HEADER_BYTES} bytes.")

    def on_message_begin(self) -> None:
        """Note the unanswered requests for `connection_lost`.  End the connection if requests pile up, or a response is still unsent."""
        self._earlier = [cycle for cycle in (*self._earlier, self.cycle) if cycle and not cycle.response_complete]
        if len(self.pipeline) >= MAX_PIPELINED or self._wire.get_write_buffer_size():
            self._wire.abort()
            raise ValueError("the client sends requests faster than it reads the answers")  # stops the parser
        super().on_message_begin()

    def on_header(self, name: bytes, value: bytes) -> None:
        """Limit the number of headers, because many short ones take much memory."""
        if len(self.headers) >= MAX_HEADERS:
            raise ValueError("too many headers")  # uvicorn answers with status 400
        super().on_header(name, value)

    def on_response_complete(self) -> None:
        """Keep unsent responses within MAX_UNSENT_BYTES, by ending the connections that have the most."""
        if self._wire.get_write_buffer_size():
            unsent = {one._wire: one._wire.get_write_buffer_size() for one in self.connections if isinstance(one, _BoundedProtocol)}
            unsent[self._wire] = 0  # its client has had no time to read
            while sum(unsent.values()) > MAX_UNSENT_BYTES:
                largest = max(unsent, key=unsent.__getitem__)
                largest.abort()
                del unsent[largest]
        super().on_response_complete()
        if self.pipeline:  # uvicorn has just resumed reading, which would add to the requests that wait
            self.flow.pause_reading()

    def on_body(self, body: bytes) -> None:
        """A body does not count towards MAX_HEADER_BYTES."""
        self._num_other_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        """Note the time from which the request's deadline counts, and expect the headers of the next request."""
        self.scope["state"]["received_at_s"] = time.perf_counter()  # in a burst, the application sees the request much later
        self._is_between_requests = True
        self._num_other_bytes = 0
        super().on_message_complete()

    def shutdown(self) -> None:
        """End a streamed response at once, because it may be endless."""
        if self.cycle is not None and self.cycle.chunked_encoding:
            self.transport.close()
        super().shutdown()


class _Listener(socket.socket):
    """A listening socket that ends one of its connections if there are too many."""

    def __init__(self, host: str, port: int, waiting: Container[object], trusted: set[object]) -> None:
        """`waiting`: addresses of the clients that wait for an inference.  `trusted`: those that have shown the token.  Raises OSError."""
        super().__init__(socket.AF_INET6 if ":" in host else socket.AF_INET)
        self._waiting = waiting
        self._trusted = trusted
        self._accepted: dict[socket.socket, tuple[str, int]] = {}
        """Connection -> the address of its client, the oldest first."""
        try:
            self.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # or else a body waits 40 ms behind its headers
            self.bind((host, port))
            self.listen()  # clients can connect from now on; asyncio sets the backlog when the server's thread starts
        except OSError:
            self.close()
            raise

    def accept(self) -> tuple[socket.socket, object]:
        """Accept a connection.  The event loop calls it, also for connections that never finish their TLS handshake."""
        connection, address = super().accept()
        # Forget the closed connections.  Their addresses lose the trust, because another client may get them.
        self._accepted = {each: client for each, client in self._accepted.items() if each.fileno() >= 0}
        self._trusted.intersection_update(self._accepted.values())
        if len(self._accepted) >= MAX_CONNECTIONS:
            ended = self._choose_to_end()
            del self._accepted[ended]
            abort(ended.fileno())
        self._accepted[connection] = address[:2]
        return connection, address

    def _choose_to_end(self) -> socket.socket:
        """The oldest untrusted connection of the host that has most of them.  If few are untrusted, the oldest without an inference."""
        # `min` and `max` return the first of equal connections, which is the oldest.
        strangers = {each: client[0] for each, client in self._accepted.items() if client not in self._trusted}
        if len(strangers) < MAX_CONNECTIONS // 4:  # each new client needs time to show its token
            return min(self._accepted, key=lambda each: self._accepted[each] in self._waiting)
        by_host = Counter(strangers.values())
        return max(strangers, key=lambda each: by_host[strangers[each]])
