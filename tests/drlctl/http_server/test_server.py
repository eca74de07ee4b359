"""Tests of the HTTP server and its connections."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import select
import sys
import time
import urllib.request
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from drlctl.http_server.connection import MAX_HEADER_BYTES, HttpRequest, HttpResponse
from drlctl.http_server.server import HttpServer
from tests.support.live.processes import until
from tests.support.live.raw_http import LIMIT_S, connect, echo, from_file, make_request, read_all


def test_it_stops_without_an_error_while_a_page_follows_a_stream(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def endless() -> AsyncIterator[bytes]:
        yield b"first\n"
        await asyncio.Event().wait()

    with (
        contextlib.closing(HttpServer("127.0.0.1:0", lambda _: HttpResponse(endless()))) as server,
        urllib.request.urlopen(server.address, timeout=30) as stream,
    ):
        assert stream.readline() == b"first\n"
        server.close()
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.parametrize("has_tls", [False, True])
def test_a_large_body_arrives_whole(certificate: Path, *, has_tls: bool) -> None:
    used = certificate if has_tls else None
    body = random.randbytes(3_000_000)
    with (
        contextlib.closing(HttpServer("127.0.0.1:0", echo, from_file(used))) as server,
        connect(server, used) as connection,
    ):
        connection.sendall(
            make_request("/", f"Content-Length: {len(body)}", "Connection: close") + body
        )
        assert read_all(connection).endswith(b"\r\n\r\n/" + body)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells when data have arrived")
def test_a_request_is_dated_by_its_arrival_and_not_by_its_reading() -> None:
    """The loop is stopped for 0.2 s. The kernel's clock has a resolution of 10 ms or better."""
    requests: list[HttpRequest] = []

    def note(request: HttpRequest) -> HttpResponse:
        requests.append(request)
        return HttpResponse(b"%f" % request.connection.measure_lag_s(request))

    with (
        contextlib.closing(HttpServer("127.0.0.1:0", note)) as server,
        connect(server) as connection,
    ):
        with server.lend_loop():
            sent_at_s = time.perf_counter()
            connection.sendall(make_request("/", "Connection: close"))
            time.sleep(0.2)
        lag_s = float(read_all(connection).rpartition(b"\n")[2])
    assert lag_s > 0.1
    assert requests[0].received_at_s > sent_at_s - 0.05


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells when data have arrived")
@pytest.mark.parametrize("has_tls", [False, True])
def test_a_large_upload_begins_with_its_first_byte(certificate: Path, *, has_tls: bool) -> None:
    """The server stands still for 0.3 s. With TLS, the request waits for the handshake."""
    used = certificate if has_tls else None
    body = bytes(20_000_000)

    async def date(request: HttpRequest) -> HttpResponse:
        await echo(request)
        return HttpResponse(b"%f" % request.began_at_s)

    def upload() -> float:
        with connect(server, used) as connection:
            head = make_request("/", f"Content-Length: {len(body)}", "Connection: close")
            connection.sendall(head + body)
            return float(read_all(connection).rpartition(b"\n")[2])

    with (
        pytest.MonkeyPatch.context() as patch,
        contextlib.closing(HttpServer("127.0.0.1:0", date, from_file(used))) as server,
        ThreadPoolExecutor() as pool,
    ):
        patch.setattr("drlctl.http_server.connection.HANDSHAKE_PAUSE_S", LIMIT_S)
        with server.lend_loop():
            uploading = pool.submit(upload)
            until(lambda: select.select([server._listener._socket], [], [], 0)[0])
            time.sleep(0.3)
            resumed_at_s = time.perf_counter()
        assert uploading.result() < resumed_at_s


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells when data have arrived")
@pytest.mark.parametrize("step_s", [-3600, 3600])
def test_setting_the_wall_clock_does_not_age_a_request(
    monkeypatch: pytest.MonkeyPatch, step_s: float
) -> None:
    stepped = SimpleNamespace(time=lambda: time.time() + step_s)
    monkeypatch.setattr("drlctl.runtime.transport.tcp.time", stepped)
    with (
        contextlib.closing(
            HttpServer("127.0.0.1:0", lambda request: HttpResponse(b"%f" % request.began_at_s))
        ) as server,
        connect(server) as connection,
    ):
        connection.sendall(make_request("/", "Connection: close"))
        began_at_s = float(read_all(connection).rpartition(b"\n")[2])
    assert began_at_s == pytest.approx(time.perf_counter(), abs=LIMIT_S)


LAST = make_request("/last", "Connection: close")
UPGRADE = make_request("/a", "Connection: Upgrade", "Upgrade: h2c", "Content-Length: 1") + b"b"
EXCHANGES = {
    "HTTP/1.0": (b"GET /a%20b HTTP/1.0\r\n\r\n", [(200, b"/a b")]),
    "HEAD": (b"HEAD /a HTTP/1.1\r\n\r\n" + LAST, [(200, b""), (200, b"/last")]),
    "trailers": (
        make_request("/a", "Transfer-Encoding: chunked") + b"1\r\nb\r\n0\r\nX: y\r\n\r\n" + LAST,
        [(200, b"/ab"), (200, b"/last")],
    ),
    "after the last request": (LAST + make_request("/a"), [(200, b"/last")]),
    "offers of HTTP/2": (2 * UPGRADE + LAST, [(200, b"/ab"), (200, b"/ab"), (200, b"/last")]),
    "space after a value": (make_request("/a", "X: b \t") + LAST, [(200, b"/ab"), (200, b"/last")]),
    "a bug": (make_request("/bug") + LAST, [(500, b"Internal Server Error\n")]),
}


@pytest.mark.parametrize("name", EXCHANGES)
def test_requests_on_one_connection_stay_apart(name: str) -> None:
    sent, expected = EXCHANGES[name]
    with (
        contextlib.closing(HttpServer("127.0.0.1:0", echo)) as server,
        connect(server) as connection,
    ):
        connection.sendall(sent)
        responses = read_all(connection).split(b"HTTP/1.1 ")[1:]
    assert [
        (int(response[:3]), response.partition(b"\r\n\r\n")[2]) for response in responses
    ] == expected


def test_a_body_that_looks_like_headers_stays_whole() -> None:
    body = b"a\r\nUpgrade: b\r\n\r\n"
    with (
        contextlib.closing(HttpServer("127.0.0.1:0", echo)) as server,
        connect(server) as connection,
    ):
        connection.sendall(
            make_request("/first") + make_request("/", f"Content-Length: {len(body)}")
        )
        connection.recv(1)
        connection.sendall(body + LAST)
        assert body in read_all(connection)


def test_a_refusal_reaches_a_client_that_sends_its_whole_body_first() -> None:
    with (
        contextlib.closing(HttpServer("127.0.0.1:0", lambda _: HttpResponse(b"", 401))) as server,
        connect(server) as connection,
    ):
        connection.sendall(
            make_request("/", "Content-Length: 20000000", "Connection: close") + bytes(20_000_000)
        )
        assert read_all(connection).startswith(b"HTTP/1.1 401")


INVALID = {
    "two lengths": make_request("/", "Content-Length: 5", "Content-Length: 6") + b"0\r\n\r\n",
    "a length and chunks": make_request("/", "Content-Length: 5", "Transfer-Encoding: chunked")
    + b"0\r\n\r\n",
    "a hidden length": make_request("/", f"Upgrade: a\nContent-Length: {len(LAST)}"),
    "a tunnel": UPGRADE.replace(b"GET", b"CONNECT"),
    "long headers": make_request("/", "X: " + "a" * MAX_HEADER_BYTES),
    "a long path": make_request("/" + "%" * 2000),
}


@pytest.mark.parametrize("name", INVALID)
def test_an_invalid_request_is_refused(name: str) -> None:
    with (
        contextlib.closing(HttpServer("127.0.0.1:0", echo)) as server,
        connect(server) as connection,
    ):
        connection.sendall(INVALID[name] + LAST)
        assert read_all(connection).startswith(b"HTTP/1.1 400")


@pytest.mark.slow
def test_a_body_that_nobody_reads_is_not_buffered() -> None:
    with (
        contextlib.closing(HttpServer("127.0.0.1:0", lambda _: asyncio.Future())) as server,
        connect(server) as connection,
    ):
        connection.settimeout(0.5)
        with pytest.raises(TimeoutError):
            connection.sendall(make_request("/", "Content-Length: 30000000") + bytes(30_000_000))
