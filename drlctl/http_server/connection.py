"""One HTTP/1.1 connection, with limits on headers, pipelining, unread bodies and unsent responses.

httptools parses the bytes and calls the `on_` methods. One task answers the connection's requests
in order. The application gets each request once its headers are complete, so it can refuse one
without reading the body. If the client disconnects, the task is cancelled.

Until the application trusts a connection, its bytes are decrypted and parsed in slices, as the
strangers' budget allows (stranger_budget.py). The rest of a refused stranger's body is neither.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from collections import Counter, deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from functools import lru_cache
from http.client import responses
from itertools import chain
from typing import Any
from urllib.parse import unquote

import httptools
import msgspec

from drlctl.http_server.stranger_budget import StrangerBudget
from drlctl.http_server.tls import TlsSession
from drlctl.runtime.transport.tcp import is_sending, measure_unread_s

log = logging.getLogger(__name__)

MAX_HEADER_BYTES = 1 << 16
MAX_HEADERS = 100
"""Most headers of a request, the same limit as in Apache.

A header takes 4 bytes on the wire, and 100 in memory.
"""
MAX_PATH_BYTES = 1 << 10
"""Decoding a path blocks the event loop for about 1 µs per percent sign, before any access check.
"""
MAX_PIPELINED = 16
"""Most requests of a connection that wait for the response to an earlier one."""
MAX_UNREAD_BYTES = 1 << 16
"""A connection stops reading while more bytes than this wait for the application."""
MAX_UNSENT_BYTES = 128 << 20
"""Most unsent bytes of responses on all connections, except the one with the newest response."""
MAX_CONNECTIONS = 400
"""Beyond this number, a new connection ends an old one.

That way, silent clients neither use up files nor lock others out.
"""
SLICE_BYTES = 1 << 14
"""The most bytes of a stranger that are parsed at once. The worst take about a millisecond."""
OVERHEAD_S = 1e-4
"""A stranger's charge for each slice and each response, for the work around the parser."""
LINGER_S = 10.0
"""The time in which a refused stranger may finish its upload, and so get to read the refusal."""
READ_BYTES = 1 << 18
"""The most bytes that are read at once."""
HANDSHAKE_PAUSE_S = 0.1
"""A client that is silent for longer after a step of the TLS handshake had no request waiting."""


class HttpRequest(msgspec.Struct, kw_only=True):
    """A request whose body may still be arriving."""

    connection: HttpConnection
    method: str
    path: str
    query: str
    headers: dict[str, str]
    """By name in lower case. Of repeated headers, the first counts."""
    keeps_alive: bool
    expects_continue: bool
    """Whether the client waits for status 100 before it sends the body."""
    unread: bytearray = bytearray()
    """The part of the body that has arrived, and that `HttpConnection.read` has not returned yet.
    """
    began_at_s: float
    """When its first byte reached this host, by `perf_counter`."""
    received_at_s: float = 0.0
    """When the end of the body reached this host; 0 until it has been read."""
    on_delivery: Callable[[], None] | None = None
    """Called once the client has received the response, or has gone."""


class HttpResponse(msgspec.Struct, frozen=True):
    """A response. If the body is a generator, it is streamed, and the connection ends with it."""

    body: bytes | AsyncGenerator[bytes]
    status: int = 200
    media_type: str = "text/plain; charset=utf-8"
    headers: Mapping[str, str] = {}


Handler = Callable[[HttpRequest], HttpResponse | Awaitable[HttpResponse]]


class HttpConnection(asyncio.BufferedProtocol):
    """Serves `app` to one client.

    `connections` has all open connections of the server. They share `buffer` for reading.
    """

    def __init__(
        self,
        app: Handler,
        tls: ssl.SSLContext | None,
        connections: set[HttpConnection],
        budget: StrangerBudget,
        buffer: memoryview,
    ) -> None:
        self.is_trusted = False
        self.is_streaming = False
        self.task: asyncio.Task[None] | None = None
        """The task that answers `_requests`; None while there are none."""
        self._app = app
        self._tls = TlsSession(tls) if tls is not None else None
        self._connections = connections
        self._budget = budget
        self._buffer = buffer
        self._arrived_at_s = 0.0
        """When the bytes that were read last have reached this host."""
        self._handshake_at_s = 0.0
        """When the TLS handshake began for which the first request has waited; 0 for none."""
        self._began_at_s = 0.0
        """The start of the request that is being parsed."""
        self._charged_s = 0.0
        self._deferred = bytearray()
        """Received bytes that wait for the budget. The connection reads no more meanwhile."""
        self._linger: asyncio.TimerHandle | None = None
        """Set once a stranger's body is being dropped. It ends the connection."""
        self._requests: deque[HttpRequest] = deque()
        self._url = bytearray()
        self.on_url = self._url.extend
        self._headers: list[tuple[str, str]] = []
        self._is_answered = False
        """Whether the response to the oldest request has begun."""
        self._header_bytes = 0
        """Bytes received since the last part of a body, or since the end of a request."""
        self._unread_bytes = 0
        self._unsent_bytes = 0
        self._used_at_s = time.perf_counter()
        self._answered_at_s = 0.0
        self._progress = asyncio.Event()
        """Wakes the task when bytes have arrived, or a response has left."""

    # ------------------------------------------------------------ called by the transport

    def connection_made(self, transport: Any) -> None:
        """Keep the server within MAX_CONNECTIONS. Connections count before their TLS handshake."""
        self._transport: asyncio.Transport = transport
        self._host = (transport.get_extra_info("peername") or ("",))[0]
        self._fd = transport.get_extra_info("socket").fileno()
        self._start_parser()
        if len(self._connections) >= MAX_CONNECTIONS:
            self._choose_to_end().abort()
        self._connections.add(self)

    def _start_parser(self) -> None:
        self._parser = httptools.HttpRequestParser(self)
        # Ignores bytes after a connection's last request.
        self._parser.set_dangerous_leniencies(lenient_data_after_close=True)

    def _choose_to_end(self) -> HttpConnection:
        """The least recently used untrusted connection of the host that has most of them.

        If few are untrusted, that of all idle ones.
        """
        by_age = sorted(self._connections, key=lambda each: each._used_at_s)
        strangers = [each for each in by_age if not each.is_trusted]
        if len(strangers) < MAX_CONNECTIONS // 4:  # each new client needs time to show its token
            # If all wait for responses, the newest request goes. The oldest is being computed, so
            # ending it would waste the node's time.
            others = [
                each
                for each in by_age
                if each._is_answered or not (each._requests and each._requests[0].received_at_s)
            ]
            return min(
                others,
                key=lambda each: each.task is not None and not each._is_answered,
                default=by_age[-1],
            )

        by_host = Counter(each._host for each in strangers)
        return max(strangers, key=lambda each: by_host[each._host])

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the request in progress, and break reference cycles to free buffers at once."""
        self._connections.discard(self)
        self._budget.withdraw(self._host, self._take_turn)
        self._deferred.clear()
        if self._requests:
            _report_delivery(self._requests[0])
        self._requests.clear()
        del self._parser
        if self._linger is not None:
            self._linger.cancel()
        if self.task is not None:
            self.task.cancel()
            self.task = None

    def get_buffer(self, sizehint: int) -> memoryview:
        """Date the bytes that are about to be read. The client has waited while they lay unread.

        After the read it would be too late, because that lets more of a large upload arrive.
        """
        self._arrived_at_s = time.perf_counter() - measure_unread_s(self._fd)
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Process the bytes: at once for a trusted client, and else as the budget allows."""
        data = bytes(self._buffer[:nbytes])
        if self.is_trusted:
            self._process(data)
            return

        self._deferred += data
        while self._deferred and self._budget.may_work():
            self._process_slice()
        if self._deferred:
            self._transport.pause_reading()
            self._budget.enqueue(self._host, self._take_turn)

    def _take_turn(self) -> None:
        self._process_slice()
        if self._deferred:
            self._budget.enqueue(self._host, self._take_turn)
        else:
            self._end_deferral()

    def _end_deferral(self) -> None:
        if self._unread_bytes <= MAX_UNREAD_BYTES and not self._transport.is_closing():
            self._transport.resume_reading()

    def _process_slice(self) -> None:
        self._charge(OVERHEAD_S)
        if self._linger is not None or self._transport.is_closing():
            self._deferred.clear()
            return

        began_at_s = time.thread_time()
        data = bytes(self._deferred[:SLICE_BYTES])
        del self._deferred[:SLICE_BYTES]
        self._process(data)
        self._charge(time.thread_time() - began_at_s)

    def _charge(self, cpu_s: float) -> None:
        self._charged_s += cpu_s
        self._budget.charge(cpu_s)

    def trust(self) -> None:
        """The client has passed the access checks. The strangers get back what it has cost."""
        self.is_trusted = True
        self._budget.charge(-self._charged_s)
        if self._deferred:
            self._budget.withdraw(self._host, self._take_turn)
            data = bytes(self._deferred)
            self._deferred.clear()
            self._process(data)
            self._end_deferral()

    def _process(self, data: bytes) -> None:
        """Parse the bytes, and start or wake the task."""
        if self._tls is not None and not (data := self._decrypt(self._tls, data)):
            return
        self._header_bytes += len(data)
        try:
            self._parse(data)
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            text = b"The request is no valid HTTP/1.1, or its path or headers are too long.\n"
            self.close(HttpResponse(text, 400))

        if self._header_bytes > MAX_HEADER_BYTES:
            self.close(
                HttpResponse(b"The headers have more than %d bytes.\n" % MAX_HEADER_BYTES, 400)
            )
        if not self._requests or self._transport.is_closing():
            return

        self._unread_bytes += len(data)
        if self._unread_bytes > MAX_UNREAD_BYTES:
            self._transport.pause_reading()
        if self.task is None:
            self.task = asyncio.get_running_loop().create_task(self._serve())
        else:
            self._progress.set()

    def _decrypt(self, tls: TlsSession, data: bytes) -> bytes:
        """The plain bytes. Until the first request, it also follows the handshake."""
        plain = tls.receive(data, self._transport)
        if not self._began_at_s:
            has_paused = self._arrived_at_s > self._used_at_s + HANDSHAKE_PAUSE_S
            if has_paused or not self._handshake_at_s:
                self._handshake_at_s = self._arrived_at_s
            self._used_at_s = time.perf_counter()
        return plain

    def _parse(self, data: bytes) -> None:
        """The parser stops before the body of a request that offers HTTP/2, as Java's do.

        So it is parsed again without the offer.
        """
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            request = self._requests.pop()
            if "upgrade" not in request.headers:  # CONNECT
                raise
            head = (
                f"{request.method} {self._url.decode('latin-1')}"
                f" HTTP/{self._parser.get_http_version()}\r\n"
            )
            head += "".join(
                f"{name}: {value}\r\n" for name, value in self._headers if name != "upgrade"
            )
            self._url.clear()
            self._headers = []
            self._start_parser()
            self._parse(f"{head}\r\n".encode("latin-1") + data[upgrade.args[0] :])

    def pause_writing(self) -> None:
        """Keep unsent responses within MAX_UNSENT_BYTES.

        To do so, it ends the other connections that have the most unsent bytes.
        """
        while sum(each._unsent_bytes for each in self._connections) > MAX_UNSENT_BYTES:
            max(self._connections, key=lambda each: each._unsent_bytes).abort()
        self._unsent_bytes = self._transport.get_write_buffer_size()

    def resume_writing(self) -> None:
        """The client has read the response."""
        self._unsent_bytes = 0
        self._progress.set()

    # ----------------------------------------------- called by the parser, which an exception stops

    def on_message_begin(self) -> None:
        """Note the time from which the request's deadline counts."""
        self._began_at_s = self._handshake_at_s or self._arrived_at_s
        self._handshake_at_s = 0.0

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a header."""
        if len(self._headers) >= MAX_HEADERS:
            raise ValueError("too many headers")
        self._headers.append((name.lower().decode("latin-1"), value.rstrip().decode("latin-1")))

    def on_headers_complete(self) -> None:
        """Queue the request.

        End the connection if requests pile up, or a response is still unsent.
        """
        if len(self._requests) > MAX_PIPELINED or self._unsent_bytes:
            self.abort()
            raise ValueError("the client sends requests faster than it reads the responses")

        if sum(map(len, chain([self._url], *self._headers))) > MAX_HEADER_BYTES:
            raise ValueError("the headers are too long")

        path, query = _split_url(bytes(self._url))
        headers = dict(reversed(self._headers))
        request = HttpRequest(
            connection=self,
            method=self._parser.get_method().decode("ascii"),
            path=path,
            query=query,
            headers=headers,
            keeps_alive=self._parser.should_keep_alive()
            and self._parser.get_http_version() == "1.1",
            expects_continue=headers.get("expect", "").lower() == "100-continue",
            began_at_s=self._began_at_s,
        )
        self._requests.append(request)

    def on_body(self, part: bytes) -> None:
        """Collect a part of the body."""
        self._header_bytes = 0
        self._requests[-1].unread += part

    def on_message_complete(self) -> None:
        """Note the end of the body, and expect the next request."""
        if self._parser.should_upgrade():  # `_parse` begins it again
            return
        self._used_at_s = time.perf_counter()
        self._requests[-1].received_at_s = self._arrived_at_s
        self._header_bytes = 0
        self._url.clear()
        self._headers = []

    # ------------------------------------------------------------ the task

    async def read(self, request: HttpRequest) -> bytearray:
        """The next part of a request's body; empty at its end."""
        if request.expects_continue:
            request.expects_continue = False
            self._write(b"HTTP/1.1 100 Continue\r\n\r\n")
        while not (request.unread or request.received_at_s):
            self._resume_reading()
            await self._wait()
        self._resume_reading()
        part = request.unread
        request.unread = bytearray()
        return part

    def measure_lag_s(self, request: HttpRequest) -> float:
        """The time for which a complete request has waited, other than for an earlier response."""
        return time.perf_counter() - max(request.received_at_s, self._answered_at_s)

    def write_early(self, request: HttpRequest, response: HttpResponse) -> None:
        """Write the response to a complete request now. The application must then return it too."""
        self._write_response(request, response, keeps_alive=request.keeps_alive)

    def _write_response(
        self, request: HttpRequest, response: HttpResponse, *, keeps_alive: bool
    ) -> None:
        self._is_answered = True
        self._answered_at_s = time.perf_counter()
        self._write(_encode(response, keeps_alive=keeps_alive, with_body=request.method != "HEAD"))

    def _resume_reading(self) -> None:
        if len(self._requests) <= 1 and not self._transport.is_closing():
            self._unread_bytes = 0
            if not self._deferred:
                self._transport.resume_reading()

    async def _wait(self) -> None:
        self._progress.clear()
        await self._progress.wait()

    async def _serve(self) -> None:
        try:
            while self._requests and not self._transport.is_closing():
                request = self._requests[0]
                # Only a connection that reads notices a disconnect.
                if self._unread_bytes > MAX_UNREAD_BYTES:
                    self._resume_reading()
                response = self._app(request)
                await self._respond(
                    request, response if isinstance(response, HttpResponse) else await response
                )
                self._requests.popleft()
                self._is_answered = False
        except Exception:
            log.exception("an HTTP request caused an error")
            self.close(HttpResponse(b"Internal Server Error\n", 500))

        self.task = None
        if self._unread_bytes > MAX_UNREAD_BYTES:
            self._resume_reading()
        self._unread_bytes = 0

    async def _respond(self, request: HttpRequest, response: HttpResponse) -> None:
        withholds_body = request.expects_continue and not request.received_at_s
        drops_body = not (self.is_trusted or request.received_at_s)
        is_last = withholds_body or drops_body or not isinstance(response.body, bytes)
        keeps_alive = request.keeps_alive and not is_last
        if not self.is_trusted:
            self._charge(OVERHEAD_S)

        if not self._is_answered:
            self._write_response(request, response, keeps_alive=keeps_alive)
        if not isinstance(response.body, bytes):
            await self._stream(request, response.body)
        # A client that does not read may keep only the unsent bytes in memory.
        request.unread.clear()
        del response
        while self._unsent_bytes:
            await self._wait()
        if request.on_delivery is not None:
            await self._wait_for_kernel()
            _report_delivery(request)

        # Discard the body of a refused request. Closing before its end would reset the connection,
        # and the client would lose the response.
        if drops_body:
            self._begin_lingering()
            return
        while not (request.received_at_s or withholds_body):
            await self.read(request)
        if not keeps_alive:
            self.close()

    async def _wait_for_kernel(self) -> None:
        """Wait until the kernel has sent the response, or the client's next request shows that.

        On a slow link, its buffer holds seconds of data.
        """
        began_at_s = time.perf_counter()
        while len(self._requests) == 1 and is_sending(self._fd):
            pause_s = 0.001 + 0.02 * (time.perf_counter() - began_at_s)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._wait(), pause_s)

    def _begin_lingering(self) -> None:
        """Stop sending, and drop all that arrives, until the client closes or LINGER_S is over."""
        if self._transport.is_closing():
            return
        self._linger = asyncio.get_running_loop().call_later(LINGER_S, self.abort)
        if self._tls is not None:
            self._transport.write(self._tls.close())
        self._transport.write_eof()

        while len(self._requests) > 1:  # they may have come while the response was leaving
            self._requests.pop()
        self._resume_reading()

    async def _stream(self, request: HttpRequest, parts: AsyncGenerator[bytes]) -> None:
        self.is_streaming = True
        async with aclosing(parts):
            async for part in parts:
                if request.method == "HEAD":
                    return
                self._write(part)
                while self._unsent_bytes:
                    await self._wait()

    def _write(self, data: bytes) -> None:
        if self._linger is None and not self._transport.is_closing():
            self._transport.write(data if self._tls is None else self._tls.encrypt(data))

    def close(self, error: HttpResponse | None = None) -> None:
        """Close the connection once all data are sent.

        The client gets `error`, unless another response has begun.
        """
        if error is not None and not self._is_answered:
            self._write(_encode(error, keeps_alive=False, with_body=True))
        if self._tls is not None and self._linger is None and not self._transport.is_closing():
            self._transport.write(self._tls.close())
        self._transport.close()

    def abort(self) -> None:
        """Close the connection at once, and drop its unsent data."""
        self._connections.discard(self)
        self._transport.abort()


@lru_cache(maxsize=16)
def _split_url(url: bytes) -> tuple[str, str]:
    """A URL's decoded path, and its query. Raises ValueError and HttpParserError."""
    parts = httptools.parse_url(url)
    if len(parts.path) > MAX_PATH_BYTES:
        raise ValueError("the path is too long")
    return unquote(parts.path.decode("ascii")), (parts.query or b"").decode("latin-1")


def _report_delivery(request: HttpRequest) -> None:
    on_delivery = request.on_delivery
    request.on_delivery = None
    if on_delivery is not None:
        on_delivery()


def _encode(response: HttpResponse, *, keeps_alive: bool, with_body: bool) -> bytes:
    """A response on the wire; only the headers of a streamed one."""
    head = (
        f"HTTP/1.1 {response.status} {responses[response.status]}\r\ncontent-type:"
        f" {response.media_type}\r\n"
    )
    for name, value in response.headers.items():
        head += f"{name.lower()}: {value}\r\n"

    if not keeps_alive:
        head += "connection: close\r\n"
    if not isinstance(response.body, bytes):
        return f"{head}\r\n".encode()

    head += f"content-length: {len(response.body)}\r\n\r\n"
    return head.encode() + (response.body if with_body else b"")
