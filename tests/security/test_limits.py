"""The limits of listeners, logs and memory."""

from __future__ import annotations

import inspect
import logging
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from drlctl.controller.daemon import STRANGER_BYTES
from drlctl.frontends.frigate.server import MAX_OPEN_BYTES
from drlctl.frontends.http.api import MAX_HELD_BYTES
from drlctl.http_server import connection as http_connection
from drlctl.http_server import stranger_budget
from drlctl.http_server.connection import HttpResponse
from drlctl.monitoring.http_status import HttpStatus
from drlctl.runtime.host.logs import MAX_NOTES, MAX_WARNINGS, LineBudget
from drlctl.runtime.inference import sessions
from drlctl.runtime.keys.keyring import Keyring, make_keys
from drlctl.runtime.transport import guard
from drlctl.runtime.transport.sockets import Context
from drlctl.runtime.transport.tcp import Traffic
from tests.support.docs import read_security_units
from tests.support.live.raw_http import TOKEN, Healthy, code_of, connect, make_request, read_all


def mib(num_bytes: int) -> str:
    return f"{num_bytes / 2**20:g} MiB"


def test_the_page_has_the_numbers_of_the_code() -> None:
    """Other tests check these limits with smaller numbers."""
    node_bytes = inspect.signature(Context.open_router).parameters["stranger_bytes"].default
    phrases = [
        f"files | {guard.MAX_STRANGERS:,} connections, {mib(STRANGER_BYTES)} of traffic",
        (
            f"| {mib(guard.BUDGET_BYTES)} of unfinished, unread and unsent messages, and"
            f" {mib(guard.KEY_BYTES)} for each key"
        ),
        f"protocol | {guard.MAX_STRANGERS:,} connections, {mib(node_bytes)} of traffic",
        f"also {mib(MAX_OPEN_BYTES)} of requests",
        (
            f"| {http_connection.MAX_CONNECTIONS} connections, or"
            f" {http_connection.MAX_CONNECTIONS // 4} if"
        ),
        f"| {http_connection.MAX_CONNECTIONS} connections, {mib(MAX_HELD_BYTES)} of large bodies,"
        f" {mib(http_connection.MAX_UNSENT_BYTES)} of",
        (
            f"at most {http_connection.MAX_HEADERS} headers with"
            f" {http_connection.MAX_HEADER_BYTES >> 10} KiB"
        ),
        f"about {100 * stranger_budget.STRANGER_SHARE:g}% of an HTTP server's time",
        f"bursts of {1000 * stranger_budget.BURST_S:g} ms",
        f"ends within {http_connection.LINGER_S:g} s",
        f"a path of {http_connection.MAX_PATH_BYTES >> 10} KiB",
        f"more than {http_connection.MAX_PIPELINED} requests",
        f"at most {MAX_WARNINGS} warnings",
        f"and {MAX_NOTES:,} other lines",
        f"every {1000 * guard.CHECK_S:g} ms, and every {1000 * guard.TRUSTED_CHECK_S:g} ms",
    ]
    page = " ".join(read_security_units())
    assert [phrase for phrase in phrases if phrase not in page] == []


def test_checks_are_rarer_while_all_peers_are_trusted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guard, "traffic", lambda _: Traffic())
    monkeypatch.setattr(guard, "find_peer", lambda *_: ("", 0))
    make_keys(tmp_path)
    keyring = Keyring(tmp_path)
    watching = guard.ConnectionGuard(1, keyring, 0)
    watching.add_connection(1000)
    watching.accounts[b"peer"] = guard.PeerAccount(1000, keyring.own.curve_public)
    watching.check()
    assert watching.pause_s == guard.TRUSTED_CHECK_S
    watching.add_connection(1001)
    assert watching.pause_s == guard.CHECK_S


def make_transport() -> Mock:
    return Mock(
        get_extra_info={"peername": ("127.0.0.1", 1), "socket": Mock(fileno=lambda: -1)}.get
    )


def test_strangers_get_a_quarter_of_the_connections_if_trusted_clients_need_the_rest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http_connection, "MAX_CONNECTIONS", 8)
    connections: set[http_connection.HttpConnection] = set()
    for is_trusted in [True] * 8 + [False] * 8:
        connection = http_connection.HttpConnection(Mock(), None, connections, Mock(), Mock())
        connection.connection_made(make_transport())
        connection.is_trusted = is_trusted
    assert sorted(connection.is_trusted for connection in connections) == [False] * 2 + [True] * 6


def test_overload_ends_a_stalled_upload_and_then_the_newest_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http_connection, "MAX_CONNECTIONS", 4)
    connections: set[http_connection.HttpConnection] = set()
    buffer = memoryview(bytearray(100))
    opened = [
        http_connection.HttpConnection(Mock(), None, connections, Mock(), buffer) for _ in range(6)
    ]
    for connection, body in zip(opened, [b"ab", b"a", b"ab", b"ab", b"ab", b"ab"], strict=True):
        connection.connection_made(make_transport())
        connection.is_trusted = True
        connection.task = Mock()
        sent = b"POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\n" + body
        connection.get_buffer(-1)[: len(sent)] = sent
        connection.buffer_updated(len(sent))
    assert sorted(map(opened.index, connections)) == [0, 2, 3, 5]


def test_a_strangers_body_is_thrown_away() -> None:
    """The refusal comes before the body."""
    api = Mock()
    with (
        closing(HttpStatus("127.0.0.1:0", Healthy(), TOKEN, api=api)) as pages,
        connect(pages) as connection,
    ):
        connection.sendall(b"POST /v2/models/net/infer HTTP/1.1\r\nContent-Length: 1000000\r\n\r\n")
        assert connection.recv(100).startswith(b"HTTP/1.1 401")
        connection.sendall(bytes(1_000_000) + make_request("/livez", "Connection: close"))
        assert b"HTTP/1.1 200" not in read_all(connection)
    api.assert_not_called()


def test_a_connection_ends_if_it_sends_more_and_does_not_read() -> None:
    body = bytes(20_000_000)
    with (
        closing(
            HttpStatus("127.0.0.1:0", Healthy(), more={"/large": lambda _: HttpResponse(body)})
        ) as pages,
        connect(pages) as deaf,
    ):
        deaf.sendall(make_request("/large"))
        deaf.recv(1)
        deaf.sendall(make_request("/livez", "Connection: close"))
        # So the server has seen the request before this one.
        assert code_of(f"{pages.address}/livez") == 200
        assert len(read_all(deaf)) < len(body)


def test_lines_below_warnings_are_limited_too() -> None:
    budget = LineBudget()
    records = [
        logging.makeLogRecord({"levelno": logging.INFO, "created": 0.0})
        for _ in range(MAX_NOTES + 5)
    ]
    written = list(filter(budget.filter, records))
    assert len(written) == MAX_NOTES
    assert "left_out" in written[-1].details


def test_models_get_three_quarters_of_the_free_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "ort", Mock())
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=4000))
    sessions._limit_shared_memory.__wrapped__()
    assert sessions.ort.OrtArenaCfg.call_args.args[0]["max_mem"] == 3000
