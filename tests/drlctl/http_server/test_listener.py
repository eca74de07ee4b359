"""Accepting connections on the event loop of a node."""

from __future__ import annotations

import asyncio
import errno
import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest

from drlctl.http_server.connection import HttpResponse
from drlctl.http_server.server import HttpServer
from tests.support.live.raw_http import connect, make_request, read_all

REQUEST = make_request("/", "Connection: close")


@pytest.fixture
def server() -> Iterator[HttpServer]:
    with closing(HttpServer("127.0.0.1:0", lambda _: HttpResponse(b"fine"))) as opened:
        yield opened


def test_many_waiting_clients_need_only_a_few_iterations_of_the_loop(server: HttpServer) -> None:
    """An iteration is long on a busy device."""

    async def iterate(count: int) -> None:
        for _ in range(count):
            await asyncio.sleep(0)

    with ExitStack() as stack, server.lend_loop() as loop:
        for _ in range(50):
            stack.enter_context(connect(server))
        loop.run_until_complete(iterate(10))

        assert len(server._connections) == 50
        for each in server._connections:
            accepted = each._transport.get_extra_info("socket")
            assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


def test_a_client_that_has_gone_before_its_turn_is_no_error(
    server: HttpServer, caplog: pytest.LogCaptureFixture
) -> None:
    with server.lend_loop(), connect(server) as gone:
        gone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        gone.sendall(REQUEST)

    with connect(server) as connection:
        connection.sendall(REQUEST)
        assert read_all(connection).endswith(b"fine")
    server.close()
    assert caplog.messages == []


def test_a_client_waits_through_a_lack_of_file_descriptors(
    server: HttpServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    accept = socket.socket.accept
    failures = [OSError(errno.EMFILE, "Too many open files")] * 2

    def accept_later(listening: socket.socket) -> object:
        if failures:
            raise failures.pop()
        return accept(listening)

    monkeypatch.setattr(socket.socket, "accept", accept_later)
    with connect(server) as connection:
        connection.sendall(REQUEST)
        assert read_all(connection).endswith(b"fine")

    assert caplog.messages == ["cannot accept HTTP connections: [Errno 24] Too many open files"]
